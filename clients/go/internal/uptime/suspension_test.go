package uptime_test

import (
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
	"github.com/meridian-kv/meridian/clients/go/internal/uptime"
	"github.com/meridian-kv/meridian/clients/go/meridiantest"
)

// Go reads its clocks without the C library, so the conformance suite cannot imitate a suspension.
func TestASuspensionCountsForLocksAndMirrors(t *testing.T) {
	if runtime.GOOS == "windows" {
		t.Skip("there is no server for Windows")
	}

	var slept atomic.Int64
	awake := uptime.Now
	uptime.Now = func() time.Duration { return awake() + time.Duration(slept.Load()) }

	cluster := meridiantest.Start(t, "--nodes=1")
	rows := cluster.Client.Keyspace("default")
	mirror, err := rows.Mirror(t.Context(), meridian.Prefix("config/"))
	if err != nil {
		t.Fatal(err)
	}
	lock, err := rows.Lock(t.Context(), "lock", time.Hour)
	if err != nil {
		t.Fatal(err)
	}

	cluster.Kill(0)
	if !lock.Held() {
		t.Fatal("the lock is lost before the suspension")
	}
	slept.Add(int64(time.Hour))
	if lock.Held() {
		t.Error("the lock is held after its TTL")
	}
	select {
	case <-lock.Context().Done():
	case <-time.After(time.Minute):
		t.Error("the holder is not told")
	}

	// No confirmation is on its way any more.
	slept.Add(int64(time.Hour))
	if mirror.Age() < time.Hour {
		t.Error("the age of the mirror is", mirror.Age())
	}
}
