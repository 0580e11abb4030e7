// The second tenant: it holds a lock, and puts and gets 20 KB.

package main

import (
	"context"
	"fmt"
	"log"
	"slices"
	"sync"
	"time"
)

const (
	tenantBytes = 20_000
	tenantPause = 100 * time.Millisecond
	lockTTL     = 5 * time.Second
)

// tenants is one client at each port of the store.
type tenants struct {
	end context.CancelFunc
	all sync.WaitGroup

	mutex               sync.Mutex
	times               []time.Duration
	failures, lostLocks int
}

func startTenants(nodes *cluster) *tenants {
	running, end := context.WithCancel(context.Background())
	t := &tenants{end: end}
	ofEtcd := nodes.connectAs(nodes.calm)
	if !*isEtcd {
		// The puts of earlier loads would fill the small container.
		_, _ = ofEtcd.Compact(running, must(ofEtcd.Get(running, "small")).Header.Revision)
		t.begin(running, nodes.connect())
	}
	t.begin(running, ofEtcd)
	return t
}

func (t *tenants) begin(running context.Context, tenant client) {
	isHeld := tenant.hold(running)
	value := make([]byte, tenantBytes)
	t.all.Go(func() {
		defer tenant.close()
		for ; running.Err() == nil; time.Sleep(tenantPause) {
			t.call(func(ctx context.Context) error { return tenant.put(ctx, value, "small") })
			t.call(func(ctx context.Context) error { return tenant.get(ctx, "small") })
		}

		t.mutex.Lock()
		defer t.mutex.Unlock()
		if !isHeld() {
			t.lostLocks++
		}
	})
}

func (t *tenants) call(call func(context.Context) error) {
	began := time.Now()
	err := withTimeout(call)

	t.mutex.Lock()
	defer t.mutex.Unlock()
	t.times = append(t.times, time.Since(began))
	if err != nil {
		if t.failures++; t.failures == 1 {
			log.Print(err)
		}
	}
}

// stop ends the calls, and describes how they went.
func (t *tenants) stop() string {
	t.end()
	t.all.Wait()
	slices.Sort(t.times)
	p99 := t.times[len(t.times)*99/100].Round(time.Millisecond)
	return fmt.Sprintf("second tenant: p99 %6v, %d of %d calls failed, %d locks lost", p99, t.failures, len(t.times), t.lostLocks)
}
