package meridian

import (
	"cmp"
	"context"
	"log/slog"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

const (
	// The longest time that a node is given for one attempt.
	attemptMax = time.Hour
	// The pause between two attempts grows in steps up to this limit, unless the node asks for more.
	pauseStep, pauseMax = 10 * time.Millisecond, 250 * time.Millisecond
	// Nodes usually replace a crashed leader within this time.
	failoverTime = 500 * time.Millisecond
)

// call has the limits of one operation. Each of its requests works on a copy.
type call struct {
	client   *Client
	ctx      context.Context
	deadline time.Time
	// The link for the first attempt. Nil: the home link.
	first *link
	// Nil unless a hook observes the call.
	observed *observation
	isWrite  bool
}

// newCall returns a call that no hook sees.
func (c *Client) newCall(ctx context.Context) call {
	deadline, ok := ctx.Deadline()
	if !ok {
		deadline = time.Now().Add(c.settings.timeout)
	}
	return call{client: c, ctx: ctx, deadline: deadline}
}

// within returns the same call with a deadline that begins now.
func (c call) within(limit time.Duration) call {
	c.deadline = time.Now().Add(limit)
	return c
}

// afresh returns the same call with a new default timeout, unless its context has a deadline.
func (c call) afresh() call {
	c.deadline = c.client.newCall(c.ctx).deadline
	return c
}

func errorOfContext(ctx context.Context) *Error {
	if ctx.Err() == context.Canceled {
		return &Error{Kind: ErrCancelled, Message: "the call was cancelled", cause: ctx.Err()}
	}
	return &Error{Kind: ErrDeadlineExceeded, Message: "the deadline has passed", cause: context.DeadlineExceeded, isLocal: true}
}

// sleep reports whether the context is still alive afterwards.
func sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(pause):
	}
	return ctx.Err() == nil
}

// isAlive reports whether neither the context nor the client has ended.
func (c *call) isAlive() bool { return c.ctx.Err() == nil && c.client.ctx.Err() == nil }

// await waits until the channel is closed, or the time has passed. It reports whether the channel was closed.
func (c *call) await(done <-chan struct{}, limit time.Duration) bool {
	select {
	case <-done:
		return true
	case <-c.ctx.Done():
	case <-c.client.ctx.Done():
	case <-time.After(limit):
	}
	return false
}

// pause reports whether the call is still alive afterwards.
func (c *call) pause(length time.Duration) bool {
	c.await(nil, length)
	return c.isAlive()
}

// retry makes attempts until one succeeds, an error is final, or the deadline passes.
func (c *call) retry(try func(*link) *Error) *Error {
	var last *Error
	var waits pauses
	outcome := NotApplied
	for count := 1; c.isAlive(); count++ {
		l, err := c.nextLink()
		if err == nil {
			c.observed.attempt(l)
			if err = try(l); err == nil {
				return nil
			}
			// The outcome of SESSION_EXPIRED allows for earlier attempts, which this client has counted itself.
			if err.Outcome != NotApplied && err.Metadata["this_attempt"] != string(NotApplied) {
				outcome = cmp.Or(err.Outcome, Unknown)
			}
		}
		// NO_QUORUM tells the caller more than the timeout of the last attempt. The refusal of an outdated route tells less.
		if last == nil || last.isMisrouted || err.Kind != ErrDeadlineExceeded && err.Kind != ErrOutcomeUnknown {
			last = err
		}
		if !c.mayRetry(l, err) || !c.backOff(count, waits.after(err), err) {
			break
		}
	}
	return c.final(last, outcome)
}

func (c *call) nextLink() (*link, *Error) {
	if l := c.first; l != nil {
		c.first = nil
		return l, nil
	}
	return c.client.nodes.home(c)
}

// mayRetry acts on what an error says about its link, and reports whether another attempt can succeed. The link is nil
// if the call has found none.
func (c *call) mayRetry(l *link, err *Error) bool {
	switch {
	case l == nil:
	case err.Kind == ErrUnauthenticated:
		return c.client.nodes.rereadToken(c, l)
	case err.isOfNode():
		c.client.nodes.leave(l)
	case err.blamesNode():
		l.askForPing()
		if !err.isLocal {
			c.client.nodes.lookAround(l)
		}
	}
	return err.isBrief()
}

// pauses are the times between the attempts of a request. They stay short during a failover, and grow afterwards.
type pauses struct {
	firstFailure time.Time
	steps        time.Duration
}

func (p *pauses) after(err *Error) time.Duration {
	if p.firstFailure.IsZero() {
		p.firstFailure = time.Now()
		if err.isOfFailover() {
			return 0
		}
	}
	if err.isOfFailover() && time.Since(p.firstFailure) < failoverTime {
		return pauseStep
	}
	p.steps++
	return max(err.RetryAfter, min(p.steps*pauseStep, pauseMax))
}

// A call that has met a lock is not sent again with less time than this. Its answer could come too late to say that
// nothing was applied.
const lockedLeftMin = 400 * time.Millisecond

// backOff pauses before the next attempt. It returns false at once if the call has not enough time for that.
func (c *call) backOff(count int, pause time.Duration, err *Error) bool {
	spare := time.Until(c.deadline) - pause
	if err.Kind == "ROW_LOCKED" {
		spare -= lockedLeftMin
	}
	if spare <= 0 {
		return false
	}
	pause += rand.N(min(pause, spare)/2 + 1)
	if log := c.client.settings.log(); log.Enabled(c.ctx, slog.LevelDebug) {
		log.DebugContext(c.ctx, "meridian: retrying", "kind", string(err.Kind), "attempts", count, "pause", pause)
	}
	return c.pause(pause) && time.Now().Before(c.deadline)
}

// final makes the error of a call from that of its last attempt.
func (c *call) final(last *Error, outcome Outcome) *Error {
	if c.client.ctx.Err() != nil {
		last = closed("client")
	} else if last == nil || c.ctx.Err() == context.Canceled {
		last = errorOfContext(c.ctx)
	}
	if !c.isWrite {
		outcome = ""
	}
	last = last.with(outcome)
	if last.isBrief() && last.cause == nil {
		last.cause = context.DeadlineExceeded
	}
	if last.Kind == ErrDeadlineExceeded && outcome == Unknown {
		last.Kind = ErrOutcomeUnknown
	}
	return last
}

// method is a call of gRPC that the pipeline does not carry.
type method func(context.Context, *grpc.ClientConn) error

// unary calls a method, with retries.
func (c call) unary(m method) *Error {
	return c.retry(func(l *link) *Error { return c.invoke(l, attemptMax, m) })
}

// invoke makes one attempt. It ends with the call, with the link, or after the limit.
func (c *call) invoke(l *link, limit time.Duration, m method) *Error {
	ctx, cancel := context.WithTimeout(c.traced(l.ctx), min(limit, time.Until(c.deadline)))
	defer cancel()
	defer context.AfterFunc(c.ctx, cancel)()
	err := l.invoke(ctx, m)
	if err != nil && err.isLocal && c.ctx.Err() != nil {
		return errorOfContext(c.ctx)
	}
	return err
}

// traced adds the trace context of the call to the metadata of a context.
func (c *call) traced(ctx context.Context) context.Context {
	trace := c.observed.trace()
	if trace == nil {
		return ctx
	}
	if trace.State != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "tracestate", trace.State)
	}
	return metadata.AppendToOutgoingContext(ctx, "traceparent", trace.Parent)
}
