package meridian

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"sync/atomic"
	"time"
)

const (
	// The holder reads its row this often, because somebody may have deleted or overwritten it.
	lockCheckEvery = time.Second
	// A waiter that is in no queue reads the row this often.
	lockPollEvery = 200 * time.Millisecond
	// The timeout of a waiter's requests. The leader holds a get for at most a fifth of it.
	lockRequestMin = 12 * time.Second
)

// Lock is a row that only one program holds at a time, in any language. A holder that was paused may have lost it
// without knowing. So make changes in a transaction with [Txn.Require], or use [Lock.Version] as a fencing token.
type Lock struct {
	keyspace   Keyspace
	key        string
	version    uint64
	lease      *Lease
	ctx        context.Context
	isUnlocked atomic.Bool
}

// contender tries to write the row of a lock.
type contender struct {
	keyspace Keyspace
	key      string
	ttl      time.Duration
	lease    *Lease
	// The value tells this contender from all others, also if the answer to its write is lost.
	value []byte
	// Its name and its place in the queue, which the leader keeps.
	waiter, waitsSince uint64
}

// Lock waits until it holds the lock with this key, or until the context ends, also through outages. Waiters are served
// in the order of their arrival. If this program dies, the lock is free after ttl.
func (k Keyspace) Lock(ctx context.Context, key string, ttl time.Duration) (*Lock, error) {
	defer k.client.cleanUps.beginAfterCancel(ctx)()
	c := k.begin(ctx, "lock")
	w := &contender{keyspace: k, key: key, ttl: ttl, waiter: rand.Uint64() | 1}
	for c.isAlive() {
		lock, err := w.step(c.within(max(lockRequestMin, k.client.settings.timeout)))
		if lock != nil {
			return lock, c.end(nil)
		} else if err == nil || !c.isAlive() {
			continue
		}
		if err.Kind == ErrLeaseEnded {
			w.dropLease()
		} else if !err.Retryable() && !err.isBrief() && err.Outcome != Unknown {
			w.giveUp()
			return nil, c.end(err)
		}
		c.pause(max(err.RetryAfter, pauseMax))
	}
	w.giveUp()
	return nil, c.end(c.final(nil, ""))
}

// TryLock takes the lock if it is free now, even if others wait for it. A lock that is not taken is no error.
func (k Keyspace) TryLock(ctx context.Context, key string, ttl time.Duration) (lock *Lock, taken bool, err error) {
	defer k.client.cleanUps.beginAfterCancel(ctx)()
	c := k.begin(ctx, "tryLock")
	w := &contender{keyspace: k, key: key, ttl: ttl}
	failure := w.ensureLease(c)
	if failure == nil {
		lock, failure = w.put(c)
	}
	if failure != nil {
		w.dropLease()
	} else if lock == nil {
		// If this fails, the lease ends after its TTL.
		_ = w.lease.revoke(c)
	}
	return lock, lock != nil, c.end(failure)
}

// step waits once for the turn of the contender. It returns neither a lock nor an error if the turn has not come.
func (w *contender) step(c call) (*Lock, *Error) {
	if err := w.ensureLease(c); err != nil {
		return nil, err
	}
	g := w.getter()
	reply, err := w.keyspace.get(c, w.key, g)
	if err != nil {
		return nil, err
	}
	w.waitsSince = cmp.Or(reply.Read.WaitsSince, w.waitsSince)
	switch {
	case !w.lease.Valid():
	case reply.Found && string(reply.Row.Value) == string(w.value):
		w.leaveQueue()
		return w.hold(reply.Row.Version), nil
	case !reply.Found && !reply.Read.IsReserved:
		return w.put(c)
	case reply.Read.WaitsSince == 0:
		c.pause(lockPollEvery)
	}
	return nil, nil
}

func (w *contender) getter() *getter {
	g := w.keyspace.newGetter()
	g.options.LockWaiter = w.waiter
	g.options.WaitsSince = w.waitsSince
	return g
}

// ensureLease takes a new lease if the last one has ended.
func (w *contender) ensureLease(c call) (err *Error) {
	if w.lease != nil && w.lease.Valid() {
		return nil
	}
	w.dropLease()
	if w.lease, err = c.grantLease(w.ttl); err == nil {
		host, _ := os.Hostname()
		w.value = fmt.Appendf(nil, "%s:%d %016x", host, os.Getpid(), w.lease.id)
	}
	return err
}

// put writes the row if there is none. It returns no lock if the answer has outlasted the lease: another program may
// have the row by then.
func (w *contender) put(c call) (*Lock, *Error) {
	put := Put(w.key, w.value, IfAbsent(), WithLease(w.lease))
	written, err := w.keyspace.write(c, &put)
	if !written.Applied || !w.lease.Valid() {
		return nil, err
	}
	return w.hold(written.Version), nil
}

