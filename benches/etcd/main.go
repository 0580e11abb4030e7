// Measures etcd's API with etcd's own client: on three nodes of Meridian, and on three of the `etcd` on the path.
//
//	go -C benches/etcd run . -meridian ../../target/release/meridian
//
// Four more modes measure many stores in one cluster: see churn.go, footprint.go, neighbours.go and storms.go.
// The mode `import` times `meridian etcd import` beside `etcdctl make-mirror`: see import.go.
// The mode `cost` measures the CPU time of Meridian's own Go client: see cost.go.
package main

import (
	"context"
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
)

const keys = 100_000

var (
	program  = flag.String("meridian", "../../target/release/meridian", "the program of Meridian")
	mode     = flag.String("mode", "speed", "speed, cost, churn, footprint, neighbours, storms or import")
	stores   = flag.Int("stores", 0, "number of stores (default 200 for churn, 20 for footprint)")
	pace     = flag.Int("pace", 0, "puts per second of a tenant (default 2 for churn, 10 for footprint, 200 for neighbours)")
	only     = flag.String("only", "", "measure only the neighbours or storms whose description has this text, such as floods")
	setting  = flag.String("set", "", "a setting for the nodes with many stores, such as etcd.store_requests_per_s=500")
	beside   = flag.String("beside", "", "another program of Meridian, to measure instead of etcd")
	native   = flag.Bool("native", false, "measure only puts and gets, and use Meridian's own Go client for Meridian")
	rounds   = flag.Int("rounds", 3, "rounds of each workload")
	length   = flag.Duration("round", 3*time.Second, "length of a round")
	clients  = flag.Int("clients", 256, "requests in flight")
	longKeys = flag.Int("long-keys", 0, "also list this many keys of 4,000 bytes on Meridian, beside writes")
	value    = strings.Repeat("v", 256)
	ctx      = context.Background()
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

// watches puts 5,000 keys a second under 1,000 watches, and asks for progress ten times a second.
func watches(store *store) string {
	const watches, perSecond, seconds = 1000, 5000, 4
	watching, stop := context.WithCancel(ctx)
	defer stop()
	began, delays, progress := time.Now(), make(chan time.Duration, perSecond*seconds), make(chan bool, 100)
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
	// Kubernetes has a stream for each watch on which it asks for progress. Options of the context choose the stream.
	asking := etcd.WithRequireLeader(watching)
	go func(replies etcd.WatchChan) {
		for reply := range replies {
			if reply.IsProgressNotify() {
				progress <- true
			}
		}
	}(store.Watch(asking, key(0), etcd.WithRange(key(10))))
	go func(first time.Time) {
		for number := range perSecond * seconds {
			time.Sleep(time.Until(first.Add(time.Duration(number) * time.Second / perSecond)))
			go func() { must(store.Put(ctx, key(number%watches), time.Since(began).String())) }()
		}
	}(time.Now())
	var answers, events []time.Duration
	for range 10 * seconds {
		time.Sleep(100 * time.Millisecond)
		asked := time.Now()
		must(0, store.RequestProgress(asking))
		select {
		case <-progress:
		case <-time.After(time.Second):
		}
		answers = append(answers, time.Since(asked))
	}
	for len(events) < cap(delays) {
		select {
		case delay := <-delays:
			events = append(events, delay)
		case <-time.After(time.Minute):
			log.Panicf("only %d events have come", len(events))
		}
	}
	return fmt.Sprintf("from put to event p50 %v, p99 %v; progress p50 %v, longest %v",
		percentile(events, 0.5), percentile(events, 0.99), percentile(answers, 0.5), percentile(answers, 1))
}

// longList lists all keys in pages, while one client writes.
func longList(store *store) string {
	revision := fill(store.Client, "long/", *longKeys, strings.Repeat("v", 4000))
	// A snapshot follows so many writes.
	time.Sleep(time.Duration(*longKeys) * 50 * time.Microsecond)
	// On the connections of the list, the reply to a put would queue behind the keys.
	writer := must(etcd.New(etcd.Config{Endpoints: store.Endpoints()}))
	defer writer.Close()
	must(writer.Put(ctx, key(0), value))
	var isListed atomic.Bool
	began := time.Now()
	go func() {
		defer isListed.Store(true)
		for first := 0; first < *longKeys; first += 10_000 {
			must(store.Get(ctx, "long/"+key(first), etcd.WithRange("long0"), etcd.WithLimit(10_000), etcd.WithRev(revision)))
		}
	}()
	var waits []time.Duration
	for !isListed.Load() {
		sent := time.Now()
		must(writer.Put(ctx, key(0), value))
		waits = append(waits, time.Since(sent))
	}
	return fmt.Sprintf("%d keys listed in %v; puts meanwhile p99 %v, longest %v",
		*longKeys, time.Since(began), percentile(waits, 0.99), percentile(waits, 1))
}

func main() {
	flag.Parse()
	measure := map[string]func(dir string){
		"speed": speed, "cost": cost, "churn": churn, "footprint": footprint, "neighbours": neighbours, "storms": storms,
		"import": importing,
	}[*mode]
	if measure == nil {
		log.Fatalf("there is no mode %q; -help lists the modes", *mode)
	}
	must(0, os.MkdirAll("../../target", 0o755))
	dir := must(os.MkdirTemp("../../target", "etcd-bench-"))
	defer os.RemoveAll(dir)
	measure(dir)
}

// speed compares one store with one etcd cluster.
func speed(dir string) {
	ours := startMeridian(*program, dir)
	defer ours.stop()
	theirName, theirs := "etcd", (*store)(nil)
	if *beside == "" {
		theirs = startEtcd(dir)
	} else {
		theirName, theirs = *beside, startMeridian(*beside, dir+"/beside")
	}
	defer theirs.stop()
	fill(theirs.Client, "", keys, value)
	names := []string{"puts", "transactions", "linearizable gets", "pages of 500"}
	workloads := []func(*store) float64{puts, swaps, gets, pages}
	if *native {
		names, workloads = []string{"puts", "linearizable gets"}, nativeWorkloads(ours)
	} else {
		fill(ours.Client, "", keys, value)
	}
	for index, workload := range workloads {
		var rates, micros [2][]float64
		for range *rounds {
			for side, store := range []*store{ours, theirs} {
				cpu, began := store.cpu(), time.Now()
				rate := workload(store)
				cores := (store.cpu() - cpu).Seconds() / time.Since(began).Seconds()
				rates[side], micros[side] = append(rates[side], rate), append(micros[side], 1e6*cores/rate)
			}
		}
		one, other := percentile(rates[0], 0.5), percentile(rates[1], 0.5)
		fmt.Printf("%s per second: Meridian %.0f, %s %.0f: %.1f times; CPU time of the nodes for each: %.1f and %.1f µs\n",
			names[index], one, theirName, other, one/other, percentile(micros[0], 0.5), percentile(micros[1], 0.5))
	}
	if *native {
		return
	}
	fmt.Println("watches on Meridian:", watches(ours))
	fmt.Printf("watches on %s: %s\n", theirName, watches(theirs))
	if *longKeys > 0 {
		fmt.Println("Meridian:", longList(ours))
	}
}
