package meridian

import (
	"cmp"
	"context"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
)

const (
	// A stream ends when no page was taken for this long, because it holds memory of its node.
	streamIdleMax = 5 * time.Second
	// A stream with this many pages was worth the rows that are lost at its end.
	streamPagesMin = 100
	// Above this many single pages between streams, handovers have not helped: the other nodes may be unreachable.
	handoverSinglesMax = 4
)

// readAhead returns the pages of one scan. It asks for the first page singly. The others come from Kv.ScanStream, where
// the node reads partitions in parallel, as far ahead as flow control allows.
//
// A stream has no retries and reports no errors. If it fails, the scan continues at its token with single pages, which have
// both. Their number doubles with each short stream, so a slow reader wastes little.
//
// A node hands a stream over, by ending it, where the rows are on other nodes. The scan then continues at one of them.
type readAhead struct {
	scanner *scanner
	stream  *pageStream
	// The single pages since the last stream, and how many must precede the next one.
	singles, singlesNeeded int
}

func newReadAhead(s *scanner) readAhead { return readAhead{scanner: s, singlesNeeded: 1} }

// next reads a page, and moves the request on to the next one.
func (a *readAhead) next(c call) *Error {
	limit := time.Until(c.deadline)
	// The other half of the time is for a single page.
	if a.singles >= a.singlesNeeded && c.isAlive() && a.nextStreamed(&c, limit/2) {
		return nil
	}
	err := a.scanner.nextPage(c)
	// Over a thin link, half of the time would be too short for a page.
	if len(a.scanner.scan.PageToken) > 0 && time.Until(c.deadline) > limit-limit/4 {
		a.singles++
	}
	return err
}

// nextStreamed returns false if the stream has failed.
func (a *readAhead) nextStreamed(c *call, limit time.Duration) bool {
	if a.stream == nil {
		l := cmp.Or(a.scanner.nextRoute().link, c.client.nodes.current.Load())
		a.stream = newPageStream(c, l)
		a.scanner.scan.HandsOver = a.singlesNeeded <= handoverSinglesMax
	}
	c.observed.attempt(a.stream.link)
	if a.stream.next(&a.scanner.scan, &a.scanner.page, limit) == nil {
		a.scanner.acceptPage()
		a.stream.noteSources(a.scanner.page.reads)
		return true
	}
	a.singles = 0
	a.singlesNeeded *= 2
	if a.stream.pages >= streamPagesMin || a.stream.hasChangedSource {
		a.singlesNeeded = 1
	}
	a.close()
	return false
}

func (a *readAhead) close() {
	if a.stream != nil {
		a.stream.timer.Stop()
		a.stream.cancel()
		a.stream = nil
	}
}

// pageStream is one call of Kv.ScanStream. It ends with its link, and with the context of the scan.
type pageStream struct {
	link   *link
	ctx    context.Context
	cancel context.CancelFunc
	// Cancels the stream if the node or the reader takes too long.
	timer *time.Timer
	// Nil until the first page is asked for.
	replies grpc.ClientStream
	pages   int
	// The node that has read the first rows, and whether another one has read the latest.
	firstSource      uint64
	hasChangedSource bool
}

func (s *pageStream) noteSources(reads []*pb.ReadInfo) {
	for _, read := range reads {
		s.firstSource = cmp.Or(s.firstSource, read.Node)
		s.hasChangedSource = read.Node != s.firstSource
	}
}

func newPageStream(c *call, l *link) *pageStream {
	ctx, cancel := context.WithCancel(c.traced(l.ctx))
	detach := context.AfterFunc(c.ctx, cancel)
	l.streams.Add(1)
	context.AfterFunc(ctx, func() {
		detach()
		l.streams.Add(-1)
	})
	return &pageStream{link: l, ctx: ctx, cancel: cancel, timer: time.AfterFunc(streamIdleMax, cancel)}
}

func (s *pageStream) next(scan *pb.ScanRequest, page *scanPage, limit time.Duration) error {
	s.timer.Reset(limit)
	defer s.timer.Reset(streamIdleMax)
	if s.replies == nil {
		if err := s.open(scan); err != nil {
			return err
		}
	}
	var message mem.Buffer
	if err := s.replies.RecvMsg(&message); err != nil {
		return err
	}
	s.pages++
	defer message.Free()
	return page.decode(message.ReadOnlyData())
}

// open does without the generated method, which would decode rows by reflection.
func (s *pageStream) open(scan *pb.ScanRequest) error {
	// In a stream, plain rows cost the node less.
	scan.Packed = false
	request, err := scan.MarshalVT()
	if err != nil {
		return err
	}
	kind := &grpc.StreamDesc{ServerStreams: true}
	s.replies, err = s.link.conn.NewStream(s.ctx, kind, pb.Kv_ScanStream_FullMethodName, grpc.ForceCodecV2(encodedCodec{}))
	if err != nil {
		return err
	}
	if err = s.replies.SendMsg(mem.SliceBuffer(request)); err != nil {
		return err
	}
	return s.replies.CloseSend()
}
