package meridian

import (
	"bytes"
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
)

const (
	// A message takes further requests while it stays below this size.
	messageBytes = 256 << 10
	// Room in a message for the fields around a request.
	envelopeBytes = 64
	// Larger buffers are not kept for later calls.
	reusedBytesMax = 16 << 10
	// A message costs both sides as much as many requests. So while this many wait for answers, new ones are held back
	// until they are as many, and for this time at most.
	busyRequests, holdMax = 16, time.Millisecond
	// A read that names its partition gets a quarter of the time, within these limits. A slow write is not sent twice.
	routedMin, routedMax = 500 * time.Millisecond, 2500 * time.Millisecond
)

// Callers encode their own requests and decode their own answers. The pipeline only joins and splits them, with the
// numbers of these fields of kv.proto.
const (
	fieldRequests, fieldReplies protowire.Number = 1, 1
	fieldID, fieldDeadlineMs    protowire.Number = 1, 2
)

// attempt is a request that waits for its answer. A call uses the same one for its retries.
type attempt struct {
	// The encoded Request, without id and deadline.
	body         []byte
	isRoutedRead bool
	// Whether it waits in the queue of a row. Such a request is no sign of a busy node.
	isQueued bool
	trace    *Trace
	ctx      context.Context
	deadline time.Time
	id       uint64
	// As the monitor counts it.
	age time.Duration
	// The encoded Reply, and the message in which it lies. The caller frees that.
	answer  []byte
	message mem.Buffer
	err     *Error
	// Gets one signal when the attempt has left `link.pending`.
	done chan struct{}
}

var attempts = sync.Pool{New: func() any { return &attempt{done: make(chan struct{}, 1)} }}

func newAttempt(size int) *attempt {
	a := attempts.Get().(*attempt)
	a.body = slices.Grow(a.body, size)[:size]
	return a
}

func (a *attempt) release() {
	*a = attempt{body: reusable(a.body), done: a.done}
	attempts.Put(a)
}

// reusable returns the buffer without its content, or nil if it is too large to keep.
func reusable(buffer []byte) []byte {
	if cap(buffer) > reusedBytesMax {
		return nil
	}
	return buffer[:0]
}

// size is the most that the attempt adds to a message.
func (a *attempt) size() int {
	if a.trace != nil {
		return len(a.body) + envelopeBytes + len(a.trace.Parent) + len(a.trace.State)
	}
	return len(a.body) + envelopeBytes
}

// exchange makes one attempt. An error has the outcome that a write would have.
func (l *link) exchange(a *attempt) *Error {
	if most := l.greeting.MessageBytesMax; uint64(a.size()) > most {
		message := fmt.Sprintf("the request has %d bytes, and a node accepts %d", len(a.body), most)
		return &Error{Kind: "BATCH_TOO_LARGE", Outcome: NotApplied, Message: message}
	}
	if err := l.enqueue(a); err != nil {
		return err
	}
	// A receive costs less than a select.
	if cancelled := a.ctx.Done(); cancelled != nil {
		select {
		case <-a.done:
			return a.err
		case <-cancelled:
		}
		l.mu.Lock()
		l.abandon(a, errorOfContext(a.ctx))
		l.mu.Unlock()
	}
	<-a.done
	return a.err
}

func (l *link) enqueue(a *attempt) *Error {
	a.age = 0
	a.err = nil
	l.mu.Lock()
	if l.failure != nil {
		defer l.mu.Unlock()
		return l.failure.with(NotApplied)
	}
	isFirst := l.lastID == l.sentID
	l.lastID++
	a.id = l.lastID
	l.pending[a.id] = a
	if a.isQueued {
		l.queued++
	}
	l.expectBytes()
	isDue := l.isDue()
	// A lone caller saves the way through the sender.
	sendsItself := l.isIdle && l.sending.TryLock()
	l.isIdle = false
	l.mu.Unlock()
	needsSender := isFirst || isDue
	if sendsItself {
		needsSender = l.sendMessage()
		l.sending.Unlock()
	}
	if needsSender {
		notify(l.wake)
	}
	return nil
}

// isDue reports whether the unsent requests should wait for no others. The caller holds the mutex.
func (l *link) isDue() bool {
	unsent := int(l.lastID - l.sentID)
	sent := len(l.pending) - unsent - l.queued
	return unsent == 0 || sent < busyRequests || unsent >= sent
}

// hold waits until the unsent requests are due, or for holdMax.
func (l *link) hold(timer *time.Timer) {
	l.mu.Lock()
	isDue := l.isDue()
	l.mu.Unlock()
	if isDue {
		return
	}
	timer.Reset(holdMax)
	select {
	case <-l.wake:
	case <-timer.C:
	}
	timer.Stop()
}

// remove ends the wait of a pending attempt. The caller holds the mutex.
func (l *link) remove(a *attempt) {
	delete(l.pending, a.id)
	if a.isQueued {
		l.queued--
	}
}

// abandon fails an attempt unless it has ended. The caller holds the mutex.
func (l *link) abandon(a *attempt, err *Error) {
	if l.pending[a.id] == nil {
		return
	}
	l.remove(a)
	a.err = err.with(Unknown)
	// A node of another cluster refuses the pipeline before it reads a request.
	if a.id > l.sentID || err.Kind == ErrClusterMismatch {
		a.err.Outcome = NotApplied
	}
	a.done <- struct{}{}
}

