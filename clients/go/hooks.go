package meridian

import (
	"context"
	"log/slog"
	"strings"
)

// CallHook is called at the start of each call, with its context and in its goroutine. It returns the trace to which
// the requests of the call belong, and a function for the end of the call. Both may be zero.
type CallHook func(context.Context, Call) (Trace, func(CallResult))

// Call describes a call to a [CallHook]. A transaction, a scan and the wait for a lock are one call each.
type Call struct {
	// Operation is a word such as "get", "put", "getMany" or "transaction".
	Operation string
	// Keyspace is empty if the call belongs to no single keyspace.
	Keyspace string
}

// Trace has the headers `traceparent` and `tracestate` of W3C Trace Context. The spans of the nodes become its children.
type Trace struct{ Parent, State string }

// CallResult says how a call has ended.
type CallResult struct {
	// Err is nil on success. An [*Error] lacks its message and metadata if they could name a key or a value.
	Err error
	// Attempts counts the requests of the call, with their retries.
	Attempts int
	// Address is that of the node that got the last attempt.
	Address string
}

// ConnectionChange is what has happened to a connection.
type ConnectionChange string

// The changes.
const (
	// Connected says that the client begins to use a connection: to its home node, a leader or a near node.
	Connected ConnectionChange = "connected"
	// DialFailed says that no connection was made.
	DialFailed ConnectionChange = "failed"
	// Silent says that the node has stopped to answer. The client looks for another one.
	Silent ConnectionChange = "silent"
	// Closed says that a connection that was in use has ended.
	Closed ConnectionChange = "closed"
)

// ConnectionEvent is passed to the hook of [OnConnection].
type ConnectionEvent struct {
	Change  ConnectionChange
	Address string
	// Cause is nil for [Connected].
	Cause error
}

// A longer header of a trace is dropped. W3C Trace Context allows that.
const traceHeaderMax = 512

// observation is what a CallHook has returned, and what it gets at the end. Its methods accept nil.
type observation struct {
	headers Trace
	end     func(CallResult)
	result  CallResult
}

// begin returns a call that the hook sees. It must be ended.
func (c *Client) begin(ctx context.Context, operation, keyspace string) call {
	begun := c.newCall(ctx)
	if c.settings.onCall != nil {
		trace, end := c.settings.onCall(ctx, Call{operation, keyspace})
		begun.observed = &observation{headers: Trace{header(trace.Parent), header(trace.State)}, end: end}
	}
	return begun
}

func (k Keyspace) begin(ctx context.Context, operation string) call {
	return k.client.begin(ctx, operation, k.name)
}

// header drops a text that gRPC or the node would refuse, which would fail other calls, too.
func header(text string) string {
	if len(text) > traceHeaderMax || strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r > '~' }) {
		return ""
	}
	return text
}

// end tells the hook the result, and returns the error for the caller.
func (c *call) end(err *Error) error {
	if c.observed != nil {
		c.observed.finish(err.withoutData().orNil())
	}
	return err.orNil()
}

// withoutData returns a copy that names no key and no value.
func (e *Error) withoutData() *Error {
	if e == nil {
		return nil
	}
	bare := &Error{Kind: e.Kind, Outcome: e.Outcome, Field: e.Field, RetryAfter: e.RetryAfter, cause: e.cause}
	bare.Message = "only the caller gets the message"
	if e.isLocal || e.Kind == ErrCancelled {
		bare.Message = e.Message
	}
	return bare
}

func (o *observation) finish(err error) {
	if o != nil && o.end != nil {
		o.result.Err = err
		o.end(o.result)
	}
}

func (o *observation) attempt(l *link) {
	if o != nil {
		o.result.Attempts++
		o.result.Address = l.address
	}
}

// trace returns nil if the call has none.
func (o *observation) trace() *Trace {
	if o == nil || o.headers.Parent == "" {
		return nil
	}
	return &o.headers
}

func (s *settings) log() *slog.Logger {
	if s.logger == nil {
		return slog.Default()
	}
	return s.logger
}

func (c *Client) warnOnce(message string) {
	if _, hasWarned := c.warned.LoadOrStore(message, true); !hasWarned {
		c.settings.log().Warn("meridian: " + message)
	}
}

// report passes an event of a connection to the log and to the hook. The caller holds no mutex.
func (s *settings) report(change ConnectionChange, address string, cause *Error) {
	s.log().Debug("meridian: connection", "change", string(change), "address", address, "cause", cause.orNil())
	if s.onConnection != nil {
		s.onConnection(ConnectionEvent{change, address, cause.orNil()})
	}
}
