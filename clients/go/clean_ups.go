package meridian

import (
	"context"
	"sync"
	"time"
)

// The longest wait of Close. A release also goes on for this long after its context has ended.
const closeMax = 500 * time.Millisecond

// cleanUps has the work that frees something in the cluster, such as the release of a lock. Close waits for it.
type cleanUps struct {
	// The keys are channels that close when the work ends. Each value is a func() bool that says whether Close waits for it.
	running sync.Map
}

// begin lists work until `end` is called.
func (u *cleanUps) begin() (end func()) { return u.beginIf(func() bool { return true }) }

// beginAfterCancel lists a call that cleans up when its context ends. Close waits for it only if that has happened.
func (u *cleanUps) beginAfterCancel(ctx context.Context) (end func()) {
	return u.beginIf(func() bool { return ctx.Err() != nil })
}

func (u *cleanUps) beginIf(isDue func() bool) (end func()) {
	ended := make(chan struct{})
	u.running.Store(ended, isDue)
	return func() {
		u.running.Delete(ended)
		close(ended)
	}
}

// await returns when no work is left, or after closeMax. One piece of work can begin another.
func (u *cleanUps) await() {
	late := time.After(closeMax)
	for hasWaited := true; hasWaited; {
		hasWaited = false
		for ended, isDue := range u.running.Range {
			if !isDue.(func() bool)() {
				continue
			}
			select {
			case <-ended.(chan struct{}):
				hasWaited = true
			case <-late:
				return
			}
		}
	}
}

// cleanUp makes a call in the background. Its error is ignored, because all that it frees also expires.
func (c *Client) cleanUp(work func(call)) {
	end := c.cleanUps.begin()
	go func() {
		defer end()
		work(c.newCall(context.Background()))
	}()
}

// asRelease returns the same call for freeing something. Programs defer such calls, and their context has often ended by then.
// So the call gets closeMax beyond a cancellation, and at least that long in all. It lasts until `end` is called.
func (c call) asRelease() (release call, end func()) {
	endCleanUp := c.client.cleanUps.begin()
	lingering, cancel := context.WithCancel(context.WithoutCancel(c.ctx))
	stop := context.AfterFunc(c.ctx, func() { time.AfterFunc(closeMax, cancel) })

	c.ctx = lingering
	if time.Until(c.deadline) < closeMax {
		c = c.within(closeMax)
	}
	return c, func() {
		stop()
		cancel()
		endCleanUp()
	}
}