// expire fails an attempt whose deadline has passed. The caller holds the mutex.
func (l *link) expire(a *attempt) {
	l.abandon(a, &Error{Kind: ErrDeadlineExceeded, Message: l.address + " has not answered in time", isLocal: true})
}

// run carries requests and answers until the stream ends.
func (l *link) run() {
	ctx := metadata.AppendToOutgoingContext(l.ctx, "meridian-heartbeats", "1")
	stream, err := pb.NewKvClient(l.conn).Pipeline(ctx, grpc.ForceCodecV2(encodedCodec{}))
	if err == nil {
		l.stream = stream
		go l.send()
		err = l.receive(stream)
	}
	failure := errorOfStatus(l.address, err)
	if failure.Kind != ErrClusterMismatch {
		// The status may blame one request, so its kind must not reach the others.
		failure = &Error{Kind: ErrUnreachable, Message: failure.Message, isLocal: true}
	}
	if l.ctx.Err() != nil {
		l.close("was closed")
	} else {
		l.fail(failure)
	}
	// The first error of a link never changes.
	l.nodes.settings.report(Closed, l.address, l.failure)
}

func (l *link) send() {
	timer := time.NewTimer(holdMax)
	for {
		select {
		case <-l.ctx.Done():
			return
		case <-l.wake:
		}
		l.hold(timer)
		// Callers that have just got their answers add their next requests to this message.
		runtime.Gosched()
		l.sending.Lock()
		for l.sendMessage() {
		}
		l.sending.Unlock()
	}
}

// sendMessage sends the next requests, and reports whether further ones wait. The caller holds `sending`.
func (l *link) sendMessage() bool {
	message, hasMore := l.take(l.buffer[:0])
	if cap(message) <= messageBytes {
		l.buffer = message
		// gRPC keeps a message until it is written.
		message = bytes.Clone(message)
	}
	// The receiver gets the error, too.
	return len(message) > 0 && l.stream.SendMsg(mem.SliceBuffer(message)) == nil && hasMore
}

// take appends a PipelineRequest with the next requests, if there are any. It reports whether further ones wait.
func (l *link) take(message []byte) (_ []byte, hasMore bool) {
	now := time.Now()
	rest := pb.PipelineRequest{Seen: l.nodes.seen.Load()}
	size := 0
	l.mu.Lock()
	defer l.mu.Unlock()
	for ; l.sentID < l.lastID; l.sentID++ {
		a := l.pending[l.sentID+1]
		if a == nil {
			continue
		}
		// The goroutine of the caller may not have woken yet.
		if a.ctx.Err() != nil {
			l.abandon(a, errorOfContext(a.ctx))
			continue
		}
		left := a.deadline.Sub(now)
		if left <= 0 {
			l.expire(a)
			continue
		}
		if size += a.size(); size > messageBytes && len(message) > 0 {
			break
		}
		// The node gives up a little earlier than the client, so that its error arrives.
		limit := min(left, attemptMax) * 9 / 10
		if a.isRoutedRead {
			// The node asks no other replica, so time must be left for an attempt without the route.
			limit = min(limit, max(limit/4, routedMin), routedMax)
		}
		message = a.appendTo(message, limit)
		if a.trace != nil {
			rest.Traces = append(rest.Traces, &pb.RequestTrace{Id: a.id, Traceparent: a.trace.Parent, Tracestate: a.trace.State})
		}
	}
	if len(message) > 0 {
		// Protobuf merges messages that follow each other. These fields cannot fail to encode.
		message = append(message, make([]byte, rest.SizeVT())...)
		_, _ = rest.MarshalToSizedBufferVT(message)
		l.nodes.client.nearest.endTurn(len(l.pending) == 1)
	}
	return message, l.sentID < l.lastID
}

// appendTo appends the attempt as an element of PipelineRequest.requests.
func (a *attempt) appendTo(message []byte, limit time.Duration) []byte {
	head := protowire.AppendTag(make([]byte, 0, 24), fieldID, protowire.VarintType)
	head = protowire.AppendVarint(head, a.id)
	head = protowire.AppendTag(head, fieldDeadlineMs, protowire.VarintType)
	head = protowire.AppendVarint(head, uint64(max(1, limit.Milliseconds())))
	message = protowire.AppendTag(message, fieldRequests, protowire.BytesType)
	message = protowire.AppendVarint(message, uint64(len(head)+len(a.body)))
	message = append(message, head...)
	return append(message, a.body...)
}

func (l *link) receive(stream grpc.ClientStream) error {
	var message mem.Buffer
	var answered []*attempt
	for {
		err := stream.RecvMsg(&message)
		if err != nil {
			return err
		}
		answered, err = l.match(message.ReadOnlyData(), answered[:0])
		// Callers wake when the mutex is free, because they need it for their next requests.
		for _, a := range answered {
			message.Ref()
			a.message = message
			a.done <- struct{}{}
		}
		message.Free()
		if err != nil {
			return err
		}
	}
}

// match gives the replies of a PipelineReply to their attempts, and appends those.
func (l *link) match(message []byte, answered []*attempt) ([]*attempt, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	replies := fields{message: message}
	for replies.find(fieldReplies) {
		reply := fields{message: replies.bytes()}
		if !reply.find(fieldID) {
			continue
		}
		if a := l.pending[reply.integer]; a != nil {
			l.remove(a)
			a.answer = replies.bytes()
			answered = append(answered, a)
		}
	}
	l.isIdle = len(answered) == 1 && answered[0].id == l.lastID && len(l.pending) == 0
	return answered, replies.err
}
