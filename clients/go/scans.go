package meridian

import (
	"context"
	"encoding/hex"
	"iter"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// The most rows in one answer.
const pageRowsMax = 10_000

// Scan returns the rows of a range in the order of their keys. It fetches them in pages. At a strong level, all pages
// show one moment, however slow the loop is. A long scan reads up to 8 MiB ahead. It ends after an error.
//
// You may keep and change values. A value keeps up to 8 KiB of its neighbours in memory, so copy it if you keep only few.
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
	if err := keys.check(c.client, forScan); err != nil {
		return err
	}
	s := k.newScanner(keys, options)
	defer s.release()
	s.iterate()
	pages := newReadAhead(s)
	defer pages.close()
	for isFirst := true; s.hasMore; isFirst = false {
		if !isFirst {
			c = c.afresh()
		}
		if err := pages.next(c); err != nil {
			return err
		}
		if wantsMore, err := s.page.each(take); !wantsMore {
			return err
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
// and [Page.Next] for the others. It works at any later time, and in programs in other languages. At a strong level, each
// page shows a moment of its own.
func (k Keyspace) Page(ctx context.Context, keys Range, size int, cursor string, options ...ReadOption) (Page, error) {
	c := k.begin(ctx, "page")
	page, err := k.page(c, keys, size, cursor, options)
	return page, c.end(err)
}

func (k Keyspace) page(c call, keys Range, size int, cursor string, options []ReadOption) (Page, *Error) {
	token, wrong := hex.DecodeString(cursor)
	if err := keys.check(c.client, forScan); err != nil {
		return Page{}, err
	} else if size < 1 {
		return Page{}, invalid("size", "a page has at least one row")
	} else if wrong != nil {
		return Page{}, &Error{Kind: "PAGE_TOKEN_INVALID", Message: "the cursor is damaged"}
	}
	s := k.newScanner(keys, options)
	defer s.release()
	s.scan.PageToken = token
	if s.isPieced = size > pageRowsMax; s.isPieced {
		s.iterate()
	}
	var rows []Row
	add := func(row Row) bool {
		rows = append(rows, row)
		return true
	}
	for s.hasMore && len(rows) < size {
		s.scan.PageRows = uint32(min(size-len(rows), pageRowsMax))
		if err := s.nextPage(c); err != nil {
			return Page{}, err
		}
		if _, err := s.page.each(add); err != nil {
			return Page{}, err
		}
	}
	return Page{rows, hex.EncodeToString(s.scan.PageToken)}, nil
}

// Count returns the number of rows in a range. A linearizable or lease count shows one moment.
func (k Keyspace) Count(ctx context.Context, keys Range, options ...ReadOption) (uint64, error) {
	c := k.begin(ctx, "count")
	if err := keys.check(k.client, forKeys); err != nil {
		return 0, c.end(err)
	}
	count, err := k.count(c, keys.keyRange(), k.reading(options))
	return count, c.end(err)
}

func (k Keyspace) count(c call, keys *pb.KeyRange, r *reading) (uint64, *Error) {
	count := &pb.CountRequest{Keyspace: k.name, Range: keys, Options: &r.options}
	request := &pb.Request{Op: &pb.Request_Count{Count: count}}
	t := k.client.leaders.table(k.name)
	way := r.chooseRoute(t, t.firstPartOf(keys, lowerEdge))
	if r.mayNameRange(way, keys) && way.part.hasAll(keys) {
		request.Route = &pb.Route{Partition: way.part.Id}
	}
	reply := &pb.Reply{}
	err := r.send(c, way, request, into(reply))
	if err == nil && request.Route != nil && !reachesUpper(reply.GetCount().GetCovered(), keys.Upper) {
		// The partition was split.
		t.list.refresh()
		request.Route = nil
		reply.Reset()
		err = r.send(c, way, request, into(reply))
	}
	way.confirmRead(err, reply.GetCount().GetReads()...)
	if err != nil {
		return 0, err
	}
	r.observe(reply.GetCount().GetReads()...)
	return reply.GetCount().GetCount(), nil
}
