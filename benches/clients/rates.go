// Prints the puts and linearizable gets per second of the Go library. See benches/figures/steps.py.
package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
)

const (
	keys        = 100_000
	callers     = 256
	rounds      = 3
	roundLength = 2 * time.Second
)

func round(call func(key string) error) float64 {
	var done atomic.Int64
	var all sync.WaitGroup
	began := time.Now()
	for range callers {
		all.Go(func() {
			for time.Since(began) < roundLength {
				if err := call("k" + strconv.Itoa(rand.N(keys))); err != nil {
					log.Fatal(err)
				}
				done.Add(1)
			}
		})
	}
	all.Wait()
	return float64(done.Load()) / time.Since(began).Seconds()
}

func rate(call func(key string) error) float64 {
	round(call) // opens the connections
	var rates []float64
	for range rounds {
		rates = append(rates, round(call))
	}
	slices.Sort(rates)
	return rates[rounds/2]
}

func main() {
	ctx := context.Background()
	client, err := meridian.Connect(ctx, strings.Split(os.Args[1], ","))
	if err != nil {
		log.Fatal(err)
	}
	rows := client.Keyspace("rates")
	value := []byte(strings.Repeat("v", 256))
	put := rate(func(key string) error {
		_, err := rows.Put(ctx, key, value)
		return err
	})
	get := rate(func(key string) error {
		_, found, err := rows.Get(ctx, key)
		if err == nil && !found {
			return fmt.Errorf("the row %s is missing", key)
		}
		return err
	})
	fmt.Printf("{\"put\": %.0f, \"get\": %.0f}\n", put, get)
}
