package meridian

import (
	"context"
	"encoding/hex"
	"iter"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/protobuf/proto"
)

const (
	// A watch returns an error when its caller has waited this long without progress. Nodes reply at least every 10 s.
	stalledMax = 30 * time.Second
	// If its link has received this much in that time, a large reply may be on its way. Then the watch waits again.
	progressBytes, extensionsMax = 256 << 10, 4
)

// WatchOption is an option of [Keyspace.Watch].
type WatchOption func(*Watch)

// After continues a watch after its token, which may come from a program in another language. The range must be
// the same. An empty token begins now.
func After(token string) WatchOption { return func(w *Watch) { w.token = token } }

// Ordered returns all changes of a transaction in one batch, however many they are. Without it, that holds up to 8 MiB.
func Ordered() WatchOption { return func(w *Watch) { w.request.Ordered = true } }

// Unordered returns the changes of each partition as they come, also while another partition has no quorum. Only the
// changes of one key keep their order, and those of a transaction can come apart.
func Unordered() WatchOption { return func(w *Watch) { w.request.Unordered = true } }

// WithPrevious asks for [Event.Previous].
func WithPrevious() WatchOption { return func(w *Watch) { w.request.Previous = true } }

// Event is a change of a row.
type Event struct {
	// Row is the row after the change. If it was removed, only key and version are set.
	Row
	Removed bool
	// Previous is the row before the change, with [WithPrevious], if there was one.
	Previous *Row
}

// Watch returns every change of some rows once, in the order of versions. It moves to another node by itself. gRPC holds
// up to 8 MiB for a slow reader, and then the node waits. Only one goroutine may read it at a time.
type Watch struct {
	client  *Client
	ctx     context.Context
	cancel  context.CancelFunc
	request *pb.WatchRowsRequest
	token   string
	// Nil until the stream is opened, and after an error.
	stream *watchStream
	// With [Ordered]: the last reply ends with this version.
	resolved uint64
	// The events of the last reply that Events has not returned yet.
	rest []Event
}

// watchStream is one call of Kv.WatchRows.
type watchStream struct {
	link *link
	end  context.CancelFunc
	// Closed when the stream has ended, after `err` is set.
	replies chan *pb.WatchRowsReply
	err     error
	// Whether the first reply has come.
	hasBegun bool
}

// Watch returns when the watch has begun: from then on it misses no change. It ends with the context, or with Close.
func (k Keyspace) Watch(ctx context.Context, keys Range, options ...WatchOption) (*Watch, error) {
	c := k.begin(ctx, "watch")
	w, err := k.watch(c, keys, options...)
	return w, c.end(err)
}

func (k Keyspace) watch(c call, keys Range, options ...WatchOption) (*Watch, *Error) {
	if err := keys.check(k.client, forKeys); err != nil {
		return nil, err
	}
	request := &pb.WatchRowsRequest{Keyspace: k.name, Range: keys.keyRange(), KeysOnly: keys.keysOnly, Parts: true}
	w := &Watch{client: k.client, request: request}
	for _, option := range options {
		option(w)
	}
	var wrong error
	if w.request.Token, wrong = hex.DecodeString(w.token); wrong != nil {
		return nil, &Error{Kind: "PAGE_TOKEN_INVALID", Message: "the token of the watch is damaged"}
	}
	w.ctx, w.cancel = context.WithCancel(c.ctx)
	c.ctx = w.ctx
	first, err := w.receive(c.within(k.client.settings.timeout), true)
	if err != nil {
		w.Close()
		return nil, err
	}
	w.rest = w.accept(first)
	return w, nil
}

// Close ends the watch. Any goroutine may call it.
func (w *Watch) Close() { w.cancel() }

// Token returns the token for [After]. It lies behind the events that [Watch.Next] has returned. During [Watch.Events]
// it moves with the last event of each batch, so a continued watch may repeat the events before.
func (w *Watch) Token() string { return w.token }

// open begins a stream at the last token.
func (w *Watch) open(c *call, l *link) *watchStream {
	ctx, end := context.WithCancel(c.traced(l.ctx))
	s := &watchStream{link: l, end: end, replies: make(chan *pb.WatchRowsReply)}
	request := proto.CloneOf(w.request)
	l.streams.Add(1)
	go func() {
		defer close(s.replies)
		defer l.streams.Add(-1)
		defer end()
		defer context.AfterFunc(w.ctx, end)()
		stream, err := pb.NewKvClient(l.conn).WatchRows(ctx, request)
		for err == nil {
			var reply *pb.WatchRowsReply
			if reply, err = stream.Recv(); err == nil {
				select {
				case s.replies <- reply:
				case <-ctx.Done():
					// The stream must not go on behind a reply that was dropped.
					err = ctx.Err()
				}
			}
		}
		s.err = err
	}()
	return s
}

