package main

import (
	"context"
	"errors"
	"testing"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
	"github.com/meridian-kv/meridian/clients/go/meridiantest"
)

func TestWhatOnlyGoHas(t *testing.T) {
	cluster := meridiantest.Start(t)
	rows, ctx := cluster.CreateKeyspace("rows"), t.Context()

	t.Run("errors.Is finds kinds and the errors of contexts", func(t *testing.T) {
		if _, _, err := cluster.Client.Keyspace("missing").Get(ctx, "a"); !errors.Is(err, meridian.ErrKeyspaceUnknown) {
			t.Error(err)
		}
		over, cancel := context.WithCancel(ctx)
		cancel()
		if _, err := rows.Put(over, "a", nil); !errors.Is(err, context.Canceled) || errors.Is(err, meridian.ErrOutcomeUnknown) {
			t.Error(err)
		}
	})
	t.Run("a range that was never set deletes nothing", func(t *testing.T) {
		if _, err := rows.DeleteRange(ctx, meridian.Range{}); !errors.Is(err, meridian.ErrInvalidField) {
			t.Error(err)
		}
	})
	t.Run("an offset or a delimiter is refused where it would be ignored", func(t *testing.T) {
		for _, keys := range []meridian.Range{meridian.All().Offset(1), meridian.All().Delimiter("/"), meridian.Range{}.After("a")} {
			_, ofDelete := rows.DeleteRange(ctx, keys)
			_, ofCount := rows.Count(ctx, keys)
			_, ofMirror := rows.Mirror(ctx, keys)
			_, ofNegative := rows.Page(ctx, keys.Offset(-1), 1, "")
			ofTransaction := cluster.Client.Transact(ctx, func(t *meridian.Txn) error {
				_, err := t.Scan(rows, keys)
				return err
			})
			for index, err := range []error{ofDelete, ofCount, ofMirror, ofNegative, ofTransaction} {
				if !errors.Is(err, meridian.ErrInvalidField) {
					t.Error(index, err)
				}
			}
		}
	})
	t.Run("the test cluster lists folders, and a bound leaves the original range alone", func(t *testing.T) {
		_, _ = rows.Batch(ctx, meridian.Put("tree/a/1", nil), meridian.Put("tree/a/2", nil))
		tree := meridian.Prefix("tree/")
		_ = tree.After("tree/z")
		page, err := rows.Page(ctx, tree.Delimiter("/").KeysOnly(), 5, "")
		if len(page.Rows) != 1 || page.Rows[0].Key != "tree/a/" {
			t.Error(page, err)
		}
	})
	t.Run("an error of the function ends a transaction without its writes", func(t *testing.T) {
		mine := errors.New("mine")
		err := cluster.Client.Transact(ctx, func(t *meridian.Txn) error { t.Put(rows, "never", nil); return mine })
		if count, _ := rows.Count(ctx, meridian.Only("never")); err != mine || count != 0 {
			t.Error(err, count)
		}
	})
	t.Run("the context of WithLock ends when the lock is lost", func(t *testing.T) {
		err := rows.WithLock(ctx, "lock", time.Minute, func(held context.Context, _ *meridian.Lock) error {
			if _, err := rows.Delete(ctx, "lock"); err != nil {
				return err
			}
			<-held.Done()
			return context.Cause(held)
		})
		if !errors.Is(err, meridian.ErrRequirementFailed) {
			t.Error(err)
		}
	})
	t.Run("events have the previous row", func(t *testing.T) {
		watch, err := rows.Watch(ctx, meridian.Only("n"), meridian.WithPrevious())
		if err != nil {
			t.Fatal(err)
		}
		defer watch.Close()
		_, _ = rows.Increment(ctx, "n", 5)
		_, _ = rows.Delete(ctx, "n")
		for event, err := range watch.Events() {
			if err != nil || event.Removed && string(event.Previous.Value) != "5" {
				t.Fatal(event, err)
			} else if event.Removed {
				break
			}
		}
	})
	t.Run("calls beyond PendingBytesMax are refused", func(t *testing.T) {
		small, err := meridian.Connect(ctx, cluster.Addresses, meridian.PendingBytesMax(4096))
		if err != nil {
			t.Fatal(err)
		}
		defer small.Close()
		if _, err := small.Keyspace("rows").Put(ctx, "large", make([]byte, 4096)); !errors.Is(err, meridian.ErrOverloaded) {
			t.Error(err)
		}
	})
	for name, test := range map[string]func(*testing.T, *meridiantest.Cluster){
		"a nil session is no option":                   testNilSession,
		"WithLock reports a lock that was lost":        testLostLock,
		"a transaction with little time runs again":    testShortDeadline,
		"rows of a transaction share no bytes":         testSharedBytes,
		"reused messages share no bytes with results":  testReusedMessages,
		"scanned rows are whole, and share no bytes":   testScannedRows,
		"a transaction cannot be used after its end":   testLateUse,
		"errors of JSON name the key":                  testJSON,
		"logs and hooks have no keys and values":       testLog,
		"a token function that fails is called again":  testTokenFunc,
		"text that gRPC refuses does not end the link": testWrongText,
		"calls and locks end":                          testEndings,
	} {
		t.Run(name, func(t *testing.T) { test(t, cluster) })
	}
}
