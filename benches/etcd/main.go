// Measures etcd's API with etcd's own client: on three nodes of Meridian, and on three of the `etcd` on the path.
//
//	go -C benches/etcd run . -meridian ../../target/release/meridian
//
// It prints JSON, for benches/run.py. Four more modes measure many stores in one cluster: see churn.go, footprint.go, neighbours.go and storms.go.
// The modes `import` and `snapshot` time the way from etcd and the way back: see import.go and snapshot.go.
// The mode `contention` lets many transactions write one row: see contention.go.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"meridian/benches/loopback"
)

const keys = 100_000

var (
	program = flag.String("meridian", "../../target/release/meridian", "the program of Meridian")
	mode    = flag.String("mode", "speed", "speed, churn, footprint, neighbours, storms, import, snapshot or contention")
	stores  = flag.Int("stores", 0, "number of stores (default 200 for churn, 20 for footprint)")
	pace    = flag.Int("pace", 0, "puts per second of a tenant (default 2 for churn, 10 for footprint, 200 for neighbours)")
	only    = flag.String("only", "", "measure only the neighbours or storms whose description has this text, such as floods")
	setting = flag.String("set", "", "a setting for the nodes with many stores, such as etcd.store_requests_per_s=500")
	rounds  = flag.Int("rounds", 3, "rounds of each workload")
	length  = flag.Duration("round", 3*time.Second, "length of a round")
	clients = flag.Int("clients", 256, "requests in flight")
	value   = strings.Repeat("v", 256)
	ctx     = context.Background()
)

func must[T any](result T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return result
}

func key(number int) string { return fmt.Sprintf("k%08d", number) }

func percentile[T time.Duration | float64](all []T, share float64) T {
	slices.Sort(all)
	return all[min(len(all)-1, int(share*float64(len(all))))]
}

// fill writes keys with a prefix, a hundred in each transaction. Returns the revision afterwards.
func fill(client *etcd.Client, prefix string, count int, value string) (revision int64) {
	for first := 0; first < count; first += 100 {
		var puts []etcd.Op
		for number := first; number < first+100; number++ {
			puts = append(puts, etcd.OpPut(prefix+key(number), value))
		}
		revision = must(client.Txn(ctx).Then(puts...).Commit()).Header.Revision
	}
	return revision
}

// rate lets each client repeat what `prepare` returns for one round. Returns the requests per second.
func rate(clients int, prepare func(client int) func()) float64 {
	var done atomic.Int64
	var all sync.WaitGroup
	began := time.Now()
	for client := range clients {
		all.Go(func() {
			for request := prepare(client); time.Since(began) < *length; done.Add(1) {
				request()
			}
		})
	}
	all.Wait()
	return float64(done.Load()) / time.Since(began).Seconds()
}

func puts(store *store) float64 {
	return rate(*clients, func(int) func() { return func() { must(store.Put(ctx, key(rand.N(keys)), value)) } })
}

// swaps sends the transaction with which Kubernetes changes an object.
func swaps(store *store) float64 {
	return rate(*clients, func(client int) func() {
		own, revision := key(client), int64(0)
		return func() {
			same := etcd.Compare(etcd.ModRevision(own), "=", revision)
			reply := must(store.Txn(ctx).If(same).Then(etcd.OpPut(own, value)).Else(etcd.OpGet(own)).Commit())
			if revision = reply.Header.Revision; !reply.Succeeded {
				revision = reply.Responses[0].GetResponseRange().Kvs[0].ModRevision
			}
		}
	})
}

func gets(store *store) float64 {
	return rate(*clients, func(int) func() { return func() { must(store.Get(ctx, key(rand.N(keys)))) } })
}

// pages reads at a revision after which a thousand keys have changed.
func pages(store *store) float64 {
	revision := must(store.Put(ctx, key(0), value)).Header.Revision
	fill(store.Client, "", 1000, value)
	page := []etcd.OpOption{etcd.WithRange("l"), etcd.WithLimit(500), etcd.WithRev(revision)}
	return rate(16, func(int) func() { return func() { must(store.Get(ctx, key(rand.N(keys-500)), page...)) } })
}

// watches puts 5,000 keys a second under 1,000 watches. Returns the p99 of the milliseconds from a put to its event.
func watches(store *store) float64 {
	const watches, perSecond, seconds = 1000, 5000, 4
	watching, stop := context.WithCancel(ctx)
	defer stop()
	began := time.Now()
	delays := make(chan time.Duration, perSecond*seconds)
	for number := range watches {
		replies := store.Watch(watching, key(number), etcd.WithCreatedNotify())
		<-replies
		go func() {
			for reply := range replies {
				for _, event := range reply.Events {
					delays <- time.Since(began) - must(time.ParseDuration(string(event.Kv.Value)))
				}
			}
		}()
	}
	var puts sync.WaitGroup
	first := time.Now()
	for number := range perSecond * seconds {
		time.Sleep(time.Until(first.Add(time.Duration(number) * time.Second / perSecond)))
		puts.Go(func() { must(store.Put(ctx, key(number%watches), time.Since(began).String())) })
	}
	puts.Wait()
	var events []time.Duration
	for len(events) < cap(delays) {
		select {
		case delay := <-delays:
			events = append(events, delay)
		case <-time.After(time.Minute):
			log.Panicf("only %d events have come", len(events))
		}
	}
	return percentile(events, 0.99).Seconds() * 1000
}

func main() {
	flag.Parse()
	measure := map[string]func(dir string){
		"speed": speed, "churn": churn, "footprint": footprint, "neighbours": neighbours, "storms": storms,
		"import": importing, "snapshot": snapshots, "contention": contention,
	}[*mode]
	if measure == nil {
		log.Fatalf("there is no mode %q; -help lists the modes", *mode)
	}
	dir := loopback.TempDir("etcd-bench-")
	defer os.RemoveAll(dir)
	measure(dir)
}

// speed compares one store with one etcd cluster. They take turns, and it prints the medians of the rounds.
func speed(dir string) {
	ours := startMeridian(dir)
	defer ours.nodes.Stop()
	theirs := startEtcd(dir)
	defer theirs.nodes.Stop()
	fill(ours.Client, "", keys, value)
	fill(theirs.Client, "", keys, value)
	workloads := []struct {
		name string
		run  func(*store) float64
	}{{"put", puts}, {"transact", swaps}, {"get", gets}, {"pages", pages}, {"event p99 ms", watches}}
	medians := map[string]map[string]float64{"meridian": {}, "etcd": {}}
	for _, workload := range workloads {
		var ofOurs, ofTheirs []float64
		for range *rounds {
			ofOurs = append(ofOurs, workload.run(ours))
			ofTheirs = append(ofTheirs, workload.run(theirs))
		}
		medians["meridian"][workload.name] = percentile(ofOurs, 0.5)
		medians["etcd"][workload.name] = percentile(ofTheirs, 0.5)
	}
	must(0, json.NewEncoder(os.Stdout).Encode(medians))
}
