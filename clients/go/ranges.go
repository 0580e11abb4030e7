package meridian

import (
	"context"
	"encoding/hex"
	"iter"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// The most rows in one answer.
const pageRowsMax = 10_000

// Range is a range of keys. Make it with [All], [Prefix], [Between] or [From]. The zero value is refused.
type Range struct {
	keys                *pb.KeyRange
	isReverse, keysOnly bool
	limit               *uint64
}

// All has all keys.
func All() Range { return Range{keys: &pb.KeyRange{}} }

// From has this key and all higher ones.
func From(start string) Range {
	r := All()
	if start != "" {
		r.keys.Lower = &pb.Bound{Key: []byte(start), Inclusive: true}
	}
	return r
}

// Between has the keys from start on that are lower than end.
func Between(start, end string) Range {
	r := From(start)
	r.keys.Upper = &pb.Bound{Key: []byte(end)}
	return r
}

// Only has one key.
func Only(key string) Range {
	r := Between(key, key)
	r.keys.Upper.Inclusive = true
	return r
}

// Prefix has the keys that begin with these bytes.
func Prefix(prefix string) Range {
	for end := []byte(prefix); len(end) > 0; end = end[:len(end)-1] {
		if end[len(end)-1]++; end[len(end)-1] != 0 {
			return Between(prefix, string(end))
		}
	}
	return From(prefix)
}

// Reverse makes scans and pages begin with the highest key.
func (r Range) Reverse() Range { r.isReverse = true; return r }

// KeysOnly makes scans, pages, watches and mirrors leave out the values.
func (r Range) KeysOnly() Range { r.keysOnly = true; return r }

// Limit makes scans, and all pages together, end after this number of rows. It must be positive.
func (r Range) Limit(rows int) Range {
	limit := uint64(max(rows, 0))
	r.limit = &limit
	return r
}

func (r Range) contains(key string) bool {
	lower, upper := r.keys.Lower, r.keys.Upper
	return key >= string(lower.GetKey()) &&
		(upper == nil || key < string(upper.Key) || upper.Inclusive && key == string(upper.Key))
}

// check refuses the zero value, and a limit where it would be ignored.
func (r Range) check(allowsLimit bool) *Error {
	if r.keys == nil {
		return invalid("range", "make the range with All, Prefix, Between or From")
	} else if r.limit != nil && (!allowsLimit || *r.limit == 0) {
		return invalid("limit", "a limit must be positive, and only scans and pages can have one")
	}
	return nil
}

func (k Keyspace) scanRequest(keys Range, r *reading) *pb.ScanRequest {
	scan := &pb.ScanRequest{
		Keyspace: k.name, Range: keys.keys, Limit: keys.limit, KeysOnly: keys.keysOnly, Options: &r.options,
	}
	if keys.isReverse {
		scan.Order = pb.Order_ORDER_DESCENDING
	}
	return scan
}

// nextPage reads a page, and moves the request on to the next one.
func (r *reading) nextPage(c call, scan *pb.ScanRequest) (*pb.ScanReply, *Error) {
	reply, err := r.ask(c, &pb.Request{Op: &pb.Request_Scan{Scan: scan}})
	if err != nil {
		return nil, err
	}
	r.observe(reply.GetScan().GetReads()...)
	scan.PageToken = reply.GetScan().GetNextPageToken()
	return reply.GetScan(), nil
}

// Scan returns the rows of a range in the order of their keys. It fetches them page by page, each at a moment of its own
// unless you pass [At]. It ends after an error.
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
	if err := keys.check(true); err != nil {
		return err
	}
	r := k.reading(options)
	scan := k.scanRequest(keys, r)
	for hasMore := true; hasMore; hasMore = len(scan.PageToken) > 0 {
		page, err := r.nextPage(c.afresh(), scan)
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
	if err := keys.check(true); err != nil {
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
	if err := keys.check(false); err != nil {
		return 0, c.end(err)
	}
	r := k.reading(options)
	count := &pb.CountRequest{Keyspace: k.name, Range: keys.keys, Options: &r.options}
	reply, err := r.ask(c, &pb.Request{Op: &pb.Request_Count{Count: count}})
	r.observe(reply.GetCount().GetReads()...)
	return reply.GetCount().GetCount(), c.end(err)
}

// DeleteRange removes the rows of a range, and returns their number. It is atomic in each partition, but not across
// partitions. Later reads in the sessions see it. An empty [Prefix] has all keys.
func (k Keyspace) DeleteRange(ctx context.Context, keys Range, sessions ...*Session) (uint64, error) {
	c := k.begin(ctx, "deleteRange")
	if err := keys.check(false); err != nil {
		return 0, c.end(err.with(NotApplied))
	}
	deletion := &pb.DeleteRangeRequest{Keyspace: k.name, Range: keys.keys, Session: &pb.WriteSession{}}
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
