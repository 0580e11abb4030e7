package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
	"github.com/meridian-kv/meridian/clients/go/meridiantest"
	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

const patience = time.Minute

func succeeds(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func put(t *testing.T, rows meridian.Keyspace, key, value string) {
	t.Helper()
	_, err := rows.Put(t.Context(), key, []byte(value))
	succeeds(t, err)
}

func get(t *testing.T, rows meridian.Keyspace, key string, options ...meridian.ReadOption) []byte {
	t.Helper()
	row, _, err := rows.Get(t.Context(), key, options...)
	succeeds(t, err)
	return row.Value
}

// newClient returns a client of its own, with its keyspace "rows".
func newClient(t *testing.T, cluster *meridiantest.Cluster, options ...meridian.Option) (*meridian.Client, meridian.Keyspace) {
	t.Helper()
	client, err := meridian.Connect(t.Context(), cluster.Addresses, append(options, meridian.Timeout(patience))...)
	succeeds(t, err)
	t.Cleanup(client.Close)
	return client, client.Keyspace("rows")
}

// notes is text that several goroutines write.
type notes struct {
	mu   sync.Mutex
	text strings.Builder
}

func (n *notes) Write(text []byte) (int, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.text.Write(text)
}

func (n *notes) String() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.text.String()
}

func (n *notes) logger() meridian.Option {
	return meridian.Logger(slog.New(slog.NewTextHandler(n, &slog.HandlerOptions{Level: slog.LevelDebug})))
}

func testNilSession(t *testing.T, cluster *meridiantest.Cluster) {
	rows := cluster.Client.Keyspace("rows")
	var none *meridian.Session
	_, err := rows.Put(t.Context(), "nil", []byte("1"), none)
	succeeds(t, err)
	var level pb.Consistency
	value := get(t, rows, "nil", none, meridian.OnRead(func(info *pb.ReadInfo) { level = info.Consistency }))
	if string(value) != "1" || level != pb.Consistency_CONSISTENCY_LINEARIZABLE || none.Token() != "" {
		t.Error(value, level)
	}
	_, err = rows.DeleteRange(t.Context(), meridian.Only("nil"), none)
	succeeds(t, err)
}

func testLostLock(t *testing.T, cluster *meridiantest.Cluster) {
	rows := cluster.Client.Keyspace("rows")
	err := rows.WithLock(t.Context(), "lost", time.Hour, func(context.Context, *meridian.Lock) error {
		put(t, rows, "lost", "another holder")
		return nil
	})
	if !errors.Is(err, meridian.ErrRequirementFailed) || string(get(t, rows, "lost")) != "another holder" {
		t.Error(err)
	}
	// A function that unlocks has lost nothing.
	succeeds(t, rows.WithLock(t.Context(), "early", time.Hour, func(_ context.Context, lock *meridian.Lock) error {
		return lock.Unlock(t.Context())
	}))
}

// A busy machine can use up the time of a try. A client that needs 125 ms for another run fails each try.
func testShortDeadline(t *testing.T, cluster *meridiantest.Cluster) {
	rows := cluster.Client.Keyspace("rows")
	runs := 0
	for end := time.Now().Add(patience); runs < 2; {
		if time.Now().After(end) {
			t.Fatal("no transaction has run twice")
		}
		runs = 0
		ctx, cancel := context.WithTimeout(t.Context(), 120*time.Millisecond)
		_ = cluster.Client.Transact(ctx, func(txn *meridian.Txn) error {
			runs++
			if _, _, err := txn.Get(rows, "short"); err != nil || runs > 1 {
				return err
			}
			txn.Put(rows, "short", nil)
			_, err := rows.Put(ctx, "short", nil)
			return err
		})
		cancel()
	}
}

func testSharedBytes(t *testing.T, cluster *meridiantest.Cluster) {
	rows := cluster.Client.Keyspace("rows")
	put(t, rows, "shared/read", "AAA")
	succeeds(t, cluster.Client.Transact(t.Context(), func(txn *meridian.Txn) error {
		value := []byte("AAA")
		txn.Put(rows, "shared/written", value)
		value[0] = 'B'
		for range 2 {
			found, err := txn.Scan(rows, meridian.Prefix("shared/"))
			if err != nil {
				return err
			}
			many, err := txn.GetMany(rows, "shared/read", "shared/read", "shared/written")
			if err != nil {
				return err
			}
			for _, row := range append(found, *many[0], *many[1], *many[2]) {
				if string(row.Value) != "AAA" {
					t.Errorf("%s is %s", row.Key, row.Value)
				}
				row.Value[0] = 'B'
			}
		}
		return nil
	}))
	if value := get(t, rows, "shared/written"); string(value) != "AAA" {
		t.Error(string(value))
	}
}

func testReusedMessages(t *testing.T, cluster *meridiantest.Cluster) {
	rows := cluster.Client.Keyspace("rows")
	put(t, rows, "reused/a", "A")
	put(t, rows, "reused/b", "B")
	var kept *pb.ReadInfo
	get(t, rows, "reused/a", meridian.OnRead(func(info *pb.ReadInfo) { kept = info }))
	token := bytes.Clone(kept.SessionToken)
	first := get(t, rows, "reused/a")
	for range 3 {
		put(t, rows, "reused/b", "B")
		if string(get(t, rows, "reused/b")) != "B" || get(t, rows, "reused/none") != nil {
			t.Error("a get has returned another row")
		}
	}
	if string(first) != "A" || len(token) == 0 || !bytes.Equal(kept.SessionToken, token) {
		t.Error(string(first), kept)
	}
}

