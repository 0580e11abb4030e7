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
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
)

// Machines that run tests are often busy.
const patience = time.Minute

// keeper runs a command until its own input is closed. The system closes that when the tests end, however they do.
const keeper = `"$@" </dev/null & exec >&- 2>&-; read -r _; kill $!; wait`

// Cluster has three nodes on free ports, and all its data in memory.
type Cluster struct {
	// Addresses are those of the nodes.
	Addresses []string
	// Client is connected to them.
	Client *meridian.Client
	t      testing.TB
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
	var said strings.Builder
	command.Stderr = &said
	input, err := command.StdinPipe()
	check(err)
	output, err := command.StdoutPipe()
	check(err)
	check(command.Start())
	stop := func() { _, _ = input.Close(), command.Wait() }
	t.Cleanup(stop)
	late := time.AfterFunc(patience, func() { _ = input.Close() })
	line, err := bufio.NewReader(output).ReadBytes('\n')
	if late.Stop(); err != nil {
		stop()
		t.Fatalf("the cluster did not start; is `meridian` on the path, or in MERIDIAN_PROGRAM? %s", said.String())
	}
	var ready struct{ Endpoints []string }
	check(json.Unmarshal(line, &ready))
	client, err := meridian.Connect(context.Background(), ready.Endpoints, meridian.Timeout(patience))
	check(err)
	t.Cleanup(client.Close)
	return &Cluster{ready.Endpoints, client, t}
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
