// Package loopback starts the clusters of the benchmarks in Go: processes on this machine, with their data in one folder.
package loopback

import (
	"fmt"
	"log"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"
)

// Patience is the longest wait for something that must happen.
const Patience = 5 * time.Minute

// Host has the ports of all nodes. Outgoing connections come from 127.0.0.1, so they cannot take one of them.
const Host = "127.0.0.2"

// Cluster is the nodes of one store.
type Cluster struct {
	Dir string
	// The program of Meridian, and further flags of its nodes.
	Program, Flags string
	// A command that executes the command of each node, and further variables for it.
	Wrapper, Env []string
	Nodes        []*Node
}

// Node is one process, which can be killed and started again.
type Node struct {
	// For Meridian's own API, or the clients of Valkey.
	Address string
	// For etcd's API.
	Etcd string
	// For Meridian's HTTP, or etcd's traffic between members.
	Second string
	Folder string

	words   []string
	process atomic.Pointer[exec.Cmd]
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return result
}

// TempDir makes a folder in `target`, because the system's temporary folder may be in memory.
func TempDir(prefix string) string {
	must(0, os.MkdirAll("../../target", 0o755))
	return must(filepath.Abs(must(os.MkdirTemp("../../target", prefix))))
}

// Await panics if something does not hold in time.
func Await(what string, holds func() bool) {
	for began := time.Now(); !holds(); time.Sleep(200 * time.Millisecond) {
		if time.Since(began) > Patience {
			log.Panicf("waited %v until %s", Patience, what)
		}
	}
}

var takenAddresses = map[string]bool{}

func freeAddress() string {
	for {
		listener := must(net.Listen("tcp", Host+":0"))
		address := listener.Addr().String()
		must(0, listener.Close())
		if !takenAddresses[address] {
			takenAddresses[address] = true
			return address
		}
	}
}

// Add gives a new node its addresses and its folder.
func (c *Cluster) Add() *Node {
	folder := filepath.Join(c.Dir, strconv.Itoa(len(c.Nodes)))
	must(0, os.MkdirAll(folder, 0o700))
	node := &Node{Address: freeAddress(), Etcd: freeAddress(), Second: freeAddress(), Folder: folder}
	c.Nodes = append(c.Nodes, node)
	return node
}

// Start runs a command as this node.
func (c *Cluster) Start(node *Node, words ...string) {
	node.words = slices.Concat(c.Wrapper, words)
	c.Restart(node)
}

// Restart starts a node that was killed.
func (c *Cluster) Restart(node *Node) {
	process := exec.Command(node.words[0], node.words[1:]...)
	process.Env = append(os.Environ(), c.Env...)
	// A panic in a goroutine skips the deferred calls that stop the nodes.
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, process.Start())
	node.process.Store(process)
}

// Kill returns when the process has ended.
func (n *Node) Kill() {
	// Both fail if it was killed before.
	process := n.process.Load()
	_ = process.Process.Kill()
	_ = process.Wait()
}

// Proc returns the path of a file in which Linux describes the process.
func (n *Node) Proc(name string) string {
	return fmt.Sprintf("/proc/%d/%s", n.process.Load().Process.Pid, name)
}

// Stop kills all nodes.
func (c *Cluster) Stop() {
	for _, node := range c.Nodes {
		node.Kill()
	}
}

// Addresses returns [Node.Address] of each node.
func (c *Cluster) Addresses() (all []string) {
	for _, node := range c.Nodes {
		all = append(all, node.Address)
	}
	return all
}

// EtcdAddresses returns [Node.Etcd] of each node.
func (c *Cluster) EtcdAddresses() (all []string) {
	for _, node := range c.Nodes {
		all = append(all, node.Etcd)
	}
	return all
}