func (w *contender) hold(version uint64) *Lock {
	held, lose := context.WithCancelCause(w.lease.ctx)
	l := &Lock{keyspace: w.keyspace, key: w.key, version: version, lease: w.lease, ctx: held}
	go l.check(lose)
	return l
}

// dropLease revokes the lease in the background. That removes the row if a write with an unknown outcome has made it.
func (w *contender) dropLease() {
	if w.lease != nil {
		w.lease.discard()
		w.lease = nil
	}
}

// leaveQueue tells the leader in the background. If that fails, the leader forgets the waiter after some time.
func (w *contender) leaveQueue() {
	g := w.getter()
	g.options.Release = true
	w.keyspace.client.cleanUp(func(c call) { _, _ = w.keyspace.get(c, w.key, g) })
}

func (w *contender) giveUp() {
	w.leaveQueue()
	w.dropLease()
}

func rowLost() *Error {
	return &Error{Kind: ErrRequirementFailed, Message: "the lock was lost: its row was deleted or overwritten"}
}

func (l *Lock) check(lose context.CancelCauseFunc) {
	k := l.keyspace
	for sleep(l.ctx, lockCheckEvery) {
		reply, err := k.get(k.client.newCall(l.ctx), l.key, k.newGetter())
		// While the row cannot be read, only the lease tells whether the lock is held.
		if err == nil && reply.Row.GetVersion() != l.version && l.ctx.Err() == nil {
			k.client.settings.log().Warn("meridian: a lock is lost: its row was deleted or overwritten", "keyspace", k.name)
			lose(rowLost())
		}
	}
}

// Version returns the version of the lock's row. Each later holder has a higher one, so it is a fencing token.
func (l *Lock) Version() uint64 { return l.version }

// Held reports whether the lock is held. A deleted row is noticed after about a second.
func (l *Lock) Held() bool { return l.ctx.Err() == nil && l.lease.Valid() }

// Context ends when the lock is lost or released. [context.Cause] says why.
func (l *Lock) Context() context.Context { return l.ctx }

// Unlock releases the lock. A context that has ended does not stop that: the call then waits for up to half a second. If it
// fails, the client tries on in the background, and the lock is free after its TTL at the latest. A lock that was lost is no
// error.
func (l *Lock) Unlock(ctx context.Context) error {
	_, err := l.unlock(ctx)
	return err
}

// Release is [Lock.Unlock], and also reports whether the lock was held until its release. If it was not, another program
// may have had it meanwhile.
func (l *Lock) Release(ctx context.Context) (wasHeld bool, err error) {
	wasHeld = l.Held()
	loss, err := l.unlock(ctx)
	return wasHeld && loss == nil && err == nil, err
}

// unlock also says why the lock was lost before, if it was.
func (l *Lock) unlock(ctx context.Context) (loss, err error) {
	c, end := l.keyspace.begin(ctx, "unlock").asRelease()
	defer end()

	wasUnlocked := l.isUnlocked.Swap(true)
	if loss = context.Cause(l.ctx); loss == nil && !l.lease.Valid() {
		loss = &Error{Kind: ErrLeaseEnded, Message: "the lock was lost: its lease was not renewed in time"}
	}
	// The holder must stop before another one can begin.
	l.lease.end(closed("lock"))
	deletion := Delete(l.key, IfVersion(l.version))
	written, failure := l.keyspace.write(c, &deletion)
	if loss == nil && failure == nil && !written.Applied {
		loss = rowLost()
	}
	if wasUnlocked || l.keyspace.client.ctx.Err() != nil {
		loss = nil
	}
	if failure != nil {
		l.lease.discard()
	} else {
		// If this fails, the lease ends after its TTL. It has no row.
		_ = l.lease.revoke(c)
	}
	return loss, c.end(failure)
}

// WithLock runs a function while it holds a lock. The context of the function also ends when the lock is lost. If it was
// lost before the function has ended, the error matches [ErrLeaseEnded] or [ErrRequirementFailed].
func (k Keyspace) WithLock(ctx context.Context, key string, ttl time.Duration, work func(context.Context, *Lock) error) (err error) {
	lock, err := k.Lock(ctx, key, ttl)
	if err != nil {
		return err
	}
	defer func() {
		loss, failure := lock.unlock(context.WithoutCancel(ctx))
		if err != nil && loss != nil && !errors.Is(err, loss) {
			err = errors.Join(err, loss)
		}
		err = cmp.Or(err, loss, failure)
	}()
	held, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(lock.ctx, func() { cancel(context.Cause(lock.ctx)) })()
	return work(held, lock)
}
