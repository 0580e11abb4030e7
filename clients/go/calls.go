package meridian

import (
	"cmp"
	"context"
	"math/rand/v2"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/protobuf/proto"
)

const (
	// The limit of the first attempt. It doubles after each timeout, so that slow requests end, too.
	attemptFirst, attemptMax = 2 * time.Second, time.Hour
	pauseMax                 = 250 * time.Millisecond
	// What a call needs beside its request, for PendingBytesMax.
	callBytes = 1 << 10
	// A write tries this many sessions. Partitions refuse old ones, and those of a node with a wrong clock.
	sessionsMax = 3
)

// plan has the limits of one call.
type plan struct {
	deadline time.Time
	attempt  time.Duration
	isWrite  bool
}

func (c *Client) plan(ctx context.Context) plan {
	deadline, ok := ctx.Deadline()
	if !ok {
		deadline = time.Now().Add(c.settings.timeout)
	}
	return plan{deadline: deadline, attempt: attemptFirst}
}

func errorOfContext(ctx context.Context) *Error {
	if ctx.Err() == context.Canceled {
		return &Error{Kind: ErrCancelled, Message: "the call was cancelled", cause: ctx.Err()}
	}
	return &Error{Kind: ErrDeadlineExceeded, Message: "the deadline has passed", cause: context.DeadlineExceeded}
}

// sleep reports whether the context is still alive afterwards.
func sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(pause):
	}
	return ctx.Err() == nil
}

// retry makes attempts until one succeeds, an error is final, or the deadline passes.
func (c *Client) retry(ctx context.Context, p plan, try func(l *link, limit time.Duration) *Error) *Error {
	var last *Error
	outcome := NotApplied
	for count := 1; ctx.Err() == nil && c.ctx.Err() == nil && time.Now().Before(p.deadline); count++ {
		l, err := c.nodes.link(ctx, p.deadline, count > 1)
		if err == nil {
			// The node gives up a little earlier than the client, so that its error arrives.
			if err = try(l, min(p.attempt, time.Until(p.deadline)*9/10)); err == nil {
				return nil
			}
			// The outcome of SESSION_EXPIRED allows for earlier attempts, which this client has counted itself.
			if err.Outcome != NotApplied && err.Metadata["this_attempt"] != string(NotApplied) {
				outcome = cmp.Or(err.Outcome, Unknown)
			}
			// A new connection reads the token file again.
			if err.blamesNode() && time.Until(p.deadline) > 0 || err.Kind == ErrUnauthenticated {
				c.nodes.leave(l)
			}
		}
		isTimeout := err.Kind == ErrDeadlineExceeded || err.Kind == ErrOutcomeUnknown
		if isTimeout {
			p.attempt = min(2*p.attempt, attemptMax)
		}
		// NO_QUORUM tells the caller more than the timeout of the last attempt.
		if last == nil || !isTimeout {
			last = err
		}
		pause := max(err.RetryAfter, min(time.Duration(count)*10*time.Millisecond, pauseMax))
		pause += rand.N(pause / 2)
		if !err.isBrief() || pause >= time.Until(p.deadline) || !sleep(ctx, pause) {
			break
		}
	}
	return c.final(ctx, p, last, outcome)
}

// final makes the error of a call from that of its last attempt.
func (c *Client) final(ctx context.Context, p plan, last *Error, outcome Outcome) *Error {
	if c.ctx.Err() != nil {
		last = closed("client")
	} else if last == nil || ctx.Err() == context.Canceled {
		last = errorOfContext(ctx)
	}
	if !p.isWrite {
		outcome = ""
	}
	last = last.with(outcome)
	if last.isBrief() {
		last.cause = context.DeadlineExceeded
	}
	if last.Kind == ErrDeadlineExceeded && outcome == Unknown {
		last.Kind = ErrOutcomeUnknown
	}
	return last
}

// send sends a request over the pipeline, with retries.
func (c *Client) send(ctx context.Context, p plan, request *pb.Request) (reply *pb.Reply, err *Error) {
	body, wrong := proto.Marshal(request)
	if wrong != nil {
		return nil, c.final(ctx, p, invalid("keyspace", wrong.Error()), NotApplied)
	}
	bytes := int64(len(body) + callBytes)
	defer c.pendingBytes.Add(-bytes)
	if c.pendingBytes.Add(bytes) > c.settings.pendingBytesMax {
		err = &Error{Kind: ErrOverloaded, Message: "too many calls of this client wait for answers", RetryAfter: pauseMax}
		if p.isWrite {
			err.Outcome = NotApplied
		}
		return nil, err
	}
	err = c.retry(ctx, p, func(l *link, limit time.Duration) *Error {
		reply, err = l.call(ctx, body, limit, p.deadline)
		return err
	})
	return reply, err
}

// write sends a write under one sequence number, so that it is applied once. `session` points into the request.
func (c *Client) write(ctx context.Context, p plan, request *pb.Request, session **pb.WriteSession) (*pb.Reply, *Error) {
	for count := 1; ; count++ {
		ticket, ok := c.sessions.next(nil)
		for !ok {
			open := &pb.Request{Op: &pb.Request_OpenSession{OpenSession: &pb.OpenSessionRequest{}}}
			reply, err := c.send(ctx, p, open)
			if err != nil {
				return nil, err.with(NotApplied)
			}
			ticket, ok = c.sessions.next(reply.GetOpenSession())
		}
		*session = ticket.number
		reply, err := c.send(ctx, plan{p.deadline, p.attempt, true}, request)
		isRefused := err != nil && (err.Kind == "SESSION_EXPIRED" || err.Kind == "SESSION_AHEAD")
		c.sessions.finish(ticket, isRefused)
		// A new session knows nothing of earlier attempts, so it may repeat only a write that was not applied.
		if !isRefused || err.Outcome != NotApplied || count == sessionsMax {
			return reply, err
		}
		if l, _ := c.nodes.link(ctx, p.deadline, false); l != nil && err.Kind == "SESSION_AHEAD" {
			c.nodes.leave(l)
			_, _ = c.nodes.link(ctx, p.deadline, true)
		}
	}
}

// unary calls a method that the pipeline does not carry, with retries.
func (c *Client) unary(ctx context.Context, p plan, call func(context.Context, pb.KvClient) error) error {
	return c.retry(ctx, p, func(l *link, limit time.Duration) *Error {
		attempt, cancel := context.WithTimeout(l.ctx, limit)
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()
		if err := call(attempt, pb.NewKvClient(l.conn)); err != nil {
			return errorOfStatus(l.address, err)
		}
		return nil
	}).orNil()
}
