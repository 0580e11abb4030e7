// Measures the CPU time that Meridian's Go client and three nodes need for gets and transactions. It uses only the API
// of release 0.4, so that it also builds with that client.

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"syscall"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
)

func ownCPU() time.Duration {
	var usage syscall.Rusage
	must(0, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// printCost repeats a request, and prints the medians of the rounds.
func printCost(name string, nodes *store, callers int, request func()) {
	var rates, ofClient, ofNodes, ofBoth []float64
	for range *rounds {
		clientBefore := ownCPU()
		nodesBefore := nodes.cpu()
		began := time.Now()
		perSecond := rate(callers, func(int) func() { return request })
		count := perSecond * time.Since(began).Seconds()
		client := float64((ownCPU() - clientBefore).Microseconds()) / count
		cluster := float64((nodes.cpu() - nodesBefore).Microseconds()) / count
		rates = append(rates, perSecond)
		ofClient = append(ofClient, client)
		ofNodes = append(ofNodes, cluster)
		ofBoth = append(ofBoth, client+cluster)
	}
	fmt.Printf("%s: %.1f µs of CPU time (client %.1f, nodes %.1f); %.1f per second\n",
		name, percentile(ofBoth, 0.5), percentile(ofClient, 0.5), percentile(ofNodes, 0.5), percentile(rates, 0.5))
}

// cost reads rows of 100 bytes from four hashed partitions.
func cost(dir string) {
	const rowCount = 10_000
	cluster := startCluster(dir, 3, "")
	defer cluster.processes.stop()
	cluster.run("keyspace create cost --layout hashed --partitions 4")
	client := must(meridian.Connect(ctx, cluster.addresses))
	defer client.Close()
	rows := client.Keyspace("cost")
	var names []string
	var writes []meridian.Write
	for number := range rowCount {
		names = append(names, key(number))
		writes = append(writes, meridian.Put(key(number), make([]byte, 100)))
	}
	_, failures := rows.WriteEach(ctx, writes...)
	for _, err := range failures {
		must(0, err)
	}

	get := func() {
		if _, found, err := rows.Get(ctx, names[rand.N(rowCount)]); !must(found, err) {
			panic("a row is missing")
		}
	}
	// Leaders and connections settle in this round.
	rate(*clients, func(int) func() { return get })
	printCost(fmt.Sprintf("a get with %d callers", *clients), &cluster.processes, *clients, get)

	for _, size := range []int{100, 1000} {
		printCost(fmt.Sprintf("a transaction with %d gets and a put", size), &cluster.processes, 1, func() {
			limited, cancel := context.WithTimeout(ctx, patience)
			defer cancel()
			must(0, client.Transact(limited, func(t *meridian.Txn) error {
				for _, name := range names[:size] {
					if _, _, err := t.Get(rows, name); err != nil {
						return err
					}
				}
				t.Put(rows, names[0], make([]byte, 100))
				return nil
			}))
		})
	}
}
