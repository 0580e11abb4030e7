// Starts three nodes of either store on loopback.

package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"meridian/benches/loopback"
)

// follower is the node that leaves and returns.
const follower = 2

// inContainer shows a program the files in the folder $0 as its control group.
const inContainer = `mount --bind "$0/cgroup" /proc/$$/cgroup && mount --bind "$0/mountinfo" /proc/$$/mountinfo && exec "$@"`

// socketSizes finds the received and the unsent bytes in a line of `ss`.
var socketSizes = regexp.MustCompile(`skmem:\(r(\d+),.*,w(\d+),`)

type cluster struct {
	loopback.Cluster
	// Two stores of etcd's API. With etcd itself, both are anonymous.
	noisy, calm loopback.Tenant
}

func startCluster(dir string) *cluster {
	for name, text := range map[string]string{
		"cgroup":     "0::/",
		"mountinfo":  fmt.Sprintf("2 1 0:2 / %s ro - cgroup2 cgroup2 rw", strings.ReplaceAll(dir, " ", `\040`)),
		"memory.max": strconv.Itoa(*limitMiB << 20),
	} {
		must(0, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644))
	}

	wrapper := []string{"unshare", "--map-root-user", "--mount", "sh", "-c", inContainer, dir}
	c := &cluster{Cluster: loopback.Cluster{Dir: dir, Wrapper: wrapper}}
	if *isEtcd {
		c.Flags = "--quota-backend-bytes 17179869184"
		c.StartEtcd(3)
	} else {
		c.Program = *program
		c.StartMeridian(3)
		c.noisy = c.AddTenant("noisy")
		c.calm = c.AddTenant("calm")
	}

	for _, node := range c.Nodes {
		c.AwaitReadiness(node)
	}
	return c
}

// queuedKiB returns what the kernel holds in the sockets that each node has accepted. That counts for a container, too.
func (c *cluster) queuedKiB() (queued [3]int) {
	for line := range strings.Lines(string(must(exec.Command("ss", "-tmnOH", "src", loopback.Host).Output()))) {
		local := strings.Fields(line)[3]
		index := slices.IndexFunc(c.Nodes, func(node *loopback.Node) bool {
			return local == node.Address || local == node.Etcd || local == node.Second
		})
		if sizes := socketSizes.FindStringSubmatch(line); sizes != nil && index >= 0 {
			queued[index] += (must(strconv.Atoi(sizes[1])) + must(strconv.Atoi(sizes[2]))) >> 10
		}
	}
	return queued
}

// usage is the memory of one node in MiB, and the part of it that sockets take.
type usage struct{ all, sockets int }

func (u usage) orLarger(other usage) usage {
	if other.all > u.all {
		return other
	}
	return u
}

// largestMiB returns the anonymous memory and the queues of the largest node. The kernel can reclaim mapped files, such as etcd's
// database.
func (c *cluster) largestMiB(queuedKiB [3]int) (most usage) {
	for index, node := range c.Nodes {
		status, _ := os.ReadFile(node.Proc("status"))
		if _, rest, isRunning := strings.Cut(string(status), "RssAnon:"); isRunning {
			most = most.orLarger(usage{(must(strconv.Atoi(strings.Fields(rest)[0])) + queuedKiB[index]) >> 10, queuedKiB[index] >> 10})
		}
	}
	return most
}
