package meridian

import (
	"bytes"
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/meridian-kv/meridian/clients/go/internal/uptime"
)

// After an error, mirrors read their rows again within this time, so that not all programs do so at once.
const reloadWithin = 2 * time.Second

// A wait for a version reads the keys of the range after this time, which grows with the copy. It doubles after each comparison.
const compareAfter, compareAfterPerRow = 100 * time.Millisecond, time.Microsecond

// Mirror is a copy of some rows in memory that stays up to date. It always has the rows of one moment, with each
// transaction whole or not at all. While the cluster does not answer, it keeps its rows. Do not change their values.
type Mirror struct {
	keyspace Keyspace
	keys     Range
	ctx      context.Context
	cancel   context.CancelFunc

	mu      sync.RWMutex
	rows    map[string]Row
	version uint64
	err     error
	// The changes up to this version cancel each other, and a wait has returned for that reason. So none may be shown.
	skipsUntil uint64
	// When the copy was last known to be up to date, by [uptime.Now].
	confirmed time.Duration
	// Closed and replaced at each change.
	changed chan struct{}
}

// Mirror reads the rows of a range, and follows them until Close. The context limits only this call.
func (k Keyspace) Mirror(ctx context.Context, keys Range) (*Mirror, error) {
	c := k.begin(ctx, "mirror")
	m := &Mirror{keyspace: k, keys: keys, changed: make(chan struct{})}
	m.ctx, m.cancel = context.WithCancel(k.client.ctx)
	stop := context.AfterFunc(ctx, m.cancel)
	c.ctx = m.ctx
	watch, err := m.load(c)
	if !stop() {
		err = errorOfContext(ctx)
	}
	if err != nil {
		m.cancel()
		return nil, c.end(err)
	}
	go m.follow(watch)
	return m, c.end(nil)
}

// load begins a watch, and reads the rows as they were at that moment.
func (m *Mirror) load(c call) (*Watch, *Error) {
	watch, err := m.keyspace.watch(c, m.keys, Ordered())
	if err != nil {
		return nil, err
	}
	rows := map[string]Row{}
	err = m.keyspace.scan(c.afresh(), m.keys, []ReadOption{At(watch.resolved)}, func(row Row) bool {
		// The row may outlast its neighbours.
		row.Value = bytes.Clone(row.Value)
		rows[row.Key] = row
		return true
	})
	if err != nil {
		watch.Close()
		return nil, err
	}
	m.change(func() {
		m.rows = rows
		m.version = watch.resolved
		m.skipsUntil = 0
		m.err = nil
	})
	return watch, nil
}

func (m *Mirror) change(apply func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	apply()
	m.confirmed = uptime.Now()
	close(m.changed)
	m.changed = make(chan struct{})
}

func (m *Mirror) follow(watch *Watch) {
	for {
		err := m.apply(watch)
		if m.ctx.Err() == nil {
			m.keyspace.client.settings.log().Warn("meridian: a mirror is not up to date", "keyspace", m.keyspace.name, "kind", string(err.Kind))
		}
		for err != nil {
			m.mu.Lock()
			m.err = err
			m.mu.Unlock()
			if !sleep(m.ctx, rand.N(reloadWithin)) {
				return
			}
			watch, err = m.load(m.keyspace.client.newCall(m.ctx))
		}
	}
}

// apply applies the changes of a watch until it fails.
func (m *Mirror) apply(watch *Watch) *Error {
	defer watch.Close()
	for {
		events, err := watch.advance()
		if err != nil {
			return err
		}
		if len(events) == 0 {
			m.mu.Lock()
			m.confirmed = uptime.Now()
			m.mu.Unlock()
			continue
		}
		m.change(func() {
			for _, event := range events {
				if event.Version <= m.skipsUntil {
					continue
				}
				if m.rows[event.Key] = event.Row; event.Removed {
					delete(m.rows, event.Key)
				}
			}
			m.version = max(watch.resolved, m.skipsUntil)
		})
	}
}

// Get returns a row of the copy. It sends no request.
func (m *Mirror) Get(key string) (row Row, found bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	row, found = m.rows[key]
	return row, found
}

// Rows returns all rows of one moment, in the order of their keys.
func (m *Mirror) Rows() []Row {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return sortedRows(m.rows)
}

// Version returns a version at which the rows were as in the copy.
func (m *Mirror) Version() uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.version
}

// Age returns the time since the cluster has last confirmed the copy. It does so with each change, and about every
// 10 seconds while all partitions of the range serve.
func (m *Mirror) Age() time.Duration {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return uptime.Now() - m.confirmed
}

// Err says why the copy is not up to date: the cluster has refused, or has not answered for half a minute. The mirror
// keeps trying, and this is nil again when it has succeeded.
func (m *Mirror) Err() error {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.err
}

// Changed returns a channel that is closed at the next change.
func (m *Mirror) Changed() <-chan struct{} {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.changed
}

// WaitFor waits until the copy has the write with this version. If that has changed no row of the copy, the wait ends
// after a scan of the keys has shown so.
func (m *Mirror) WaitFor(ctx context.Context, version uint64) error {
	ctx, cancel := context.WithDeadline(ctx, m.keyspace.client.newCall(ctx).deadline)
	defer cancel()
	same := make(chan struct{})
	if m.Version() < version {
		go m.closeIfSameAt(ctx, version, same)
	}

	for changed := m.Changed(); m.Version() < version; changed = m.Changed() {
		select {
		case <-changed:
		case <-same:
			return nil
		case <-m.ctx.Done():
			return closed("mirror")
		case <-ctx.Done():
			return errorOfContext(ctx)
		}
	}
	return nil
}

func (m *Mirror) versionAndSize() (uint64, int) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.version, len(m.rows)
}

func (m *Mirror) closeIfSameAt(ctx context.Context, version uint64, same chan<- struct{}) {
	_, size := m.versionAndSize()
	for pause := compareAfter + time.Duration(size)*compareAfterPerRow; sleep(ctx, pause); pause *= 2 {
		if m.skipTo(ctx, version) {
			close(same)
			return
		}
	}
}

// skipTo succeeds if the range had the rows of the copy at a later version: none is newer, and none is missing.
func (m *Mirror) skipTo(ctx context.Context, version uint64) bool {
	copiedAt, missing := m.versionAndSize()
	isNewer := false
	err := m.keyspace.scan(m.keyspace.client.newCall(ctx), m.keys.KeysOnly(), []ReadOption{At(version)}, func(row Row) bool {
		missing--
		isNewer = row.Version > copiedAt
		return !isNewer
	})

	m.mu.Lock()
	defer m.mu.Unlock()
	// After an error, the rows are being read again, possibly at an earlier version.
	if err != nil || isNewer || missing != 0 || m.version != copiedAt || m.err != nil {
		return false
	}
	m.skipsUntil = max(m.skipsUntil, version)
	return true
}

// Close stops following the rows.
func (m *Mirror) Close() { m.cancel() }
