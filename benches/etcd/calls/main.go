// Sends calls to a running etcd with etcd's own client, for benches/networks.py.
//
//	calls ENDPOINT put|get [-clients N | -rate N] [-warmup N] [-seconds N] [-value-bytes N] [-deadline D] [-serializable]
//	calls ENDPOINT probe|load|scan|backup [-rows N] [-value-bytes N] [-deadline D]
//
// The first form has the flags and the JSON of `meridian bench`. The second form only has an exit code.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	keys       = 64
	rowsPerTxn = 100
	pageRows   = 1000
)

var (
	clients      = flag.Int("clients", 64, "calls in flight")
	rate         = flag.Int("rate", 0, "calls per second, without waiting for answers")
	seconds      = flag.Int("seconds", 10, "length of the measurement")
	warmup       = flag.Int("warmup", 0, "seconds before the measurement")
	serializable = flag.Bool("serializable", false, "gets ask no other member")
	rows         = flag.Int("rows", 0, "rows to load or scan")
	valueBytes   = flag.Int("value-bytes", 128, "length of the values")
	deadline     = flag.Duration("deadline", 5*time.Second, "time limit of each call")
)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func key(number int) string { return fmt.Sprintf("row%07d", number) }

// results collects the outcomes of calls.
type results struct {
	sync.Mutex
	// Calls that begin earlier do not count.
	from       time.Time
	micros     []int64
	errors     map[string]int
	lastAnswer time.Time
	longestGap time.Duration
}

func (r *results) record(began time.Time, err error) {
	r.Lock()
	defer r.Unlock()
	if began.Before(r.from) {
		return
	}
	if err != nil {
		r.errors[err.Error()]++
		return
	}
	r.micros = append(r.micros, time.Since(began).Microseconds())
	r.longestGap = max(r.longestGap, time.Since(r.lastAnswer))
	r.lastAnswer = time.Now()
}

func (r *results) print(kind string) {
	latency := map[string]int64{}
	if len(r.micros) > 0 {
		slices.Sort(r.micros)
		latency["p50"] = r.micros[len(r.micros)/2]
		// etcd's client does not retry a put, so a failover shows as a gap between answers.
		latency["max"] = max(slices.Max(r.micros), r.longestGap.Microseconds())
	}
	report := map[string]any{"operations": len(r.micros), "errors_by_reason": r.errors, "latency_us": map[string]any{kind: latency}}
	must(0, json.NewEncoder(os.Stdout).Encode(report))
}

// measure repeats an operation on random keys.
func measure(client *etcd.Client, kind string, operation func(key string) etcd.Op) {
	from := time.Now().Add(time.Duration(*warmup) * time.Second)
	found := results{from: from, errors: map[string]int{}, lastAnswer: from}
	call := func() {
		ctx, cancel := context.WithTimeout(context.Background(), *deadline)
		defer cancel()
		began := time.Now()
		_, err := client.Do(ctx, operation(key(rand.N(keys))))
		found.record(began, err)
	}
	fmt.Fprintln(os.Stderr, kind, "begins")
	end := from.Add(time.Duration(*seconds) * time.Second)
	var all sync.WaitGroup
	if *rate > 0 {
		for ticks := time.Tick(time.Second / time.Duration(*rate)); time.Now().Before(end); <-ticks {
			all.Go(call)
		}
	} else {
		for range *clients {
			all.Go(func() {
				for time.Now().Before(end) {
					call()
				}
			})
		}
	}
	all.Wait()
	// An outage may have lasted until the end.
	found.longestGap = max(found.longestGap, end.Sub(found.lastAnswer))
	found.print(kind)
}

func load(ctx context.Context, client *etcd.Client, value string) {
	var all sync.WaitGroup
	for worker := range *clients {
		all.Go(func() {
			for first := worker * rowsPerTxn; first < *rows; first += *clients * rowsPerTxn {
				var puts []etcd.Op
				for number := first; number < min(first+rowsPerTxn, *rows); number++ {
					puts = append(puts, etcd.OpPut(key(number), value))
				}
				must(client.Txn(ctx).Then(puts...).Commit())
			}
		})
	}
	all.Wait()
}

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: calls ENDPOINT put|get|probe|load|scan|backup [FLAGS]")
	}
	must(0, flag.CommandLine.Parse(os.Args[3:]))
	client := must(etcd.New(etcd.Config{Endpoints: os.Args[1:2], Logger: zap.NewNop()}))
	value := strings.Repeat("v", *valueBytes)
	ctx, cancel := context.WithTimeout(context.Background(), *deadline)
	defer cancel()
	switch kind := os.Args[2]; kind {
	case "put":
		measure(client, kind, func(key string) etcd.Op { return etcd.OpPut(key, value) })
	case "get":
		var options []etcd.OpOption
		if *serializable {
			options = append(options, etcd.WithSerializable())
		}
		measure(client, kind, func(key string) etcd.Op { return etcd.OpGet(key, options...) })
	case "probe":
		must(client.Put(ctx, "k", "v"))
	case "load":
		load(ctx, client, value)
	case "scan":
		for first := 0; first < *rows; first += pageRows {
			must(client.Get(ctx, key(first), etcd.WithRange(key(first+pageRows))))
		}
	case "backup":
		must(io.Copy(io.Discard, must(client.SnapshotWithVersion(ctx)).Snapshot))
	default:
		log.Fatalf("there is no call %q", kind)
	}
}
