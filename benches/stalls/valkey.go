// Valkey with two replicas, and its own client. It syncs each write, but waits for no replica.

package main

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/valkey-io/valkey-go"
	"meridian/benches/loopback"
)

type valkeyStore struct {
	*nodes
	// One for each node. The first is the primary.
	clients [replicas + 1]valkey.Client
}

func startValkey(all *nodes) store {
	s := &valkeyStore{nodes: all}
	for range replicas {
		s.addNode()
	}
	return s
}

// addNode returns when the node has all rows.
func (s *valkeyStore) addNode() {
	index := len(s.Nodes)
	node := s.Add()
	host, port, _ := strings.Cut(node.Address, ":")
	flags := []string{"valkey-server", "--bind", host, "--port", port, "--save", "", "--appendonly", "yes", "--appendfsync", "always"}
	// A rewrite must not begin during another measurement.
	flags = append(flags, "--auto-aof-rewrite-percentage", "0", "--repl-diskless-sync-delay", "0")
	if index > 0 {
		flags = append(append(flags, "--replicaof"), strings.Split(s.Nodes[0].Address, ":")...)
	}
	s.Start(node, append(flags, "--dir", node.Folder)...)

	loopback.Await("the node answers", func() bool {
		var err error
		options := valkey.ClientOption{InitAddress: []string{node.Address}, DisableCache: true, ForceSingleClient: true}
		s.clients[index], err = valkey.NewClient(options)
		return err == nil
	})
	if index > 0 {
		s.awaitInfo(index, "master_link_status:up")
	}
}

func (s *valkeyStore) send(ctx context.Context, node int, words ...string) valkey.ValkeyResult {
	return s.clients[node].Do(ctx, s.clients[node].B().Arbitrary(words...).Build())
}

func (s *valkeyStore) awaitInfo(node int, line string) {
	loopback.Await(line, func() bool {
		info, err := s.send(ctx, node, "INFO").ToString()
		return err == nil && strings.Contains(info, line)
	})
}

func (s *valkeyStore) put(ctx context.Context, key string) error {
	return s.send(ctx, 0, "SET", key, string(value())).Error()
}

func (s *valkeyStore) get(ctx context.Context, key string) error {
	return s.send(ctx, 0, "GET", key).Error()
}

func (s *valkeyStore) putAll(keys []string) error {
	words := []string{"MSET"}
	for _, key := range keys {
		words = append(words, key, string(value()))
	}
	return s.send(ctx, 0, words...).Error()
}

func (s *valkeyStore) expiring(end time.Time) func([]string) error {
	return func(keys []string) (err error) {
		var puts valkey.Commands
		for _, key := range keys {
			puts = append(puts, s.clients[0].B().Set().Key(key).Value(string(value())).Pxat(end).Build())
		}
		for _, reply := range s.clients[0].DoMulti(ctx, puts...) {
			err = errors.Join(err, reply.Error())
		}
		return err
	}
}

func (s *valkeyStore) upkeep() []upkeep {
	rewrite := func() {
		for node := range replicas {
			must(0, s.send(ctx, node, "BGREWRITEAOF").Error())
		}
		for node := range replicas {
			s.awaitInfo(node, "aof_rewrite_in_progress:0")
		}
	}
	save := func() {
		must(0, s.send(ctx, 0, "BGSAVE").Error())
		s.awaitInfo(0, "rdb_bgsave_in_progress:0")
	}

	areGone := func() bool { return must(s.send(ctx, 0, "DBSIZE").AsInt64()) == int64(rows()) }

	return slices.Concat([]upkeep{
		{"snapshot", nil, rewrite},
		{"backup", nil, save},
	}, expiries(s.expiring, areGone), []upkeep{
		{"move", nil, s.addNode},
	})
}
