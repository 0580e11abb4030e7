// Measures the peak memory of three nodes under clients that ask for too much, and whether a second tenant suffers.
//
//	go -C benches/peaks run . -mib 256
//	go -C benches/peaks run . -mib 256 -etcd
//
// Rows fill 55 % of each node's container. The container is imitated by plain files, so a node that exceeds it is measured and
// not killed. That needs Linux, `unshare` and `ss`. It prints one line for each load.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"regexp"
	"sync"
	"sync/atomic"
	"time"

	"meridian/benches/loopback"
)

const (
	rowBytes    = 4_000
	batchRows   = 100
	largeBytes  = 1_000_000
	callTimeout = 5 * time.Second
)

var (
	program     = flag.String("meridian", "../../target/release/meridian", "the program of Meridian")
	isEtcd      = flag.Bool("etcd", false, "measure the `etcd` on the path instead")
	limitMiB    = flag.Int("mib", 256, "memory of each container")
	length      = flag.Duration("length", 15*time.Second, "length of each load")
	connections = flag.Int("connections", 100, "clients that the 1,000 writers share")
	putBytes    = flag.Int("put", largeBytes, "bytes in each put of the writers")
	only        = flag.String("only", "", "run only the loads whose name matches this regular expression")
	scanned     = flag.String("scan", "", "be the process of the load \"stopped process\", and scan the node with this address")
)

// load runs until its context ends.
type load func(context.Context, *cluster)

// step is one line of the output.
type step struct {
	name string
	// Whether a follower returns beside the loads.
	hasFollower bool
	loads       []load
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return result
}

func insist(attempt func(context.Context) error) {
	for began := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		err := withTimeout(attempt)
		if err == nil {
			return
		}
		if time.Since(began) > loopback.Patience {
			log.Panic(err)
		}
	}
}

func withTimeout(call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	return call(ctx)
}

// crowd repeats a call in many goroutines, which share some clients. The nodes may refuse any of these calls.
func crowd(clients, callers int, call func(context.Context, client) error) load {
	return func(ctx context.Context, nodes *cluster) {
		var all sync.WaitGroup
		for range clients {
			shared := nodes.connect()
			defer shared.close()
			for range callers / clients {
				all.Go(func() {
					for ctx.Err() == nil {
						if call(ctx, shared) != nil {
							time.Sleep(time.Second)
						}
					}
				})
			}
		}
		all.Wait()
	}
}

func fill(nodes *cluster) {
	writer := nodes.connect()
	defer writer.close()

	keys := make([]string, batchRows)
	for first := 0; first < (*limitMiB<<20)*55/100/rowBytes; first += batchRows {
		for at := range keys {
			keys[at] = fmt.Sprintf("row%08d", first+at)
		}
		insist(func(ctx context.Context) error { return writer.put(ctx, make([]byte, rowBytes), keys...) })
	}
	insist(func(ctx context.Context) error { return writer.put(ctx, make([]byte, largeBytes), "large") })
}

// measure runs loads together, beside a second tenant at each port.
func measure(nodes *cluster, name string, loads ...load) {
	tenants := startTenants(nodes)
	ctx, cancel := context.WithTimeout(context.Background(), *length)
	defer cancel()

	var running atomic.Int32
	for _, one := range loads {
		running.Add(1)
		go func() {
			one(ctx, nodes)
			running.Add(-1)
		}()
	}

	var peak usage
	var sampler sync.WaitGroup
	sampler.Go(func() {
		for running.Load() > 0 {
			queued := nodes.queuedKiB()
			for range 20 {
				peak = peak.orLarger(nodes.largestMiB(queued))
				time.Sleep(10 * time.Millisecond)
			}
		}
	})

	sampler.Wait()
	fmt.Printf("%-20s peak %5d MiB of %d, %3d in sockets; %s\n", name, peak.all, *limitMiB, peak.sockets, tenants.stop())
}

func main() {
	flag.Parse()
	if *scanned != "" {
		scanUntilKilled(*scanned)
	}

	wanted := must(regexp.Compile(*only))
	dir := loopback.TempDir("peaks-")
	defer os.RemoveAll(dir)
	nodes := startCluster(dir)
	defer nodes.Stop()
	fill(nodes)

	large := make([]byte, *putBytes)
	scans := crowd(160, 160, func(ctx context.Context, c client) error { return c.scan(ctx, 2*time.Millisecond) })
	writers := crowd(*connections, 1_000, func(ctx context.Context, c client) error { return c.put(ctx, large, "large") })
	unread := crowd(10, 10, func(ctx context.Context, c client) error { return c.askWithoutReading(ctx, "large", 400) })
	steps := []step{
		{"at rest", false, []load{func(context.Context, *cluster) { time.Sleep(*length) }}},
		{"slow scans", false, []load{scans}},
		{"unread answers", false, []load{unread}},
		{"large writers", false, []load{writers}},
	}
	if !*isEtcd {
		steps = append(steps, stepsOfNeighbours...)
	}
	var all []load
	for _, one := range steps[1:] {
		all = append(all, one.loads...)
	}

	for _, one := range append(steps, step{"returning follower", true, nil}, step{"all at once", true, all}) {
		if !wanted.MatchString(one.name) {
			continue
		}
		if one.hasFollower {
			// The others then purge the logs that it would need.
			nodes.Nodes[follower].Kill()
			for range 3 {
				fill(nodes)
			}
			one.loads = append(one.loads, func(context.Context, *cluster) {
				nodes.Restart(nodes.Nodes[follower])
				nodes.AwaitReadiness(nodes.Nodes[follower])
			})
		}

		// Lets the nodes return the memory of the step before.
		time.Sleep(5 * time.Second)
		measure(nodes, one.name, one.loads...)
	}
}
