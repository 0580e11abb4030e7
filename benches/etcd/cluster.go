// Starts a cluster of Meridian with a store for each tenant.

package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"os/exec"
	"strings"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// patience is the longest wait for something that must happen.
const patience = 2 * time.Minute

type cluster struct {
	processes  store
	dir, flags string
	// The addresses of Meridian's own API and of etcd's, for each node.
	addresses, ports []string
}

// tenant is a user, and a store with the same name.
type tenant struct{ name, token string }

func startCluster(dir string, nodes int, flags string) *cluster {
	if *setting != "" {
		flags += " --set " + *setting
	}
	cluster := &cluster{dir: dir, flags: flags}
	cluster.addNodes(nodes)
	cluster.run("init")
	cluster.awaitHealth()
	return cluster
}

func (cluster *cluster) addNodes(count int) {
	for range count {
		cluster.addresses, cluster.ports = append(cluster.addresses, freeAddress()), append(cluster.ports, freeAddress())
		cluster.startNode(len(cluster.ports) - 1)
	}
}

func (cluster *cluster) startNode(index int) {
	cluster.processes.start(*program, fmt.Sprintf("start --data %s/m%d --listen %s --etcd-listen %s --http 127.0.0.1:0 --join %s %s",
		cluster.dir, index, cluster.addresses[index], cluster.ports[index], cluster.addresses[0], cluster.flags))
}

// run returns the output of a command of `meridian`, which it sends to the first node.
func (cluster *cluster) run(line string) string { return must(cluster.try(line)) }

func (cluster *cluster) try(line string) (string, error) {
	var messages strings.Builder
	command := exec.Command(*program, append(strings.Fields(line), "--deadline", "30s", "--endpoints", cluster.addresses[0])...)
	command.Stderr = &messages
	output, err := command.Output()
	if err != nil {
		return "", fmt.Errorf("meridian %s: %w: %s", line, err, &messages)
	}
	return strings.TrimSpace(string(output)), nil
}

func (cluster *cluster) awaitHealth() {
	await("all nodes are healthy", func() bool {
		var status struct {
			Healthy bool
			Alive   int `json:"nodes_alive"`
		}
		output, err := cluster.try("cluster status -o json")
		return err == nil && json.Unmarshal([]byte(output), &status) == nil && status.Healthy && status.Alive == len(cluster.ports)
	})
}

func (cluster *cluster) addTenant(name string) tenant {
	cluster.run("keyspace create _etcd." + name)
	return tenant{name, cluster.run(fmt.Sprintf("user add %[1]s --etcd-store %[1]s --write _etcd.%[1]s", name))}
}

func (tenant tenant) connect(ports ...string) *etcd.Client {
	return must(etcd.New(etcd.Config{
		Endpoints: ports, Username: tenant.name, Password: tenant.token, DialTimeout: patience, Logger: zap.NewNop(),
	}))
}

func await(what string, holds func() bool) {
	for began := time.Now(); !holds(); time.Sleep(200 * time.Millisecond) {
		if time.Since(began) > patience {
			log.Panicf("waited %v until %s", patience, what)
		}
	}
}

// every repeats a step until `running` ends, and skips turns while a step is late. It begins at a random point of the period.
func every(running context.Context, period time.Duration, step func()) {
	time.Sleep(rand.N(period))
	for turns := time.Tick(period); running.Err() == nil; <-turns {
		step()
	}
}
