// Starts the two stores on loopback.

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"runtime"
	"strconv"
	"strings"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"meridian/benches/loopback"
)

// store is the nodes of either store, and a client that sends its requests to them in turns.
type store struct {
	*etcd.Client
	nodes *loopback.Cluster
}

// startCluster starts nodes of Meridian. It has no client, because its tenants bring their own.
func startCluster(dir string, count int, flags string) *loopback.Cluster {
	if *setting != "" {
		flags += " --set " + *setting
	}
	// The nodes share the cores, as with deploy/cluster.sh.
	threads := fmt.Sprintf("TOKIO_WORKER_THREADS=%d", max(1, runtime.NumCPU()/3))
	nodes := &loopback.Cluster{Dir: dir + "/meridian", Program: *program, Flags: flags, Env: []string{threads}}
	nodes.StartMeridian(count)
	return nodes
}

func startMeridian(dir string) *store { return connect(startCluster(dir, 3, "")) }

func startEtcd(dir string) *store {
	nodes := &loopback.Cluster{Dir: dir + "/etcd"}
	nodes.StartEtcd(3)
	return connect(nodes)
}

func connect(nodes *loopback.Cluster) *store {
	client := loopback.Tenant{}.Connect(nodes.EtcdAddresses()...)
	must(client.Get(ctx, "ready"))
	return &store{client, nodes}
}

// cpu returns the CPU time that all nodes have used.
func cpu(nodes *loopback.Cluster) (all time.Duration) {
	const tick = 10 * time.Millisecond
	for _, node := range nodes.Nodes {
		stat := string(must(os.ReadFile(node.Proc("stat"))))
		// The name of the program ends with the last bracket. The times of user and kernel are the 12th and 13th field after it.
		for _, ticks := range strings.Fields(stat[strings.LastIndex(stat, ")")+1:])[11:13] {
			all += time.Duration(must(strconv.Atoi(ticks))) * tick
		}
	}
	return all
}

// memoryOf returns the MiB that all nodes use. A page that several processes share, such as one of the program, counts once.
func memoryOf(nodes *loopback.Cluster) (all float64) {
	for _, node := range nodes.Nodes {
		_, rest, _ := strings.Cut(string(must(os.ReadFile(node.Proc("smaps_rollup")))), "\nPss:")
		all += must(strconv.ParseFloat(strings.Fields(rest)[0], 64)) / 1024
	}
	return all
}

// every repeats a step until `running` ends, and skips turns while a step is late. It begins at a random point of the period.
func every(running context.Context, period time.Duration, step func()) {
	time.Sleep(rand.N(period))
	for turns := time.Tick(period); running.Err() == nil; <-turns {
		step()
	}
}
