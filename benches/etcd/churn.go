// Checks that the watchers of many stores lose no event while nodes join and one is killed.
//
//	go -C benches/etcd run . -mode churn -round 30s

package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"meridian/benches/loopback"
)

// watchedStore has one writer and one watcher. Each revision puts the key with the store's name, and its value is the time.
type watchedStore struct {
	loopback.Tenant
	writer *etcd.Client
	// The only node that the watcher knows.
	node int
	// The revision of the last event.
	reached atomic.Int64
	// The values of the puts that succeeded and of the events, by revision.
	written, seen map[int64]string
	failures      int
	delays        []time.Duration
	// The addresses of the nodes with a replica.
	members []string
}

func (store *watchedStore) put() {
	limited, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	now := fmt.Sprint(time.Now().UnixNano())
	if reply, err := store.writer.Put(limited, store.Name, now); err == nil {
		store.written[reply.Header.Revision] = now
	} else {
		store.failures++
	}
}

// watch opens one watch, which only etcd's client resumes. Panics unless each revision comes once, and in order.
func (store *watchedStore) watch(watching context.Context, client *etcd.Client) {
	for reply := range client.Watch(watching, "", etcd.WithPrefix(), etcd.WithRev(store.reached.Load()+1)) {
		if reply.Err() != nil && watching.Err() == nil {
			log.Panicf("the watch of %s has failed: %v", store.Name, reply.Err())
		}
		for _, event := range reply.Events {
			revision, sent := store.reached.Add(1), string(event.Kv.Value)
			if event.Kv.ModRevision != revision || string(event.Kv.Key) != store.Name {
				log.Panicf("the watcher of %s expected revision %d, and got %v", store.Name, revision, event.Kv)
			}
			store.seen[revision] = sent
			store.delays = append(store.delays, time.Since(time.Unix(0, must(strconv.ParseInt(sent, 10, 64)))))
		}
	}
}

// reportMoves counts the replicas that are on another node than at the last call.
func reportMoves(phase string, cluster *loopback.Cluster, all []*watchedStore) {
	var moved, remote int
	for _, store := range all {
		before := store.members
		store.members = nil
		for _, member := range must(store.writer.MemberList(ctx)).Members {
			store.members = append(store.members, member.ClientURLs...)
		}
		for _, member := range store.members {
			if before != nil && !slices.Contains(before, member) {
				moved++
			}
		}
		if !slices.Contains(store.members, "http://"+cluster.Nodes[store.node].Etcd) {
			remote++
		}
	}
	fmt.Printf("%s: %d replicas have moved; %d watchers are at a node without a replica\n", phase, moved, remote)
}

func churn(dir string) {
	const nodes, joining, downAfter = 10, 2, 10 * time.Second
	cluster := startCluster(dir, nodes, fmt.Sprint("--down-after ", downAfter))
	defer cluster.Stop()
	writing, stopWriting := context.WithCancel(ctx)
	watching, stopWatching := context.WithCancel(ctx)
	var writers, watchers sync.WaitGroup
	var all []*watchedStore
	for number := range cmp.Or(*stores, 200) {
		store := &watchedStore{node: rand.N(nodes), written: map[int64]string{}, seen: map[int64]string{}}
		store.Tenant = cluster.AddTenant(fmt.Sprint("t", number))
		store.writer = store.Connect(cluster.Nodes[number%nodes].Etcd, cluster.Nodes[(number+1)%nodes].Etcd)
		// The balancer needs bytes to move.
		store.reached.Store(fill(store.writer, "", 1000, value))
		client := store.Connect(cluster.Nodes[store.node].Etcd)
		watchers.Go(func() { store.watch(watching, client) })
		all = append(all, store)
	}
	reportMoves(fmt.Sprintf("%d stores on %d nodes", len(all), nodes), cluster, all)
	for _, store := range all {
		writers.Go(func() { every(writing, time.Second/time.Duration(cmp.Or(*pace, 2)), store.put) })
	}

	for range joining {
		cluster.AddMeridian()
	}
	cluster.AwaitHealth()
	time.Sleep(*length)
	reportMoves(fmt.Sprintf("%d nodes have joined", joining), cluster, all)
	// The node stays away until its replicas are rebuilt. Then it returns, because its watchers know no other.
	killed := rand.N(nodes)
	cluster.Nodes[killed].Kill()
	time.Sleep(downAfter + *length)
	cluster.Restart(cluster.Nodes[killed])
	cluster.AwaitHealth()
	reportMoves("a node was killed, and is back", cluster, all)

	stopWriting()
	writers.Wait()
	for _, store := range all {
		last := must(store.writer.Put(ctx, store.Name, fmt.Sprint(time.Now().UnixNano()))).Header.Revision
		loopback.Await("the watcher of "+store.Name+" has all events", func() bool { return store.reached.Load() >= last })
	}
	stopWatching()
	watchers.Wait()
	reportEvents(all, killed)
}

// reportEvents panics unless each put that succeeded has its event.
func reportEvents(all []*watchedStore, killed int) {
	var events, failures int
	var delays []time.Duration
	for _, store := range all {
		for revision, value := range store.written {
			if store.seen[revision] != value {
				log.Panicf("%s put %q at revision %d, but its watcher saw %q", store.Name, value, revision, store.seen[revision])
			}
		}
		events, failures = events+len(store.seen), failures+store.failures
		if store.node != killed {
			delays = append(delays, store.delays...)
		}
	}
	fmt.Printf("%d events, none lost, repeated or out of order; %d puts failed\n", events, failures)
	if len(delays) > 0 {
		fmt.Printf("from put to event, at the nodes that were not killed: p50 %v, p99 %v, longest %v\n",
			percentile(delays, 0.5), percentile(delays, 0.99), percentile(delays, 1))
	}
}
