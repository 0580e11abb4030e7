// The processes and files of a store: three nodes, and a fourth to which its rows move.

package main

import (
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"meridian/benches/loopback"
)

const (
	replicas = 3
	// Nodes that write fewer bytes during `settling` have finished their upkeep.
	quietBytes = 8 << 20
)

type nodes struct{ loopback.Cluster }

// awaitQuietDisk keeps the work of one step out of the measurement of the next.
func (n *nodes) awaitQuietDisk() {
	loopback.Await("the nodes write no more", func() bool {
		syscall.Sync()
		before := n.writtenBytes()
		time.Sleep(settling)
		return n.writtenBytes()-before < quietBytes
	})
}

func (n *nodes) writtenBytes() (bytes int) {
	for _, node := range n.Nodes {
		_, rest, _ := strings.Cut(string(must(os.ReadFile(node.Proc("io")))), "\nwrite_bytes:")
		bytes += must(strconv.Atoi(strings.Fields(rest)[0]))
	}
	return bytes
}
