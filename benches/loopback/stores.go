// Runs Meridian or etcd as the nodes of a cluster.

package loopback

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os/exec"
	"strings"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// StartMeridian forms a cluster, and returns when it is healthy.
func (c *Cluster) StartMeridian(nodes int) {
	for range nodes {
		c.AddMeridian()
	}
	Await("the cluster forms", func() bool { _, err := c.Try("init"); return err == nil })
	c.AwaitHealth()
}

// AddMeridian starts a node that joins the first one.
func (c *Cluster) AddMeridian() *Node {
	node := c.Add()
	words := []string{c.Program, "start", "--data", node.Folder, "--listen", node.Address, "--etcd-listen", node.Etcd,
		"--http", node.Second, "--join", c.Nodes[0].Address}
	c.Start(node, append(words, strings.Fields(c.Flags)...)...)
	return node
}

// Run returns the output of a command of `meridian`, which it sends to the first node.
func (c *Cluster) Run(line string) string { return must(c.Try(line)) }

// Try is [Cluster.Run] for a command that may fail.
func (c *Cluster) Try(line string) (string, error) {
	var messages strings.Builder
	words := append(strings.Fields(line), "--deadline", "5m", "--endpoints", c.Nodes[0].Address)
	command := exec.Command(c.Program, words...)
	command.Stderr = &messages
	output, err := command.Output()
	if err != nil {
		return "", fmt.Errorf("meridian %s: %w: %s%s", line, err, output, &messages)
	}
	return strings.TrimSpace(string(output)), nil
}

// AwaitHealth waits until Meridian has all its nodes and replicas.
func (c *Cluster) AwaitHealth() {
	Await("all nodes are healthy", func() bool {
		var status struct {
			Healthy bool
			Alive   int `json:"nodes_alive"`
		}
		output, err := c.Try("cluster status -o json")
		return err == nil && json.Unmarshal([]byte(output), &status) == nil && status.Healthy && status.Alive == len(c.Nodes)
	})
}

// AwaitReadiness waits until a node has caught up.
func (c *Cluster) AwaitReadiness(node *Node) {
	page := node.Second + "/readyz"
	if c.Program == "" {
		page = node.Etcd + "/health"
	}

	client := http.Client{Timeout: 5 * time.Second}
	Await("the node is ready", func() bool {
		answer, err := client.Get("http://" + page)
		return err == nil && answer.Body.Close() == nil && answer.StatusCode == http.StatusOK
	})
}

// Tenant is a user of Meridian, and a store of etcd's API with the same name. The zero value is anonymous.
type Tenant struct{ Name, Token string }

// AddTenant creates a store and its user.
func (c *Cluster) AddTenant(name string) Tenant {
	c.Run("keyspace create _etcd." + name)
	return Tenant{name, c.Run(fmt.Sprintf("user add %[1]s --etcd-store %[1]s --write _etcd.%[1]s", name))}
}

// Connect returns a client of etcd's API.
func (t Tenant) Connect(addresses ...string) *etcd.Client {
	return must(etcd.New(etcd.Config{
		Endpoints: addresses, Username: t.Name, Password: t.Token, DialTimeout: Patience, Logger: zap.NewNop(),
	}))
}

// StartEtcd runs the `etcd` on the path.
func (c *Cluster) StartEtcd(nodes int) {
	for range nodes {
		c.Add()
	}
	for index := range c.Nodes {
		c.StartMember(index, "new")
	}
}

// StartMember starts a node as a member of etcd. All nodes are its peers. `state` is `new` or `existing`.
func (c *Cluster) StartMember(index int, state string) {
	var peers []string
	for number, peer := range c.Nodes {
		peers = append(peers, fmt.Sprintf("e%d=http://%s", number, peer.Second))
	}

	node := c.Nodes[index]
	flags := fmt.Sprintf(`--name e%d --listen-client-urls http://%[2]s --advertise-client-urls http://%[2]s
		--listen-peer-urls http://%[3]s --initial-advertise-peer-urls http://%[3]s --initial-cluster %s --initial-cluster-state %s %s`,
		index, node.Etcd, node.Second, strings.Join(peers, ","), state, c.Flags)
	c.Start(node, append([]string{"etcd", "--data-dir", node.Folder}, strings.Fields(flags)...)...)
}
