// Times the call of `etcdctl snapshot save` for 50 and 500 MB, and samples the memory of the three nodes meanwhile.
// `etcd` must be on the path.
//
//	go -C benches/etcd run . -mode snapshot

package main

import (
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"
)

var snapshotValue = flag.Int("snapshot-value", 2000, "bytes of each value in the snapshots")

func snapshots(dir string) {
	saveAtSizes("Meridian", startMeridian(dir), dir)
	saveAtSizes("etcd", startEtcd(dir), dir)
}

func saveAtSizes(name string, store *store, dir string) {
	defer store.nodes.Stop()
	filled := 0
	for _, megabytes := range []int{50, 500} {
		prefix := fmt.Sprintf("/registry/pods/namespace-%d/", megabytes)
		fill(store.Client, prefix, (megabytes-filled)*1_000_000 / *snapshotValue, strings.Repeat("v", *snapshotValue))
		filled = megabytes
		// The nodes write their own snapshots first.
		time.Sleep(10 * time.Second)

		var times []time.Duration
		for range *rounds {
			times = append(times, save(store, dir))
		}
		fmt.Printf("%s: %d MB in %.2f s, with %.0f MiB more\n", name, megabytes, percentile(times, 0.5).Seconds(), extraMemory(store, dir))
	}
}

// save does what etcdctl does.
func save(store *store, dir string) time.Duration {
	file := must(os.Create(filepath.Join(dir, "snapshot.db")))
	began := time.Now()
	snapshot := must(store.SnapshotWithVersion(ctx)).Snapshot
	must(io.Copy(file, snapshot))
	must(0, file.Sync())
	must(0, file.Close())
	must(0, snapshot.Close())
	return time.Since(began)
}

// extraMemory has a run of its own, because sampling takes CPU time. It first lets the nodes return freed memory.
func extraMemory(store *store, dir string) (extra float64) {
	time.Sleep(5 * time.Second)
	before := memoryOf(store.nodes)
	done := make(chan time.Duration)
	go func() { done <- save(store, dir) }()
	for {
		select {
		case <-done:
			return extra
		case <-time.After(10 * time.Millisecond):
			extra = max(extra, memoryOf(store.nodes)-before)
		}
	}
}
