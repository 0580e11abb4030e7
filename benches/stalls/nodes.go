// The processes and files of a store: three nodes, and a fourth to which its rows move.

package main

import (
	"fmt"
	"log"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	replicas = 3
	waitMax  = 5 * time.Minute
	// Nodes that write fewer bytes during `settling` have finished their upkeep.
	quietBytes = 8 << 20
)

type nodes struct {
	dir string
	// Each node has a port for clients, and a second one.
	addresses, seconds []string
	running            []*exec.Cmd
}

func newNodes() *nodes {
	// Outgoing connections take their ports from 127.0.0.1.
	var free []string
	for range 2 * (replicas + 1) {
		listener := must(net.Listen("tcp", "127.0.0.2:0"))
		defer listener.Close()
		free = append(free, listener.Addr().String())
	}

	must(0, os.MkdirAll("../../target", 0o755))
	return &nodes{dir: must(os.MkdirTemp("../../target", "stalls-")), addresses: free[:replicas+1], seconds: free[replicas+1:]}
}

// start runs the next node. Its folder follows the last flag.
func (n *nodes) start(program string, flags ...string) {
	folder := filepath.Join(n.dir, strconv.Itoa(len(n.running)))
	must(0, os.Mkdir(folder, 0o700))
	n.running = append(n.running, launch(program, append(flags, folder)))
}

// restart kills a node, calls `meanwhile` with its folder, and starts it again.
func (n *nodes) restart(index int, meanwhile func(folder string)) {
	old := n.running[index]
	must(0, old.Process.Kill())
	// It reports the signal.
	_ = old.Wait()

	meanwhile(old.Args[len(old.Args)-1])
	n.running[index] = launch(old.Path, old.Args[1:])
}

func launch(program string, words []string) *exec.Cmd {
	node := exec.Command(program, words...)
	// A panic in a goroutine skips the deferred call that stops the nodes.
	node.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, node.Start())
	return node
}

func (n *nodes) remove() {
	for _, node := range n.running {
		// Both fail if the node has ended.
		_ = node.Process.Kill()
		_ = node.Wait()
	}
	must(0, os.RemoveAll(n.dir))
}

// awaitQuietDisk keeps the work of one step out of the measurement of the next.
func (n *nodes) awaitQuietDisk() {
	await("the nodes write no more", func() bool {
		syscall.Sync()
		before := n.writtenBytes()
		time.Sleep(settling)
		return n.writtenBytes()-before < quietBytes
	})
}

func (n *nodes) writtenBytes() (bytes int) {
	for _, node := range n.running {
		_, rest, _ := strings.Cut(string(must(os.ReadFile(fmt.Sprintf("/proc/%d/io", node.Process.Pid)))), "\nwrite_bytes:")
		bytes += must(strconv.Atoi(strings.Fields(rest)[0]))
	}
	return bytes
}

func await(what string, holds func() bool) {
	for began := time.Now(); !holds(); time.Sleep(200 * time.Millisecond) {
		if time.Since(began) > waitMax {
			log.Panicf("waited %v until %s", waitMax, what)
		}
	}
}