// next returns the next message of the stream. While the link receives much, it waits beyond the deadline.
func (s *watchStream) next(deadline time.Time) (*pb.WatchRowsReply, *Error) {
	for extensions := 0; ; extensions++ {
		received := s.link.received.Load()
		select {
		case reply, isOpen := <-s.replies:
			if !isOpen {
				return nil, errorOfStatus(s.link.address, s.err)
			}
			return reply, nil
		case <-time.After(time.Until(deadline)):
		}
		if !s.hasBegun || extensions == extensionsMax || s.link.received.Load()-received < progressBytes {
			return nil, &Error{Kind: ErrDeadlineExceeded, Message: s.link.address + " has not served the watch in time", isLocal: true}
		}
		deadline = time.Now().Add(stalledMax)
	}
}

// whole returns the next reply with all its parts. Each part moves the deadline of the call. The empty first reply of a
// stream is no progress, so it is returned only if the watch is new.
func (s *watchStream) whole(c *call, isNew bool) (*pb.WatchRowsReply, *Error) {
	var changes []*pb.RowChange
	for {
		reply, err := s.next(c.deadline)
		if err != nil {
			return nil, err
		}
		isProgress := isNew || s.hasBegun || len(reply.Changes) > 0
		s.hasBegun = true
		if !isProgress {
			continue
		}
		changes = append(changes, reply.Changes...)
		if !reply.More {
			reply.Changes = changes
			return reply, nil
		}
		c.deadline = time.Now().Add(stalledMax)
	}
}

// receive returns the next reply of the open stream, or of new ones.
func (w *Watch) receive(c call, isNew bool) (reply *pb.WatchRowsReply, err *Error) {
	if w.stream != nil {
		c.first = w.stream.link
	}
	err = c.retry(func(l *link) *Error {
		if w.stream == nil {
			w.stream = w.open(&c, l)
		}
		if reply, err = w.stream.whole(&c, isNew); err != nil {
			w.stream.end()
			w.stream = nil
		}
		return err
	})
	if err != nil && w.ctx.Err() != nil {
		return nil, c.final(nil, "")
	}
	return reply, err
}

// advance returns the events that are left, or waits for progress. That may have no events.
func (w *Watch) advance() ([]Event, *Error) {
	if len(w.rest) > 0 {
		return w.take(len(w.rest)), nil
	}
	reply, err := w.receive(w.client.newCall(w.ctx).within(stalledMax), false)
	if err != nil {
		if err.Kind == ErrDeadlineExceeded && w.ctx.Err() == nil {
			err.Kind = ErrUnreachable
		}
		return nil, err
	}
	return w.accept(reply), nil
}

// accept moves the watch behind a reply, and returns its events.
func (w *Watch) accept(reply *pb.WatchRowsReply) []Event {
	w.request.Token, w.resolved = reply.Token, reply.Resolved
	events := make([]Event, len(reply.Changes))
	for index, c := range reply.Changes {
		row := rowOf(&pb.Row{Key: c.Key, Value: c.Value, Version: c.Version, Expires: c.Expires, Lease: c.Lease})
		events[index] = Event{row, c.Removed, optionalRow(c.Previous)}
		w.client.nodes.see(c.Version)
	}
	if len(events) == 0 {
		w.token = hex.EncodeToString(reply.Token)
	}
	return events
}

// fill waits until there are events to return.
func (w *Watch) fill() error {
	for len(w.rest) == 0 {
		var err *Error
		if w.rest, err = w.advance(); err != nil {
			return err
		}
	}
	return nil
}

// take returns the first events of the batch.
func (w *Watch) take(count int) []Event {
	events := w.rest[:count]
	if w.rest = w.rest[count:]; len(w.rest) == 0 {
		w.token = hex.EncodeToString(w.request.Token)
	}
	return events
}

// Next waits for the next batch of events. Store [Watch.Token] together with their effect, and each takes effect once.
//
// [ErrHistoryCompacted] says that the changes are no longer known: read the rows again, and begin a new watch.
// [ErrUnreachable], or the error of a node, comes after 30 seconds without progress. Then, and after other errors, the
// next call continues at the same place.
func (w *Watch) Next() ([]Event, error) {
	if err := w.fill(); err != nil {
		return nil, err
	}
	return w.take(len(w.rest)), nil
}

// Events returns the events one by one. It ends after an error, which is as that of [Watch.Next].
func (w *Watch) Events() iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		for {
			if err := w.fill(); err != nil {
				yield(Event{}, err)
				return
			}
			if !yield(w.take(1)[0], nil) {
				return
			}
		}
	}
}
