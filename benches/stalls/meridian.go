// Meridian with one partition, and its Go library.

package main

import (
	"context"
	"errors"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
	"meridian/benches/loopback"
)

type meridianStore struct {
	*nodes
	rows meridian.Keyspace
}

func startMeridian(all *nodes) store {
	all.Program = *program
	all.Flags = "--split-bytes 64GiB"
	all.StartMeridian(replicas)
	return &meridianStore{all, must(meridian.Connect(ctx, all.Addresses(), meridian.Timeout(callTimeout))).Keyspace("default")}
}

func (s *meridianStore) command(line string) func() { return func() { s.Run(line) } }

func (s *meridianStore) put(ctx context.Context, key string) error {
	_, err := s.rows.Put(ctx, key, value())
	return err
}

func (s *meridianStore) get(ctx context.Context, key string) error {
	_, isFound, err := s.rows.Get(ctx, key)
	if err == nil && !isFound {
		log.Panicf("%s is missing", key)
	}
	return err
}

func (s *meridianStore) putAll(keys []string) error { return s.putWith(keys) }

func (s *meridianStore) putWith(keys []string, options ...meridian.WriteOption) error {
	var writes []meridian.Write
	for _, key := range keys {
		writes = append(writes, meridian.Put(key, value(), options...))
	}
	_, failures := s.rows.WriteEach(ctx, writes...)
	return errors.Join(failures...)
}

func (s *meridianStore) upkeep() []upkeep {
	expiring := func(end time.Time) func([]string) error {
		return func(keys []string) error { return s.putWith(keys, meridian.TTL(time.Until(end))) }
	}
	fillHistory := func() {
		s.Run("keyspace alter default --history 10m")
		fill("k", "", changedOneIn, s.putAll)
		s.awaitQuietDisk()
	}
	move := func() {
		added := s.AddMeridian()
		loopback.Await("the node has joined", func() bool { return strings.Contains(s.Run("node list -o json"), added.Address) })
		s.Run("node decommission " + s.Nodes[replicas-1].Address)
	}

	areGone := func() bool { return int(must(s.rows.Count(ctx, meridian.Prefix("")))) == rows() }

	return slices.Concat([]upkeep{
		{"snapshot", s.provokeSnapshot, func() { loopback.Await("the snapshots are stored", func() bool { return !s.writesSnapshot() }) }},
		{"scrub", nil, s.command("cluster verify")},
		{"backup", nil, s.command("backup create " + filepath.Join(s.Dir, "backup"))},
	}, expiries(expiring, areGone), []upkeep{
		{"kill and start", nil, func() { s.restartUntilHealthy(0, func(string) {}) }},
		{"repair", nil, func() { s.restartUntilHealthy(1, s.loseDisk) }},
		{"move", nil, move},
		{"split", fillHistory, s.command("partition split --keyspace default --at " + key("k", rows()/2))},
	})
}

func (s *meridianStore) restartUntilHealthy(index int, meanwhile func(folder string)) {
	node := s.Nodes[index]
	node.Kill()
	meanwhile(node.Folder)
	s.Restart(node)
	s.AwaitReadiness(node)
	s.AwaitHealth()
}

// loseDisk lets an empty node take the place of the second one.
func (s *meridianStore) loseDisk(folder string) {
	must(0, os.RemoveAll(folder))
	loopback.Await("the node counts as dead", func() bool { _, err := s.Try("node replace " + s.Nodes[1].Address); return err == nil })
}

// provokeSnapshot overwrites rows until a node begins a snapshot, for which there is no command.
func (s *meridianStore) provokeSnapshot() {
	for began := time.Now(); !s.writesSnapshot(); {
		fill("k", "", max(1, rows()/(8*batchRows)), s.putAll)
		if time.Since(began) > loopback.Patience {
			log.Panic("no node begins a snapshot")
		}
	}
}

func (s *meridianStore) writesSnapshot() (isWriting bool) {
	// Files come and go during the walk, so its errors mean nothing.
	_ = filepath.WalkDir(s.Dir, func(path string, _ fs.DirEntry, _ error) error {
		isWriting = isWriting || strings.Contains(path, "/snapshots/") && strings.HasSuffix(path, ".unfinished")
		return nil
	})
	return isWriting
}
