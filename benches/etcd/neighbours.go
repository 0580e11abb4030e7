// Measures how much a tenant with a steady load is slowed by a neighbour that misbehaves.
//
//	go -C benches/etcd run . -mode neighbours -rounds 5
//
// All nodes and clients share the cores and the disk of one machine, so even a neighbour in another cluster slows the tenant.
// Each round therefore has three phases, in rotating order: the tenant is alone, the neighbour is in the same cluster, and the
// neighbour is in another cluster.

package main

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

// neighbour describes the puts of the other tenant. It goes on when they are refused.
type neighbour struct {
	title string
	// A command of `meridian` that sets a quota.
	quota                     string
	clients, keys, valueBytes int
	// The time between the puts of a client. With 0, it sends as fast as it can.
	period time.Duration
	// Runs before each phase.
	prepare func(*etcd.Client)
	// Counts the puts of all phases in the tenant's cluster.
	accepted, refused atomic.Int64
}

// sample is the tenant's requests per second, and the p50 and p99 of its puts and gets in milliseconds.
type sample [5]float64

var sampleNames = [...]string{"requests per second", "put p50, ms", "put p99, ms", "get p50, ms", "get p99, ms"}

func steadyLoad(client *etcd.Client) sample {
	const senders = 4
	running, stop := context.WithTimeout(ctx, *length)
	defer stop()
	var waits [2][]float64
	var lock sync.Mutex
	var all sync.WaitGroup
	for sender := range senders {
		for kind, request := range []etcd.Op{etcd.OpPut(key(sender), value), etcd.OpGet(key(sender))} {
			all.Go(func() {
				every(running, senders*time.Second/time.Duration(cmp.Or(*pace, 200)), func() {
					sent := time.Now()
					must(client.Do(ctx, request))
					lock.Lock()
					defer lock.Unlock()
					waits[kind] = append(waits[kind], 1000*time.Since(sent).Seconds())
				})
			})
		}
	}
	all.Wait()
	return sample{
		float64(len(waits[0])+len(waits[1])) / length.Seconds(),
		percentile(waits[0], 0.5), percentile(waits[0], 0.99), percentile(waits[1], 0.5), percentile(waits[1], 0.99),
	}
}

// disturb starts the neighbour's clients, and returns a function that stops them.
func (neighbour *neighbour) disturb(client *etcd.Client, isCounted bool) func() {
	running, stop := context.WithCancel(ctx)
	value := strings.Repeat("n", neighbour.valueBytes)
	put := func() {
		_, err := client.Put(running, key(rand.N(neighbour.keys)), value)
		switch {
		case !isCounted || running.Err() != nil:
		case err == nil:
			neighbour.accepted.Add(1)
		default:
			neighbour.refused.Add(1)
		}
	}
	var all sync.WaitGroup
	for range neighbour.clients {
		all.Go(func() {
			if neighbour.period > 0 {
				every(running, neighbour.period, put)
			}
			for running.Err() == nil {
				put()
			}
		})
	}
	return func() { stop(); all.Wait() }
}

// The phases of a round.
const (
	sameCluster = iota
	otherCluster
	alone
	phases
)

func (neighbour *neighbour) measure(dir string) {
	var steady *etcd.Client
	var noisy [alone]*etcd.Client
	for phase := range noisy {
		cluster := startCluster(fmt.Sprint(dir, "/", phase), 3, "--set history.bytes_max=64MiB")
		defer cluster.Stop()
		noisy[phase] = cluster.AddTenant("noisy").Connect(cluster.EtcdAddresses()...)
		defer noisy[phase].Close()
		if neighbour.quota != "" {
			cluster.Run(neighbour.quota)
		}
		if phase == sameCluster {
			steady = cluster.AddTenant("steady").Connect(cluster.EtcdAddresses()...)
			defer steady.Close()
		}
	}
	first := fill(steady, "", tenantKeys, value)
	samples := make([][phases]sample, *rounds)
	for round := range samples {
		for turn := range phases {
			phase, stop := (round+turn)%phases, func() {}
			if phase != alone && neighbour.prepare != nil {
				neighbour.prepare(noisy[phase])
			}
			// The nodes finish the work of the last phase.
			time.Sleep(time.Second)
			if phase != alone {
				stop = neighbour.disturb(noisy[phase], phase == sameCluster)
			}
			samples[round][phase] = steadyLoad(steady)
			stop()
		}
	}
	neighbour.report(samples)
	// The neighbour must not have displaced the tenant's history.
	must(steady.Get(ctx, key(0), etcd.WithRev(first)))
}

// report prints the median of each phase, and the ratios within a round.
func (neighbour *neighbour) report(samples [][phases]sample) {
	seconds := float64(len(samples)) * length.Seconds()
	fmt.Printf("the neighbour %s: %.0f puts of %d bytes accepted and %.0f refused per second\n", neighbour.title,
		float64(neighbour.accepted.Load())/seconds, neighbour.valueBytes, float64(neighbour.refused.Load())/seconds)
	for index, name := range sampleNames {
		var figures, ratios [phases][]float64
		for _, round := range samples {
			for phase, sample := range round {
				figures[phase] = append(figures[phase], sample[index])
				ratios[phase] = append(ratios[phase], sample[index]/round[alone][index])
			}
		}
		fmt.Printf("  %-19s alone %6.2f", name, percentile(figures[alone], 0.5))
		for phase, place := range []string{sameCluster: "same cluster", otherCluster: "other cluster"} {
			fmt.Printf("; %s %6.2f, %.2f times (%.2f to %.2f)", place, percentile(figures[phase], 0.5),
				percentile(ratios[phase], 0.5), percentile(ratios[phase], 0), percentile(ratios[phase], 1))
		}
		fmt.Println()
	}
}

func emptyStore(client *etcd.Client) {
	if reply := must(client.Delete(ctx, "", etcd.WithPrefix())); reply.Deleted > 0 {
		must(client.Compact(ctx, reply.Header.Revision))
	}
}

// overflowHistory replaces keys until the store has made 80 MB of history, which is more than a node keeps.
func overflowHistory(client *etcd.Client) {
	for must(client.Get(ctx, key(0))).Header.Revision <= 200 {
		fill(client, "", 100, strings.Repeat("n", 4000))
	}
}

func neighbours(dir string) {
	const period = 20 * time.Millisecond
	for index, neighbour := range []*neighbour{
		{title: "behaves like the tenant", clients: 4, keys: tenantKeys, valueBytes: len(value), period: period},
		{title: "fills its quota of 16 MiB", quota: "keyspace quota _etcd.noisy --bytes 16MiB", prepare: emptyStore,
			clients: 4, keys: keys, valueBytes: 64_000, period: period},
		{title: "floods requests", clients: *clients, keys: tenantKeys, valueBytes: len(value)},
		{title: "floods requests, with a quota of 200 per second", quota: "user quota noisy --requests-per-s 200",
			clients: *clients, keys: tenantKeys, valueBytes: len(value)},
		{title: "never compacts", prepare: overflowHistory, clients: 4, keys: 100, valueBytes: 4000, period: period},
	} {
		if strings.Contains(neighbour.title, *only) {
			neighbour.measure(fmt.Sprint(dir, "/", index))
		}
	}
}
