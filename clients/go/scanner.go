package meridian

import (
	"bytes"
	"sync"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

const (
	// The highest limit of a scan that names its partition: one page.
	shortScanRows = 1000
	// A scan asks this many partitions by itself. A node reads the rest, because it can do so in parallel.
	routedPagesMax = 3
)

// scanner reads the pages of one scan. It has all their messages, so that they take no allocation if it is reused.
//
// A short scan names the partition of its first row, as a get does. Such an answer has no page token. If it is incomplete
// at a strong level, the scanner drops it and lets a node read all partitions at one moment. At a weak level, it narrows the
// request to the rest of the range, and sends it to the node that has those rows.
type scanner struct {
	scanState
	page scanPage
}

type scanState struct {
	reading
	request pb.Request
	route   pb.Route
	op      pb.Request_Scan
	scan    pb.ScanRequest

	hasMore     bool
	routedPages int
	// The key of the last row before the page token, or nil.
	lastKey []byte
	// Nil unless several pages are read at one moment.
	hold *hold
}

var scanners = sync.Pool{New: func() any { return &scanner{} }}

func (k Keyspace) newScanner(keys Range, options []ReadOption) *scanner {
	s := scanners.Get().(*scanner)
	s.prepare(k.client, options)
	s.hasMore = true
	s.request.Op = &s.op
	s.op.Scan = &s.scan
	s.scan = pb.ScanRequest{
		Keyspace: k.name, Range: keys.keyRange(), Limit: keys.limit, KeysOnly: keys.keysOnly, Options: &s.options,
		Offset: uint64(keys.offset),
	}
	if keys.isReverse {
		s.scan.Order = pb.Order_ORDER_DESCENDING
	}
	if keys.delimiter != "" {
		s.scan.Prefix = []byte(keys.prefix)
		s.scan.Delimiter = []byte(keys.delimiter)
	}
	return s
}

// iterate makes all pages one moment, at a level at which each page is one.
func (s *scanner) iterate() { s.scan.Iterator = newIterator() }

func (s *scanner) release() {
	if s.hold != nil {
		// The cursor of a snapshot can still be used.
		s.hold.end(s.hasMore && !s.options.Snapshot)
	}
	s.scanState = scanState{}
	s.page.reset()
	scanners.Put(s)
}

func (s *scanner) isReverse() bool { return s.scan.Order == pb.Order_ORDER_DESCENDING }

// nextRoute returns the way for the next page.
func (s *scanner) nextRoute() route {
	t := s.client.leaders.table(s.scan.Keyspace)
	begin := lowerEdge
	switch {
	case s.lastKey != nil && t != nil && !t.isHashed:
		return s.chooseRoute(t, t.partOf(s.lastKey))
	case len(s.scan.PageToken) > 0:
		begin = unknownEdge
	case s.isReverse():
		begin = upperEdge
	}
	return s.chooseRoute(t, t.firstPartOf(s.scan.Range, begin))
}

// nextPage reads a page, and moves the request on to the next one.
func (s *scanner) nextPage(c call) *Error {
	// A node passes packed rows on as they are.
	s.scan.Packed = true
	s.request.Route = nil
	way := s.nextRoute()
	if s.isShort() && s.mayNameRange(way, s.scan.Range) && (s.scan.Offset == 0 || way.part.hasAll(s.scan.Range)) {
		s.route.Partition = way.part.Id
		s.request.Route = &s.route
	}
	err := s.send(c, way, &s.request, s.page.decodeReply)
	way.confirmRead(err, s.page.reads...)
	if err != nil {
		return err
	}

	rest, err := s.unanswered()
	if err != nil {
		return err
	}
	if rest != nil && s.needsOneAnswer() {
		s.routedPages = routedPagesMax
		return s.nextPage(c)
	}
	if s.needsIterator() {
		s.isPieced = true
		s.iterate()
		return s.nextPage(c)
	}

	s.acceptPage()
	if rest != nil {
		s.narrow(rest)
	}
	return nil
}

func (s *scanner) acceptPage() {
	s.isPieced = s.isPieced || s.isCutShort()
	s.observe(s.page.reads...)
	s.scan.PageToken = s.page.nextToken
	s.hasMore = len(s.scan.PageToken) > 0
	if s.hasMore && s.page.rowCount > 0 {
		s.lastKey = s.page.lastKey()
	}

	if s.hold != nil {
		s.hold.advance(s.scan.PageToken)
	} else if s.scan.Iterator != 0 && s.hasMore {
		s.keepMoment()
	}
}

// isCutShort reports whether the answer has fewer rows than were asked for, although more follow.
func (s *scanner) isCutShort() bool {
	return len(s.page.nextToken) > 0 && s.page.rowCount < uint64(s.scan.PageRows)
}

// keepMoment takes the moment from the first page of an iterator. A weak or degraded page has none.
func (s *scanner) keepMoment() {
	if s.scan.Moment = momentOf(s.page.reads); s.scan.Moment == 0 {
		s.scan.Iterator = 0
	} else {
		s.hold = newHold(s.client, &s.scan)
	}
}

// needsIterator reports whether a page of the program needs several answers, which are not one moment yet.
func (s *scanner) needsIterator() bool {
	isFirst := !s.isPieced && s.scan.Iterator == 0 && momentOf(s.page.reads) == 0
	return isFirst && s.isCutShort() && s.needsOneAnswer() && s.options.At == 0
}

func (s *scanner) isShort() bool {
	scan := &s.scan
	isPlain := scan.PageRows == 0 && len(scan.PageToken) == 0 && len(scan.Delimiter) == 0 && !scan.WithChecks
	return isPlain && scan.Limit != nil && *scan.Limit <= shortScanRows && s.routedPages < routedPagesMax
}

// unanswered returns the keys that a named partition has left for others, or nil. The replica has checked that it owns
// the near end of the range.
func (s *scanner) unanswered() (*pb.KeyRange, *Error) {
	if s.request.Route == nil || s.page.rowCount >= *s.scan.Limit {
		return nil, nil
	}
	var covered pb.Covered
	if err := covered.UnmarshalVT(s.page.covered); err != nil {
		return nil, damaged(err)
	}

	asked := s.scan.Range
	switch {
	case s.isReverse() && !reachesLower(&covered, asked.Lower):
		return &pb.KeyRange{Lower: asked.Lower, Upper: &pb.Bound{Key: covered.Range.GetLower().GetKey()}}, nil
	case !s.isReverse() && !reachesUpper(&covered, asked.Upper):
		return &pb.KeyRange{Lower: &pb.Bound{Key: covered.Range.GetUpper().GetKey(), Inclusive: true}, Upper: asked.Upper}, nil
	}
	return nil, nil
}

// narrow takes the part that one partition has answered out of the request.
func (s *scanner) narrow(rest *pb.KeyRange) {
	s.hasMore = true
	s.scan.Range = rest
	s.scan.Limit = new(*s.scan.Limit - s.page.rowCount)
	s.scan.Offset -= s.page.skipped
	s.routedPages++
}

// mayNameRange is mayNamePartition for a range. A replica would refuse neither inverted bounds nor wrong integers.
func (r *reading) mayNameRange(way route, keys *pb.KeyRange) bool {
	return !r.options.Snapshot && r.mayNamePartition(way) && way.part.table.hasOrderedBytes &&
		!isBeyond(keys.Lower.GetKey(), keys.Upper)
}

// hasAll reports whether a range lies in this partition.
func (p *part) hasAll(keys *pb.KeyRange) bool {
	return atEdge(p.table.parts, keys, lowerEdge) == p && atEdge(p.table.parts, keys, upperEdge) == p
}

func reachesUpper(covered *pb.Covered, upper *pb.Bound) bool {
	end := covered.GetRange().GetUpper()
	return end == nil || isBeyond(end.Key, upper)
}

func reachesLower(covered *pb.Covered, lower *pb.Bound) bool {
	first := lower.GetKey()
	if lower != nil && !lower.Inclusive {
		first = append(bytes.Clone(first), 0)
	}
	return bytes.Compare(covered.GetRange().GetLower().GetKey(), first) <= 0
}
