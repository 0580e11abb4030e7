// Measures what a neighbour sees of three storms in another store: a long deletion, many lists at once, and sorted ranges.
//
//	go -C benches/etcd run . -mode storms

package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"meridian/benches/loopback"
)

// stormSettings give each node two threads, and 128 MiB for answers.
const stormSettings = "--set threads=2 --set admission.bytes_max=128MiB"

type storm struct {
	title            string
	keys, valueBytes int
	// The number of clients that repeat the request. With 0, one client sends it once.
	clients int
	request etcd.Op
}

// statusMiB returns a figure of each node's /proc/PID/status.
func statusMiB(nodes *loopback.Cluster, name string) (all []float64) {
	for _, node := range nodes.Nodes {
		_, rest, _ := strings.Cut(string(must(os.ReadFile(node.Proc("status")))), "\n"+name+":")
		all = append(all, must(strconv.ParseFloat(strings.Fields(rest)[0], 64))/1024)
	}
	return all
}

// measureGrowth returns a function that says by how many MiB a node has grown at most since this call.
func measureGrowth(nodes *loopback.Cluster) func() float64 {
	for _, node := range nodes.Nodes {
		// Resets the peak.
		must(0, os.WriteFile(node.Proc("clear_refs"), []byte("5"), 0))
	}
	before := statusMiB(nodes, "VmRSS")
	return func() (most float64) {
		for index, peak := range statusMiB(nodes, "VmHWM") {
			most = max(most, peak-before[index])
		}
		return most
	}
}

// rage sends the storm's requests to one node, and returns how many were answered and refused.
func (storm storm) rage(client *etcd.Client) (int64, int64) {
	var answered, refused atomic.Int64
	var all sync.WaitGroup
	began := time.Now()
	for range max(1, storm.clients) {
		all.Go(func() {
			for goesOn := true; goesOn; goesOn = storm.clients > 0 && time.Since(began) < *length {
				if _, err := client.Do(ctx, storm.request); err == nil {
					answered.Add(1)
				} else {
					refused.Add(1)
				}
			}
		})
	}
	all.Wait()
	return answered.Load(), refused.Load()
}

// calmLoad puts and lists until `running` ends. Returns the milliseconds of the puts, and the calls that have failed.
func calmLoad(running context.Context, client *etcd.Client) (waits []float64, failed int) {
	every(running, 10*time.Millisecond, func() {
		sent := time.Now()
		_, err := client.Put(ctx, key(0), value)
		waits = append(waits, 1000*time.Since(sent).Seconds())
		if err == nil && len(waits)%10 == 0 {
			_, err = client.Get(ctx, "", etcd.WithPrefix())
		}
		if err != nil {
			failed++
		}
	})
	return waits, failed
}

func (storm storm) measure(dir string) {
	cluster := startCluster(dir, 3, stormSettings)
	defer cluster.Stop()
	noisy := cluster.AddTenant("noisy").Connect(cluster.Nodes[0].Etcd)
	defer noisy.Close()
	calm := cluster.AddTenant("calm").Connect(cluster.EtcdAddresses()...)
	defer calm.Close()
	fill(noisy, "", storm.keys, strings.Repeat("n", storm.valueBytes))
	fill(calm, "", 500, strings.Repeat("c", 4000))
	time.Sleep(2 * time.Second)
	running, stop := context.WithTimeout(ctx, *length)
	alone, _ := calmLoad(running, calm)
	stop()
	term := must(calm.Put(ctx, key(0), value)).Header.RaftTerm
	growth := measureGrowth(cluster)
	running, stop = context.WithCancel(ctx)
	var answered, refused int64
	var took time.Duration
	go func() {
		defer stop()
		began := time.Now()
		answered, refused = storm.rage(noisy)
		took = time.Since(began)
		// The followers apply an entry after the leader.
		time.Sleep(2 * time.Second)
	}()
	waits, failed := calmLoad(running, calm)
	elections := must(calm.Put(ctx, key(0), value)).Header.RaftTerm - term
	fmt.Printf("%s: %d answered and %d refused in %.1f s; a node grew by %.0f MiB\n", storm.title, answered, refused, took.Seconds(), growth())
	fmt.Printf("  the neighbour: %d elections, %d failed calls; its puts: p50 %.1f ms (alone %.1f), longest %.0f ms\n",
		elections, failed, percentile(waits, 0.5), percentile(alone, 0.5), percentile(waits, 1))
	if elections > 0 {
		// The term also rises when the balancer hands the leadership over.
		partition := strings.Fields(cluster.Run("partition list --keyspace _etcd.calm -o plain"))[0]
		fmt.Println(cluster.Run("partition why " + partition))
	}
}

func storms(dir string) {
	for index, storm := range []storm{
		{"one deletion of a million keys", 1_000_000, 10, 0, etcd.OpDelete("", etcd.WithPrefix())},
		{"24 clients list 30 MB", 3800, 8000, 24, etcd.OpGet("", etcd.WithPrefix())},
		{"16 clients ask for the newest of 200,000 keys", 200_000, 10, 16, etcd.OpGet("k", etcd.WithLastRev()...)},
	} {
		if strings.Contains(storm.title, *only) {
			storm.measure(fmt.Sprint(dir, "/", index))
		}
	}
}
