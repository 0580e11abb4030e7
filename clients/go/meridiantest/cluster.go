// Package meridiantest starts clusters for tests.
//
//	func TestCounter(t *testing.T) {
//		rows := meridiantest.Start(t).Client.Keyspace("default")
//		…
//	}
//
// It runs the command `meridian` from the path, or the one that MERIDIAN_PROGRAM names.
package meridiantest

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
)

// Machines that run tests are often busy.
const patience = time.Minute

// keeper passes its input to a command, and stops that when the input is closed. The system closes it when the tests end.
const keeper = `trap 'kill $!' USR1; exec 3<&0; { cat <&3; kill -USR1 $$; } 2>&- | "$@" & exec >&- 2>&-; wait; wait`

// Cluster has three nodes on free ports, and all its data in memory.
type Cluster struct {
	// Addresses are those of the nodes.
	Addresses []string
	// Client is connected to them.
	Client *meridian.Client
	t      testing.TB
	input  io.WriteCloser
	lines  *bufio.Reader
}

func program() string { return cmp.Or(os.Getenv("MERIDIAN_PROGRAM"), "meridian") }

// Start starts a cluster that ends with the test. The arguments are further ones of `meridian dev`.
func Start(t testing.TB, arguments ...string) *Cluster {
	t.Helper()
	check := func(err error) {
		if err != nil {
			t.Fatalf("the cluster did not start: %v", err)
		}
	}
	command := exec.Command("sh", append([]string{"-c", keeper, "sh", program(), "-o", "json", "dev", "--base-port=0"}, arguments...)...)
	command.Env = append(os.Environ(), "MERIDIAN_DEV_COMMANDS=1")
	var said strings.Builder
	command.Stderr = &said
	input, err := command.StdinPipe()
	check(err)
	output, err := command.StdoutPipe()
	check(err)
	check(command.Start())
	stop := func() { _, _ = input.Close(), command.Wait() }
	t.Cleanup(stop)
	c := &Cluster{t: t, input: input, lines: bufio.NewReader(output)}
	line := c.nextLine()
	if line == "" {
		stop()
		t.Fatalf("the cluster did not start; is `meridian` on the path, or in MERIDIAN_PROGRAM? %s", said.String())
	}
	var ready struct{ Endpoints []string }
	check(json.Unmarshal([]byte(line), &ready))
	client, err := meridian.Connect(context.Background(), ready.Endpoints, meridian.Timeout(patience))
	check(err)
	t.Cleanup(client.Close)
	c.Addresses = ready.Endpoints
	c.Client = client
	return c
}

// nextLine stops a cluster that takes too long, and returns an empty line then.
func (c *Cluster) nextLine() string {
	defer time.AfterFunc(patience, func() { _ = c.input.Close() }).Stop()
	line, _ := c.lines.ReadString('\n')
	return strings.TrimSpace(line)
}

// Kill ends a node as a crash would. The node is an index of [Cluster.Addresses].
func (c *Cluster) Kill(node int) {
	c.t.Helper()
	c.ask("kill %d", node)
}

// Start starts a killed node. If all nodes run then, it waits until the cluster is healthy.
func (c *Cluster) Start(node int) {
	c.t.Helper()
	c.ask("start %d", node)
}

// Split splits the partition that has a key, as the cluster does when a keyspace grows. The key begins the new partition.
func (c *Cluster) Split(keyspace, at string) {
	c.t.Helper()
	c.ask("split %x %x", keyspace, at)
}

func (c *Cluster) ask(format string, arguments ...any) {
	c.t.Helper()
	// If this fails, no answer comes.
	_, _ = fmt.Fprintf(c.input, format+"\n", arguments...)
	if answer := c.nextLine(); answer != "ok" {
		c.t.Fatalf("%s", cmp.Or(answer, "the cluster does not answer"))
	}
}

// CreateKeyspace creates a keyspace. The arguments are further ones of `meridian keyspace create`.
func (c *Cluster) CreateKeyspace(name string, arguments ...string) meridian.Keyspace {
	c.t.Helper()
	fixed := []string{"--endpoints", strings.Join(c.Addresses, ","), "--deadline", "1m", "keyspace", "create", name}
	if said, err := exec.Command(program(), append(fixed, arguments...)...).CombinedOutput(); err != nil {
		c.t.Fatalf("the keyspace was not created: %v: %s", err, said)
	}
	return c.Client.Keyspace(name)
}
