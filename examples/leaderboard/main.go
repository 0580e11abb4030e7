// A leaderboard. Start a cluster with `meridian dev`, then run `go run . 127.0.0.1:7170 Ann 42`.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"

	meridian "github.com/meridian-kv/meridian/clients/go"
	"github.com/meridian-kv/meridian/clients/go/keys"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

func main() {
	ctx := context.Background()
	name := os.Args[2]
	score := must(strconv.Atoi(os.Args[3]))
	client := must(meridian.Connect(ctx, os.Args[1:2]))
	defer client.Close()
	rows := client.Keyspace("default")

	// The row of a player holds the key of that player's entry. Negated scores sort the best entry first.
	player := must(keys.Key("player", name))
	entry := must(keys.Key("board", -score, name))
	check(client.Transact(ctx, func(t *meridian.Txn) error {
		old, found, err := t.Get(rows, player)
		if found {
			t.Delete(rows, string(old.Value))
		}
		t.Put(rows, player, []byte(entry))
		t.Put(rows, entry, nil)
		return err
	}))

	board := meridian.Prefix(must(keys.Key("board")))
	ahead := board.To(must(keys.Key("board", -score)))
	fmt.Println("rank", must(rows.Count(ctx, ahead))+1)
	for row, err := range rows.Scan(ctx, board.Limit(3)) {
		check(err)
		var negated int
		check(keys.Parts(row.Key, new(string), &negated, &name))
		fmt.Println(-negated, name)
	}
}
