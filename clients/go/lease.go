package meridian

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/meridian-kv/meridian/clients/go/internal/uptime"
	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
	"google.golang.org/grpc"
)

// The limit of the first attempt of a renewal, beside the round trips. It is short, so that there is time for another.
const renewalMin = time.Second

// Timers stand still while the machine is suspended, so a lease reads its clock this often.
const leaseCheckEvery = time.Second

// Lease lasts while this program renews it, which the client does in the background. When it ends, the rows that were
// written [WithLease] are removed.
type Lease struct {
	client *Client
	id     uint64
	ttl    time.Duration
	ctx    context.Context
	end    context.CancelCauseFunc
	// The lease is sure to last until then, by [uptime.Now].
	until atomic.Int64
}

// Lease grants a lease, which lasts for ttl after each renewal: from a second to a day. The context limits only this call.
func (c *Client) Lease(ctx context.Context, ttl time.Duration) (*Lease, error) {
	grant := c.begin(ctx, "lease", "")
	l, err := grant.grantLease(ttl)
	return l, grant.end(err)
}

func (c call) grantLease(ttl time.Duration) (*Lease, *Error) {
	l := &Lease{client: c.client, ttl: time.Duration(millis(ttl)) * time.Millisecond}
	var reply *pb.LeaseReply
	if err := c.unary(l.method(&pb.LeaseRequest{TtlMs: millis(ttl)}, &reply)); err != nil {
		return nil, err
	}
	l.id = reply.Id
	l.ctx, l.end = context.WithCancelCause(c.client.ctx)
	go l.keep()
	return l, nil
}

// method grants, renews or revokes the lease.
func (l *Lease) method(request *pb.LeaseRequest, reply **pb.LeaseReply) method {
	return func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		until := uptime.Now() + l.ttl
		if *reply, err = pb.NewKvClient(conn).Lease(ctx, request); (*reply).GetTtlMs() > 0 {
			l.until.Store(int64(until))
		}
		return err
	}
}

func (l *Lease) left() time.Duration { return time.Duration(l.until.Load()) - uptime.Now() }

// keep renews the lease after each third of its TTL, until it ends.
func (l *Lease) keep() {
	for sleep(l.ctx, min(l.left()-l.ttl*2/3, leaseCheckEvery)) {
		if l.left() > l.ttl*2/3 {
			continue
		}
		if err := l.renew(); err != nil && l.ctx.Err() == nil {
			l.client.settings.log().Warn("meridian: a lease is lost", "lease", l.id, "cause", err.Message)
			l.end(err)
		}
	}
}

// renew tries again after any error, until the time of the lease is over.
func (l *Lease) renew() *Error {
	c := call{client: l.client, ctx: l.ctx, deadline: time.Now().Add(l.left())}
	var reply *pb.LeaseReply
	renewal := l.method(&pb.LeaseRequest{Id: l.id}, &reply)
	limit := renewalMin
	for {
		err := c.retry(func(link *link) *Error {
			err := c.invoke(link, limit+link.roundTrips(), renewal)
			if err != nil && err.Kind == ErrDeadlineExceeded {
				limit = min(2*limit, attemptMax)
			}
			return err
		})
		if err == nil && reply.TtlMs > 0 {
			return nil
		} else if err == nil || err.Kind == ErrLeaseEnded {
			return &Error{Kind: ErrLeaseEnded, Message: "the lease has ended"}
		}
		pause := max(err.RetryAfter, min(l.ttl/10, renewalMin))
		if !c.pause(min(pause, time.Until(c.deadline))) || !time.Now().Before(c.deadline) {
			return &Error{Kind: ErrLeaseEnded, Message: "the lease could not be renewed in time: " + err.Error()}
		}
	}
}

// ID returns the id of the lease, as [Row.Lease] has it.
func (l *Lease) ID() uint64 { return l.id }

// Valid reports whether the lease is sure to last at this moment.
func (l *Lease) Valid() bool { return l.ctx.Err() == nil && l.left() > 0 }

// Context ends when the lease has ended or could not be renewed in time. [context.Cause] says why.
func (l *Lease) Context() context.Context { return l.ctx }

// Revoke ends the lease now, and removes its rows. A context that has ended does not stop that: the call then waits for up
// to half a second. If it fails, the client tries on in the background, and the lease ends after its TTL at the latest.
func (l *Lease) Revoke(ctx context.Context) error {
	c, end := l.client.begin(ctx, "revoke", "").asRelease()
	defer end()

	err := l.revoke(c)
	if err != nil {
		l.discard()
	}
	return c.end(err)
}

// discard revokes the lease in the background.
func (l *Lease) discard() { l.client.cleanUp(func(c call) { _ = l.revoke(c) }) }

func (l *Lease) revoke(c call) *Error {
	l.end(&Error{Kind: ErrLeaseEnded, Message: "the lease was revoked"})
	var reply *pb.LeaseReply
	return c.unary(l.method(&pb.LeaseRequest{Id: l.id, Revoke: true}, &reply))
}
