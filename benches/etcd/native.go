// Measures Meridian with its own Go client.

package main

import (
	"math/rand/v2"

	meridian "github.com/meridian-kv/meridian/clients/go"
)

// nativeWorkloads fills a keyspace, and returns puts and gets. On any other store than `ours`, they use etcd's client.
func nativeWorkloads(ours *store) []func(*store) float64 {
	rows, bytes := must(meridian.Connect(ctx, ours.addresses)).Keyspace("default"), []byte(value)
	for first := 0; first < keys; first += 100 {
		var writes []meridian.Write
		for number := first; number < first+100; number++ {
			writes = append(writes, meridian.Put(key(number), bytes))
		}
		must(rows.Batch(ctx, writes...))
	}
	either := func(request func(), withEtcd func(*store) float64) func(*store) float64 {
		return func(store *store) float64 {
			if store != ours {
				return withEtcd(store)
			}
			return rate(*clients, func(int) func() { return request })
		}
	}
	put := func() { must(rows.Put(ctx, key(rand.N(keys)), bytes)) }
	get := func() {
		if _, found, err := rows.Get(ctx, key(rand.N(keys))); !must(found, err) {
			panic("a row is missing")
		}
	}
	return []func(*store) float64{either(put, puts), either(get, gets)}
}
