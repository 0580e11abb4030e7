package meridian

import (
	"context"
	"sync/atomic"
	"time"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// Lease lasts while this program renews it, which the client does in the background. When it ends, the rows that were
// written [WithLease] are removed.
type Lease struct {
	client *Client
	id     uint64
	ttl    time.Duration
	ctx    context.Context
	end    context.CancelCauseFunc
	// The lease is sure to last until then.
	until atomic.Pointer[time.Time]
}

// Lease grants a lease, which lasts for ttl after each renewal: from a second to a day. The context limits only this call.
func (c *Client) Lease(ctx context.Context, ttl time.Duration) (*Lease, error) {
	l := &Lease{client: c, ttl: time.Duration(millis(ttl)) * time.Millisecond}
	reply, err := l.call(ctx, c.plan(ctx).deadline, &pb.LeaseRequest{TtlMs: millis(ttl)})
	if err != nil {
		return nil, err
	}
	l.id = reply.Id
	l.ctx, l.end = context.WithCancelCause(c.ctx)
	go l.renew()
	return l, nil
}

// call grants, renews or revokes the lease. Its attempts are short, so that another node can renew it in time.
func (l *Lease) call(ctx context.Context, deadline time.Time, request *pb.LeaseRequest) (reply *pb.LeaseReply, err error) {
	p := plan{deadline: deadline, attempt: min(attemptFirst, max(l.ttl, time.Second)/4)}
	err = l.client.unary(ctx, p, func(ctx context.Context, kv pb.KvClient) (err error) {
		until := time.Now().Add(l.ttl)
		if reply, err = kv.Lease(ctx, request); reply.GetTtlMs() > 0 {
			l.until.Store(&until)
		}
		return err
	})
	return reply, err
}

func (l *Lease) renew() {
	for sleep(l.ctx, time.Until(*l.until.Load())-l.ttl*2/3) {
		reply, err := l.call(l.ctx, *l.until.Load(), &pb.LeaseRequest{Id: l.id})
		if err != nil {
			l.end(&Error{Kind: ErrLeaseEnded, Message: "the lease could not be renewed in time: " + err.Error()})
		} else if reply.TtlMs == 0 {
			l.end(&Error{Kind: ErrLeaseEnded, Message: "the lease has ended"})
		}
	}
}

// ID returns the id of the lease, as [Row.Lease] has it.
func (l *Lease) ID() uint64 { return l.id }

// Valid reports whether the lease is sure to last at this moment.
func (l *Lease) Valid() bool { return l.ctx.Err() == nil && time.Now().Before(*l.until.Load()) }

// Context ends when the lease has ended or could not be renewed in time. [context.Cause] says why.
func (l *Lease) Context() context.Context { return l.ctx }

// Revoke ends the lease now, and removes its rows. If that fails, the lease ends after its TTL.
func (l *Lease) Revoke(ctx context.Context) error {
	l.end(&Error{Kind: ErrLeaseEnded, Message: "the lease was revoked"})
	_, err := l.call(ctx, l.client.plan(ctx).deadline, &pb.LeaseRequest{Id: l.id, Revoke: true})
	return err
}
