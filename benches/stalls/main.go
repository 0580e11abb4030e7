// Measures the slowest calls at a fixed rate of arrivals, at rest and beside each kind of a store's upkeep.
// It prints a line of JSON for each kind.
//
//	go -C benches/stalls run . -store Meridian
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"sync"
	"time"

	"meridian/benches/loopback"
)

const (
	valueBytes = 1 << 10
	batchRows  = 100
	// One in this many rows has a history at the split. As many further rows expire together.
	changedOneIn = 5
	callTimeout  = 30 * time.Second
	// The pause between a preparation and its measurement.
	settling = 5 * time.Second
)

var (
	program   = flag.String("meridian", "../../target/release/meridian", "the program of Meridian")
	storeName = flag.String("store", "Meridian", "Meridian, etcd or Valkey; etcd and valkey-server must be on the path")
	mebibytes = flag.Int("mib", 1024, "size of the rows")
	rate      = flag.Int("rate", 1000, "calls per second, of which half are puts")
	least     = flag.Duration("length", 30*time.Second, "shortest measurement")
	only      = flag.String("only", "", "measure only the upkeep whose name matches this regular expression")
	ctx       = context.Background()
	noise     = randomBytes(1 << 20)
)

type store interface {
	put(ctx context.Context, key string) error
	get(ctx context.Context, key string) error
	putAll(keys []string) error
	upkeep() []upkeep
}

// upkeep is measured while `run` lasts. Both functions may be nil.
type upkeep struct {
	name         string
	prepare, run func()
}

type result struct {
	Store  string `json:"store"`
	Upkeep string `json:"upkeep"`
	// How long the upkeep took. The measurement can be longer.
	Seconds float64 `json:"seconds"`
	Failed  int     `json:"failed"`
	P99     float64 `json:"p99_ms"`
	P999    float64 `json:"p999_ms"`
	Max     float64 `json:"max_ms"`
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func randomBytes(count int) []byte {
	bytes := make([]byte, count)
	must(rand.NewChaCha8([32]byte{}).Read(bytes))
	return bytes
}

func rows() int                            { return (*mebibytes << 20) / valueBytes }
func key(prefix string, number int) string { return fmt.Sprintf("%s%09d", prefix, number) }

// value cannot be compressed.
func value() []byte { return noise[rand.N(len(noise)-valueBytes):][:valueBytes] }

// fill writes every `step`th key with a prefix and a suffix, in batches.
func fill(prefix, suffix string, step int, write func(keys []string) error) {
	var keys []string
	for number := 0; number < rows(); number += step {
		keys = append(keys, key(prefix, number)+suffix)
	}

	batches := make(chan []string)
	var writers sync.WaitGroup
	for range 8 {
		writers.Go(func() {
			for batch := range batches {
				loopback.Await("a batch is written", func() bool { return write(batch) == nil })
			}
		})
	}
	for batch := range slices.Chunk(keys, batchRows) {
		batches <- batch
	}
	close(batches)
	writers.Wait()
}

// expiries let further rows expire at one moment: neighbours, and then rows that lie between the others.
// `writer` returns a function that writes such rows.
func expiries(writer func(end time.Time) func([]string) error, areGone func() bool) []upkeep {
	prepare := func(prefix, suffix string) func() {
		return func() {
			end := time.Now().Add(2*settling + time.Duration(rows()/changedOneIn)*100*time.Microsecond)
			fill(prefix, suffix, changedOneIn, writer(end))
			if time.Until(end) < settling {
				log.Panic("the rows were not written in time before they expire")
			}
			time.Sleep(time.Until(end) - 2*time.Second)
		}
	}
	await := func() { loopback.Await("the rows are gone", areGone) }
	return []upkeep{{"mass expiry", prepare("t", ""), await}, {"scattered expiry", prepare("k", "t"), await}}
}

// measure times each call from when it was due, so a stall also counts for the calls that it delays.
func measure(s store, work upkeep) result {
	found := result{Store: *storeName, Upkeep: work.name}
	began := time.Now()
	running, end := context.WithCancel(ctx)
	go func() {
		defer end()
		if work.run != nil {
			work.run()
			found.Seconds = time.Since(began).Seconds()
		}
	}()

	var lock sync.Mutex
	var times []float64
	var calls sync.WaitGroup
	for due := began; running.Err() == nil || due.Sub(began) < *least; due = due.Add(time.Second / time.Duration(*rate)) {
		time.Sleep(time.Until(due))
		calls.Go(func() {
			err := call(s)
			took := time.Since(due)
			lock.Lock()
			defer lock.Unlock()
			times = append(times, took.Seconds()*1e3)
			if err != nil {
				found.Failed++
			}
		})
	}
	calls.Wait()

	slices.Sort(times)
	found.P99 = times[len(times)*99/100]
	found.P999 = times[len(times)*999/1000]
	found.Max = times[len(times)-1]
	return found
}

func call(s store) error {
	limited, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if rand.N(2) == 0 {
		return s.put(limited, key("k", rand.N(rows())))
	}
	return s.get(limited, key("k", rand.N(rows())))
}

func main() {
	flag.Parse()
	start := map[string]func(*nodes) store{"Meridian": startMeridian, "etcd": startEtcd, "Valkey": startValkey}[*storeName]
	if start == nil || *rate < 1 || *mebibytes < 1 {
		log.Fatal("-store must name a store, and -rate and -mib must be positive; see -help")
	}

	wanted := must(regexp.Compile(*only))

	all := &nodes{loopback.Cluster{Dir: loopback.TempDir("stalls-")}}
	defer os.RemoveAll(all.Dir)
	defer all.Stop()
	s := start(all)
	fill("k", "", 1, s.putAll)

	for _, work := range append([]upkeep{{name: "rest"}}, s.upkeep()...) {
		if !wanted.MatchString(work.name) {
			continue
		}
		all.awaitQuietDisk()
		if work.prepare != nil {
			work.prepare()
		}
		must(0, json.NewEncoder(os.Stdout).Encode(measure(s, work)))
	}
}
