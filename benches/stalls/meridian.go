// Meridian with one partition, and its Go library.

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
)

type meridianStore struct {
	*nodes
	rows meridian.Keyspace
}

func startMeridian(all *nodes) store {
	s := &meridianStore{nodes: all}
	for range replicas {
		s.addNode()
	}
	await("the cluster forms", func() bool { _, err := s.try("init"); return err == nil })
	await("all nodes have a replica", func() bool { return len(s.partition().Replicas) == replicas })

	s.rows = must(meridian.Connect(ctx, s.addresses[:replicas], meridian.Timeout(callTimeout))).Keyspace("default")
	return s
}

func (s *meridianStore) addNode() {
	index := len(s.running)
	s.start(*program, "start", "--listen", s.addresses[index], "--http", s.seconds[index], "--join", s.addresses[0],
		"--split-bytes", "64GiB", "--data")
}

func (s *meridianStore) try(line string) ([]byte, error) {
	output, err := exec.Command(*program, append(strings.Fields(line), "--deadline", "5m", "--endpoints", s.addresses[0])...).Output()
	if failure, hasRun := errors.AsType[*exec.ExitError](err); hasRun {
		return nil, fmt.Errorf("meridian %s: %s%s", line, output, failure.Stderr)
	}
	return output, err
}

func (s *meridianStore) command(line string) func() { return func() { must(s.try(line)) } }

// partition describes the only partition, before the split.
func (s *meridianStore) partition() (found struct{ Replicas []any }) {
	must(0, json.Unmarshal(must(s.try("partition list --keyspace default -o json")), &found))
	return found
}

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
		must(s.try("keyspace alter default --history 10m"))
		fill("k", changedOneIn, s.putAll)
		s.awaitQuietDisk()
	}
	move := func() {
		s.addNode()
		await("the node has joined", func() bool { return strings.Contains(string(must(s.try("node list -o json"))), s.addresses[replicas]) })
		must(s.try("node decommission " + s.addresses[replicas-1]))
	}

	return []upkeep{
		{"snapshot", s.provokeSnapshot, func() { await("the snapshots are stored", func() bool { return !s.writesSnapshot() }) }},
		{"scrub", nil, s.command("cluster verify")},
		{"backup", nil, s.command("backup create " + filepath.Join(s.dir, "backup"))},
		massExpiry(expiring, func() bool { return must(s.rows.Count(ctx, meridian.Prefix("t"))) == 0 }),
		{"kill and start", nil, func() { s.restartUntilHealthy(0, func(string) {}) }},
		{"repair", nil, func() { s.restartUntilHealthy(1, s.loseDisk) }},
		{"move", nil, move},
		{"split", fillHistory, s.command("partition split --keyspace default --at " + key("k", rows()/2))},
	}
}

func (s *meridianStore) restartUntilHealthy(index int, meanwhile func(folder string)) {
	s.restart(index, meanwhile)
	await("the node has caught up", func() bool {
		answer, err := http.Get("http://" + s.seconds[index] + "/readyz")
		return err == nil && answer.Body.Close() == nil && answer.StatusCode == http.StatusOK
	})
	await("the cluster is healthy", func() bool {
		var status struct{ Healthy bool }
		output, err := s.try("cluster status -o json")
		return err == nil && json.Unmarshal(output, &status) == nil && status.Healthy
	})
}

// loseDisk lets an empty node take the place of the second one.
func (s *meridianStore) loseDisk(folder string) {
	must(0, os.RemoveAll(folder))
	await("the node counts as dead", func() bool { _, err := s.try("node replace " + s.addresses[1]); return err == nil })
}

// provokeSnapshot overwrites rows until a node begins a snapshot, for which there is no command.
func (s *meridianStore) provokeSnapshot() {
	for began := time.Now(); !s.writesSnapshot(); {
		fill("k", max(1, rows()/(8*batchRows)), s.putAll)
		if time.Since(began) > waitMax {
			log.Panic("no node begins a snapshot")
		}
	}
}

func (s *meridianStore) writesSnapshot() (isWriting bool) {
	// Files come and go during the walk, so its errors mean nothing.
	_ = filepath.WalkDir(s.dir, func(path string, _ fs.DirEntry, _ error) error {
		isWriting = isWriting || strings.Contains(path, "/snapshots/") && strings.HasSuffix(path, ".unfinished")
		return nil
	})
	return isWriting
}
