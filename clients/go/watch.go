package meridian

import (
	"context"
	"encoding/hex"
	"iter"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// A watch returns the error of its nodes when none has served it for this long.
const watchFailingMax = 30 * time.Second

// WatchOption is an option of [Keyspace.Watch].
type WatchOption func(*Watch)

// After continues a watch after its token, which may come from a program in another language. Range and options must be
// the same. An empty token begins now.
func After(token string) WatchOption { return func(w *Watch) { w.token = token } }

// Ordered returns the changes of all partitions in the order of their versions, and never a part of a transaction.
func Ordered() WatchOption { return func(w *Watch) { w.request.Ordered = true } }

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

// Watch returns every change of some rows, once. It moves to another node by itself. Nothing is queued for a slow
// reader. Only one goroutine may read it at a time.
type Watch struct {
	client  *Client
	ctx     context.Context
	cancel  context.CancelFunc
	request *pb.WatchRowsRequest
	token   string
	// Nil until the stream is opened, and after an error.
	stream pb.Kv_WatchRowsClient
	link   *link
	end    context.CancelFunc
	// In an ordered watch: the last reply ends with this version.
	resolved uint64
	// The events of the last reply that Events has not returned yet.
	rest []Event
}

// Watch returns when the watch has begun: from then on it misses no change. It ends with the context, or with Close.
func (k Keyspace) Watch(ctx context.Context, keys Range, options ...WatchOption) (*Watch, error) {
	if err := keys.check(false); err != nil {
		return nil, err
	}
	w := &Watch{client: k.client, request: &pb.WatchRowsRequest{Keyspace: k.name, Range: keys.keys, KeysOnly: keys.keysOnly}}
	for _, option := range options {
		option(w)
	}
	var wrong error
	if w.request.Token, wrong = hex.DecodeString(w.token); wrong != nil {
		return nil, &Error{Kind: "PAGE_TOKEN_INVALID", Message: "the token of the watch is damaged"}
	}
	w.ctx, w.cancel = context.WithCancel(ctx)
	first, err := w.open(k.client.plan(context.Background()))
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

// open begins a stream at the last token, and returns its first reply.
func (w *Watch) open(p plan) (reply *pb.WatchRowsReply, err *Error) {
	err = w.client.retry(w.ctx, p, func(l *link, limit time.Duration) *Error {
		ctx, end := context.WithCancel(l.ctx)
		stop := context.AfterFunc(w.ctx, end)
		l.watches.Add(1)
		context.AfterFunc(ctx, func() { l.watches.Add(-1); stop() })
		late := time.AfterFunc(limit, end)
		stream, err := pb.NewKvClient(l.conn).WatchRows(ctx, w.request)
		if err == nil {
			reply, err = stream.Recv()
		}
		if !late.Stop() {
			return &Error{Kind: ErrDeadlineExceeded, Message: "the watch has not begun in time"}
		} else if err != nil {
			end()
			return errorOfStatus(l.address, err)
		}
		w.stream, w.link, w.end = stream, l, end
		return nil
	})
	return reply, err
}

// receive returns the next reply of any stream.
func (w *Watch) receive() (*pb.WatchRowsReply, *Error) {
	if w.stream != nil {
		reply, failure := w.stream.Recv()
		if failure == nil {
			return reply, nil
		}
		w.end()
		w.stream = nil
		if err := errorOfStatus(w.link.address, failure); !err.isBrief() {
			return nil, err
		}
		// A node that ends each stream after its first reply must not cause a busy loop.
		sleep(w.ctx, sweepEvery)
	}
	return w.open(plan{deadline: time.Now().Add(watchFailingMax), attempt: attemptFirst})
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
		reply, err := w.receive()
		if err != nil {
			return err
		}
		w.rest = w.accept(reply)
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
// [ErrHistoryCompacted] says that the changes are no longer known: read the rows again, and begin a new watch. After
// other errors, the next call continues at the same place.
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
