package meridian

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"time"
)

// The holder reads its row this often, because somebody may have deleted or overwritten it.
const lockCheckEvery = time.Second

// Lock is a row that only one program holds at a time, in any language. A holder that was paused may have lost it
// without knowing. So make changes in a transaction with [Txn.Require], or use [Lock.Version] as a fencing token.
type Lock struct {
	keyspace Keyspace
	key      string
	version  uint64
	lease    *Lease
	ctx      context.Context
}

// Lock waits until it holds the lock with this key, or until the context ends. If this program dies, the lock is free
// after ttl.
func (k Keyspace) Lock(ctx context.Context, key string, ttl time.Duration) (*Lock, error) {
	lease, err := k.client.Lease(ctx, ttl)
	if err != nil {
		return nil, err
	}
	version, err := k.take(ctx, key, lease)
	if err != nil {
		// This removes the row if a write with an unknown outcome has made it.
		go func() { _ = lease.Revoke(context.Background()) }()
		return nil, err
	}
	held, lose := context.WithCancelCause(lease.ctx)
	l := &Lock{keyspace: k, key: key, version: version, lease: lease, ctx: held}
	go l.check(lose)
	return l, nil
}

// take writes the row of a lock as soon as there is none. It returns the version of the row.
func (k Keyspace) take(parent context.Context, key string, lease *Lease) (uint64, error) {
	ctx, cancel := context.WithCancel(lease.ctx)
	defer cancel()
	defer context.AfterFunc(parent, cancel)()
	host, _ := os.Hostname()
	// The number tells this attempt from all others, also if the answer to its write is lost.
	value := fmt.Appendf(nil, "%s:%d %016x", host, os.Getpid(), lease.id)
	var watch *Watch
	for ctx.Err() == nil {
		written, err := k.Put(ctx, key, value, IfAbsent(), WithLease(lease), ReturnPrevious())
		switch {
		case err != nil:
		case written.Applied || written.Previous != nil && bytes.Equal(written.Previous.Value, value):
			return written.Version, nil
		case watch == nil:
			// The row may go before the watch begins, so the put comes again first.
			watch, err = k.Watch(ctx, Only(key).KeysOnly())
		default:
			_, err = watch.Next()
		}
		var failure *Error
		if errors.As(err, &failure) && ctx.Err() == nil {
			if !failure.Retryable() && !failure.blamesNode() && failure.Kind != ErrHistoryCompacted {
				return 0, err
			}
			if watch != nil {
				watch.Close()
			}
			watch = nil
			sleep(ctx, pauseMax)
		}
	}
	if parent.Err() != nil {
		return 0, errorOfContext(parent)
	} else if k.client.ctx.Err() != nil {
		return 0, closed("client")
	}
	return 0, context.Cause(lease.ctx)
}

func (l *Lock) check(lose context.CancelCauseFunc) {
	for sleep(l.ctx, lockCheckEvery) {
		// While the row cannot be read, only the lease tells whether the lock is held.
		if row, _, err := l.keyspace.Get(l.ctx, l.key); err == nil && row.Version != l.version {
			lose(&Error{Kind: ErrRequirementFailed, Message: "the lock was lost: its row was deleted or overwritten"})
		}
	}
}

// Version returns the version of the lock's row. Each later holder has a higher one, so it is a fencing token.
func (l *Lock) Version() uint64 { return l.version }

// Held reports whether the lock is held. A deleted row is noticed after about a second.
func (l *Lock) Held() bool { return l.ctx.Err() == nil && l.lease.Valid() }

// Context ends when the lock is lost or released. [context.Cause] says why.
func (l *Lock) Context() context.Context { return l.ctx }

// Unlock releases the lock. If that fails, it is free after its TTL.
func (l *Lock) Unlock(ctx context.Context) error {
	// The holder must stop before another one can begin.
	l.lease.end(closed("lock"))
	_, err := l.keyspace.Delete(ctx, l.key, IfVersion(l.version))
	return cmp.Or(err, l.lease.Revoke(ctx))
}

// WithLock runs a function while it holds a lock. The context of the function also ends when the lock is lost.
func (k Keyspace) WithLock(ctx context.Context, key string, ttl time.Duration, work func(context.Context, *Lock) error) (err error) {
	lock, err := k.Lock(ctx, key, ttl)
	if err != nil {
		return err
	}
	defer func() { err = cmp.Or(err, lock.Unlock(context.WithoutCancel(ctx))) }()
	held, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(lock.ctx, func() { cancel(context.Cause(lock.ctx)) })()
	return work(held, lock)
}
