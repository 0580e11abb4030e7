// Compares the memory and the CPU time of many stores on three nodes with those of as many etcd clusters of three members.
// Both have their default settings. They get their load in turns: on busy cores, sixty processes would starve three.
//
//	go -C benches/etcd run . -mode footprint -round 20s

package main

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"meridian/benches/loopback"
)

const tenantKeys = 1000

// fleet is all processes and tenants of Meridian, or those of etcd.
type fleet struct {
	name      string
	processes *loopback.Cluster
	tenants   []*etcd.Client
	// Shows that both fleets did the same work.
	events atomic.Int64
}

// add gives a tenant its keys, a lease that it renews, and a watch on all keys.
func (fleet *fleet) add(client *etcd.Client) {
	fleet.tenants = append(fleet.tenants, client)
	revision := fill(client, "", tenantKeys, value)
	renewals := must(client.KeepAlive(ctx, must(client.Grant(ctx, 15)).ID))
	go func() {
		for range renewals {
		}
	}()
	go func() {
		for reply := range client.Watch(ctx, "", etcd.WithPrefix(), etcd.WithRev(revision+1)) {
			fleet.events.Add(int64(len(reply.Events)))
		}
	}()
}

// compareFleets prints the medians of all rounds.
func compareFleets(title string, fleets [2]*fleet, perSecond int) {
	var cores, memory [2]float64
	var lines [2]string
	for side, fleet := range fleets {
		stop := fleet.load(perSecond)
		var busy, sizes []float64
		events := fleet.events.Load()
		for range *rounds {
			before, began := cpu(fleet.processes), time.Now()
			time.Sleep(*length)
			busy = append(busy, (cpu(fleet.processes)-before).Seconds()/time.Since(began).Seconds())
			sizes = append(sizes, memoryOf(fleet.processes))
		}
		cores[side], memory[side] = percentile(busy, 0.5), percentile(sizes, 0.5)
		lines[side] = fmt.Sprintf("%s: %.0f MiB, %.3f cores (%.3f to %.3f), %d events",
			fleet.name, memory[side], cores[side], percentile(busy, 0), percentile(busy, 1), fleet.events.Load()-events)
		stop()
	}
	fmt.Printf("%s: Meridian needs %.0f %% of etcd's memory and %.0f %% of its CPU time\n  %s\n  %s\n",
		title, 100*memory[0]/memory[1], 100*cores[0]/cores[1], lines[0], lines[1])
}

func footprint(dir string) {
	cluster := startCluster(dir, 3, "")
	ours, theirs := &fleet{name: "Meridian", processes: cluster}, &fleet{name: "etcd", processes: &loopback.Cluster{}}
	defer ours.processes.Stop()
	defer theirs.processes.Stop()
	for number := range cmp.Or(*stores, 20) {
		name := fmt.Sprint("t", number)
		ours.add(cluster.AddTenant(name).Connect(cluster.EtcdAddresses()...))
		members := startEtcd(dir + "/" + name)
		theirs.processes.Nodes = append(theirs.processes.Nodes, members.nodes.Nodes...)
		theirs.add(members.Client)
	}
	fleets, perSecond := [2]*fleet{ours, theirs}, cmp.Or(*pace, 10)
	compareFleets(fmt.Sprintf("%d tenants, each with %d keys, a watch and a lease", len(ours.tenants), tenantKeys), fleets, 0)
	compareFleets(fmt.Sprintf("each also with %[1]d puts and %[1]d gets per second", perSecond), fleets, perSecond)
}

// load starts the puts and gets of all tenants, and returns a function that stops them.
func (fleet *fleet) load(perSecond int) func() {
	if perSecond == 0 {
		return func() {}
	}
	running, stop := context.WithCancel(ctx)
	var all sync.WaitGroup
	period := time.Second / time.Duration(perSecond)
	for _, client := range fleet.tenants {
		all.Go(func() { every(running, period, func() { must(client.Put(ctx, key(rand.N(tenantKeys)), value)) }) })
		all.Go(func() { every(running, period, func() { must(client.Get(ctx, key(rand.N(tenantKeys)))) }) })
	}
	return func() {
		stop()
		all.Wait()
	}
}
