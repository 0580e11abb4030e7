package meridian

import (
	"context"
	"encoding/hex"
	"iter"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

const (
	// The most rows in one answer.
	pageRowsMax = 10_000
	// The feature level from which a scan can have an offset or a delimiter.
	offsetLevel = 6
)

func (k Keyspace) scanRequest(keys Range, r *reading) *pb.ScanRequest {
	scan := &pb.ScanRequest{
		Keyspace: k.name, Range: keys.keyRange(), Limit: keys.limit, KeysOnly: keys.keysOnly, Options: &r.options,
		Offset: uint64(keys.offset),
	}
	if keys.isReverse {
		scan.Order = pb.Order_ORDER_DESCENDING
	}
	if keys.delimiter != "" {
		scan.Prefix = []byte(keys.prefix)
		scan.Delimiter = []byte(keys.delimiter)
	}
	return scan
}

// checkScan also refuses options that an old node would ignore.
func (c *call) checkScan(keys Range) *Error {
	if err := keys.check(forScan); err != nil || keys.offset == 0 && keys.delimiter == "" {
		return err
	}
	return c.requireLevel(offsetLevel, "a scan with an offset or a delimiter")
}

// routeOfScan returns the way for the next page.
func (r *reading) routeOfScan(scan *pb.ScanRequest) route {
	begin := lowerEdge
	if len(scan.PageToken) > 0 {
		begin = unknownEdge
	} else if scan.Order == pb.Order_ORDER_DESCENDING {
		begin = upperEdge
	}
	return r.chooseRangeRoute(scan.Keyspace, scan.Range, begin)
}

// nextPage reads a page, and moves the request on to the next one.
func (r *reading) nextPage(c call, scan *pb.ScanRequest) (*pb.ScanReply, *Error) {
	// A node passes packed rows on as they are.
	scan.Packed = true
	reply, err := r.askRange(c, &pb.Request{Op: &pb.Request_Scan{Scan: scan}}, r.routeOfScan(scan))
	if err != nil {
		return nil, err
	}
	r.acceptPage(scan, reply.GetScan())
	return reply.GetScan(), nil
}

func (r *reading) acceptPage(scan *pb.ScanRequest, page *pb.ScanReply) {
	r.observe(page.GetReads()...)
	scan.PageToken = page.GetNextPageToken()
}

// Scan returns the rows of a range in the order of their keys. It fetches them in pages, each at a moment of its own
// unless you pass [At]. A long scan reads up to 8 MiB ahead. It ends after an error.
func (k Keyspace) Scan(ctx context.Context, keys Range, options ...ReadOption) iter.Seq2[Row, error] {
	return func(yield func(Row, error) bool) {
		c := k.begin(ctx, "scan")
		if err := c.end(k.scan(c, keys, options, func(row Row) bool { return yield(row, nil) })); err != nil {
			yield(Row{}, err)
		}
	}
}

// scan passes rows to a function until that returns false.
func (k Keyspace) scan(c call, keys Range, options []ReadOption, take func(Row) bool) *Error {
	if err := c.checkScan(keys); err != nil {
		return err
	}
	r := k.reading(options)
	scan := k.scanRequest(keys, r)
	pages := newReadAhead(r, scan)
	defer pages.close()
	for hasMore := true; hasMore; hasMore = len(scan.PageToken) > 0 {
		page, err := pages.next(c.afresh())
		if err != nil {
			return err
		}
		for _, row := range page.Rows {
			if !take(rowOf(row)) {
				return nil
			}
		}
	}
	return nil
}

// Page is a part of a scan.
type Page struct {
	Rows []Row
	// Next is the cursor of the next page. It is empty after the last page.
	Next string
}

// Page returns the next rows of a range: exactly `size`, unless the range ends. The cursor is empty for the first page,
// and [Page.Next] for the others. Programs in other languages can continue it.
func (k Keyspace) Page(ctx context.Context, keys Range, size int, cursor string, options ...ReadOption) (Page, error) {
	c := k.begin(ctx, "page")
	page, err := k.page(c, keys, size, cursor, k.reading(options))
	return page, c.end(err)
}

func (k Keyspace) page(c call, keys Range, size int, cursor string, r *reading) (Page, *Error) {
	token, wrong := hex.DecodeString(cursor)
	if err := c.checkScan(keys); err != nil {
		return Page{}, err
	} else if size < 1 {
		return Page{}, invalid("size", "a page has at least one row")
	} else if wrong != nil {
		return Page{}, &Error{Kind: "PAGE_TOKEN_INVALID", Message: "the cursor is damaged"}
	}
	scan := k.scanRequest(keys, r)
	scan.PageToken = token
	var rows []Row
	for hasMore := true; hasMore; hasMore = len(scan.PageToken) > 0 && len(rows) < size {
		scan.PageRows = uint32(min(size-len(rows), pageRowsMax))
		page, err := r.nextPage(c, scan)
		if err != nil {
			return Page{}, err
		}
		for _, row := range page.Rows {
			rows = append(rows, rowOf(row))
		}
	}
	return Page{rows, hex.EncodeToString(scan.PageToken)}, nil
}

// Count returns the number of rows in a range.
func (k Keyspace) Count(ctx context.Context, keys Range, options ...ReadOption) (uint64, error) {
	c := k.begin(ctx, "count")
	if err := keys.check(forKeys); err != nil {
		return 0, c.end(err)
	}
	r := k.reading(options)
	count := &pb.CountRequest{Keyspace: k.name, Range: keys.keyRange(), Options: &r.options}
	way := r.chooseRangeRoute(k.name, count.Range, lowerEdge)
	reply, err := r.askRange(c, &pb.Request{Op: &pb.Request_Count{Count: count}}, way)
	r.observe(reply.GetCount().GetReads()...)
	return reply.GetCount().GetCount(), c.end(err)
}

// DeleteRange removes the rows of a range, and returns their number. It is atomic in each partition, but not across
// partitions. Later reads in the sessions see it. An empty [Prefix] has all keys.
func (k Keyspace) DeleteRange(ctx context.Context, keys Range, sessions ...*Session) (uint64, error) {
	c := k.begin(ctx, "deleteRange")
	if err := keys.check(forKeys); err != nil {
		return 0, c.end(err.with(NotApplied))
	}
	deletion := &pb.DeleteRangeRequest{Keyspace: k.name, Range: keys.keyRange(), Session: &pb.WriteSession{}}
	request := &pb.Request{Op: &pb.Request_DeleteRange{DeleteRange: deletion}}
	reply := &pb.Reply{}
	err := c.write(&k.client.sessions, request, deletion.Session, firstRow{}, reply)
	for _, info := range reply.GetDeleteRange().GetInfos() {
		k.client.observe(nil, info.SessionToken)
		for _, session := range sessions {
			k.client.observe(session, info.SessionToken)
		}
	}
	return reply.GetDeleteRange().GetDeleted(), c.end(err)
}