func testScannedRows(t *testing.T, cluster *meridiantest.Cluster) {
	client, rows := newClient(t, cluster)
	lease, err := client.Lease(t.Context(), time.Hour)
	succeeds(t, err)
	_, err = rows.Batch(t.Context(),
		meridian.Put("whole/a", []byte("A"), meridian.WithLease(lease)),
		meridian.Put("whole/b", bytes.Repeat([]byte("B"), 40_000), meridian.TTL(time.Hour)),
		meridian.Put("whole/c", []byte("C")))
	succeeds(t, err)
	var kept []meridian.Row
	for _, keys := range []meridian.Range{meridian.Prefix("whole/"), meridian.Prefix("whole/").Reverse().Limit(3)} {
		for row, err := range rows.Scan(t.Context(), keys) {
			succeeds(t, err)
			_ = append(row.Value, make([]byte, 100)...)
			kept = append(kept, row)
		}
	}
	if len(kept) != 6 {
		t.Fatal(len(kept))
	}
	for _, row := range kept {
		if stored, _, err := rows.Get(t.Context(), row.Key); !reflect.DeepEqual(row, stored) {
			t.Error(row.Key, err)
		}
	}
}

func testLateUse(t *testing.T, cluster *meridiantest.Cluster) {
	client, rows := newClient(t, cluster)
	var kept *meridian.Txn
	succeeds(t, client.Transact(t.Context(), func(txn *meridian.Txn) error { kept = txn; return nil }))
	_, _, getErr := kept.Get(rows, "late")
	_, scanErr := kept.Scan(rows, meridian.Prefix("late"))
	if !errors.Is(getErr, meridian.ErrCancelled) || !errors.Is(scanErr, meridian.ErrCancelled) {
		t.Error(getErr, scanErr)
	}

	panics := func(write func()) (has bool) {
		defer func() { has = recover() != nil }()
		write()
		return false
	}
	if !panics(func() { kept.Put(rows, "late", nil) }) || !panics(func() { kept.Delete(rows, "late") }) {
		t.Error("a late write was dropped")
	}
}

func testJSON(t *testing.T, cluster *meridiantest.Cluster) {
	rows := cluster.Client.Keyspace("rows")
	var order struct{ Count int }
	_, err := rows.PutJSON(t.Context(), "json/good", map[string]int{"Count": 3})
	succeeds(t, err)
	if _, found, err := rows.GetJSON(t.Context(), "json/good", &order); err != nil || !found || order.Count != 3 {
		t.Error(order, err)
	}
	if _, found, err := rows.GetJSON(t.Context(), "json/none", &order); err != nil || found {
		t.Error(found, err)
	}
	put(t, rows, "json/bad", "no JSON")
	_, _, err = rows.GetJSON(t.Context(), "json/bad", &order)
	if _, ok := errors.AsType[*json.SyntaxError](err); !ok || !errors.Is(err, meridian.ErrInvalidField) || !strings.Contains(err.Error(), "json/bad") {
		t.Error(err)
	}
	_, err = rows.PutJSON(t.Context(), "json/channel", make(chan int))
	if failure, ok := errors.AsType[*meridian.Error](err); !ok || failure.Outcome != meridian.NotApplied || !strings.Contains(err.Error(), "json/channel") {
		t.Error(err)
	}
}

func testLog(t *testing.T, cluster *meridiantest.Cluster) {
	var log notes
	hook := meridian.OnCall(func(context.Context, meridian.Call) (meridian.Trace, func(meridian.CallResult)) {
		return meridian.Trace{}, func(result meridian.CallResult) { fmt.Fprintln(&log, "hook:", result.Err) }
	})
	_, rows := newClient(t, cluster, log.logger(), hook)
	if _, err := rows.Count(t.Context(), meridian.Between("secret-z", "secret-a")); !strings.Contains(fmt.Sprint(err), "secret-z") {
		t.Error(err)
	}
	lock, err := rows.Lock(t.Context(), "secret-lock", time.Hour)
	succeeds(t, err)
	put(t, rows, "secret-lock", "secret-value")
	select {
	case <-lock.Context().Done():
	case <-time.After(patience):
	}
	for _, line := range []string{`level=DEBUG msg="meridian: connection" change=connected`, "hook: RANGE_INVERTED", `level=WARN msg="meridian: a lock is lost`} {
		if !strings.Contains(log.String(), line) {
			t.Error("missing:", line)
		}
	}
	if strings.Contains(log.String(), "secret") {
		t.Error(log.String())
	}
}

func testTokenFunc(t *testing.T, cluster *meridiantest.Cluster) {
	var calls, running atomic.Int32
	fetch := func(context.Context) (string, error) {
		defer running.Add(-1)
		if running.Add(1) > 1 {
			t.Error("two calls at the same time")
		}
		if calls.Add(1) == 1 {
			// The dials of the other nodes begin meanwhile.
			time.Sleep(600 * time.Millisecond)
		}
		if calls.Load() < 10 {
			return "", errors.New("the secret store is down")
		}
		return "no token", nil
	}
	_, err := meridian.Connect(t.Context(), cluster.Addresses, meridian.TokenFunc(fetch), meridian.Timeout(patience))
	if !errors.Is(err, meridian.ErrInvalidField) {
		t.Error(err)
	}
}

func testWrongText(t *testing.T, cluster *meridiantest.Cluster) {
	hook := meridian.OnCall(func(context.Context, meridian.Call) (meridian.Trace, func(meridian.CallResult)) {
		return meridian.Trace{Parent: "\xff\n"}, nil
	})
	client, rows := newClient(t, cluster, hook)
	put(t, rows, "text", "")
	_, err := client.Snapshot(t.Context(), rows)
	succeeds(t, err)
	_, _, err = client.Keyspace("\xff").Get(t.Context(), "text")
	if failure, ok := errors.AsType[*meridian.Error](err); !ok || failure.Retryable() {
		t.Error(err)
	}
}
