// Measures orders that all raise one total: with Meridian's Go library in one partition and in two, and with etcd's STM.
//
//	go -C benches/etcd run . -mode contention [-only "two partitions"] [-draw ../contention.svg]
//
// It prints the tables of benches/contention.md.

package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
	"go.etcd.io/etcd/client/v3/concurrency"
	"meridian/benches/loopback"
)

var (
	chartFile    = flag.String("draw", "", "write a chart of the contention's rates to this file")
	workerCounts = []int{1, 4, 16, 100, 400}
)

// orders is one way to make an order. Each puts a row of its worker, and adds 1 to a total.
type orders struct {
	name    string
	servers *loopback.Cluster
	// make makes one order.
	make func(worker int) error
	// sum reads all totals.
	sum func() int64
}

// outcome is the result of one round.
type outcome struct {
	perSecond, cpuUs float64
	failed           int64
}

func orderKey(worker int) string { return fmt.Sprint("order/", worker) }

// parseTotal counts an absent total as 0.
func parseTotal(text string) int64 {
	if text == "" {
		return 0
	}
	return must(strconv.ParseInt(text, 10, 64))
}

// meridianOrders creates a keyspace, and returns the three ways to make orders in it.
func meridianOrders(nodes *loopback.Cluster, client *meridian.Client, layout, splits string) []orders {
	keyspace := strings.ReplaceAll(layout, " ", "-")
	nodes.Run("keyspace create " + keyspace + splits)
	rows := client.Keyspace(keyspace)

	sum := func() (total int64) {
		for row, err := range rows.Scan(ctx, meridian.Prefix("total")) {
			total += parseTotal(string(must(row, err).Value))
		}
		return total
	}
	way := func(name string, raise func(t *meridian.Txn, worker int) error) orders {
		return orders{name + ", " + layout, nodes, func(worker int) error {
			return client.Transact(ctx, func(t *meridian.Txn) error {
				t.Put(rows, orderKey(worker), []byte(value))
				return raise(t, worker)
			})
		}, sum}
	}

	return []orders{
		way("own totals", func(t *meridian.Txn, worker int) error {
			t.Increment(rows, fmt.Sprint("total/", worker), 1)
			return nil
		}),
		way("increment", func(t *meridian.Txn, _ int) error {
			t.Increment(rows, "total", 1)
			return nil
		}),
		way("get and put", func(t *meridian.Txn, _ int) error {
			row, _, err := t.Get(rows, "total")
			t.Put(rows, "total", strconv.AppendInt(nil, parseTotal(string(row.Value))+1, 10))
			return err
		}),
	}
}

// etcdOrders has the same deadline as Meridian's library. etcd has no increment.
func etcdOrders(servers *store) orders {
	order := func(worker int) error {
		limited, cancel := context.WithTimeout(ctx, 10*time.Second)
		defer cancel()
		_, err := concurrency.NewSTM(servers.Client, func(t concurrency.STM) error {
			t.Put(orderKey(worker), value)
			t.Put("total", strconv.FormatInt(parseTotal(t.Get("total"))+1, 10))
			return nil
		}, concurrency.WithAbortContext(limited))
		return err
	}

	must(servers.Put(ctx, "total", "0"))
	sum := func() int64 { return parseTotal(string(must(servers.Get(ctx, "total")).Kvs[0].Value)) }
	return orders{"get and put, etcd's STM", servers.nodes, order, sum}
}

// round lets the workers make orders, and checks that the totals have risen by their number.
func (way orders) round(workers int) outcome {
	var done, failed atomic.Int64
	sumBefore := way.sum()
	cpuBefore := cpu(way.servers)
	began := time.Now()
	rate(workers, func(worker int) func() {
		return func() {
			if way.make(worker) == nil {
				done.Add(1)
			} else {
				failed.Add(1)
			}
		}
	})
	seconds := time.Since(began).Seconds()
	busy := (cpu(way.servers) - cpuBefore).Seconds()

	if risen := way.sum() - sumBefore; risen < done.Load() || risen > done.Load()+failed.Load() {
		log.Panicf("%s: the total has risen by %d after %d orders and %d failures", way.name, risen, done.Load(), failed.Load())
	}
	count := float64(done.Load())
	return outcome{count / seconds, busy * 1e6 / count, failed.Load()}
}

// measure returns the medians of the rounds, and the sum of their failures.
func (way orders) measure(workers int) (result outcome) {
	var rates, costs []float64
	for range *rounds {
		one := way.round(workers)
		rates = append(rates, one.perSecond)
		costs = append(costs, one.cpuUs)
		result.failed += one.failed
	}
	result.perSecond = percentile(rates, 0.5)
	result.cpuUs = percentile(costs, 0.5)
	return result
}

// line is what one way has reached with each number of workers.
type line struct {
	name     string
	outcomes []outcome
}

func printTable(title string, lines []line, cell func(outcome) string) {
	fmt.Printf("| %s |", title)
	for _, workers := range workerCounts {
		fmt.Printf(" %d |", workers)
	}
	fmt.Printf("\n|---|%s\n", strings.Repeat("--:|", len(workerCounts)))

	for _, line := range lines {
		fmt.Printf("| %s |", line.name)
		for _, outcome := range line.outcomes {
			fmt.Printf(" %s |", cell(outcome))
		}
		fmt.Println()
	}
	fmt.Println()
}

func contention(dir string) {
	nodes := startCluster(dir, 3, "")
	defer nodes.Stop()
	theirs := startEtcd(dir)
	defer theirs.nodes.Stop()
	client := must(meridian.Connect(ctx, nodes.Addresses()))
	defer client.Close()

	ways := meridianOrders(nodes, client, "one partition", "")
	ways = append(ways, meridianOrders(nodes, client, "two partitions", " --split-at p")...)
	nodes.AwaitHealth()
	var lines []line
	for _, way := range append(ways, etcdOrders(theirs)) {
		if !strings.Contains(way.name, *only) {
			continue
		}
		measured := line{name: way.name}
		for _, workers := range workerCounts {
			measured.outcomes = append(measured.outcomes, way.measure(workers))
		}
		lines = append(lines, measured)
	}

	printTable("orders per second, by workers", lines, func(one outcome) string {
		if one.failed > 0 {
			return fmt.Sprintf("%.0f (%d failed)", one.perSecond, one.failed)
		}
		return fmt.Sprintf("%.0f", one.perSecond)
	})
	printTable("CPU of the servers for each, µs", lines, func(one outcome) string { return fmt.Sprintf("%.0f", one.cpuUs) })
	if *chartFile != "" {
		must(0, os.WriteFile(*chartFile, []byte(chart(lines)), 0o644))
	}
}
