// Starts three nodes of either store on loopback.

package main

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
)

// follower is the node that leaves and returns.
const follower = 2

// inContainer shows a program the files in the folder $0 as its control group.
const inContainer = `mount --bind "$0/cgroup" /proc/$$/cgroup && mount --bind "$0/mountinfo" /proc/$$/mountinfo && exec "$@"`

// socketSizes finds the received and the unsent bytes in a line of `ss`.
var socketSizes = regexp.MustCompile(`skmem:\(r(\d+),.*,w(\d+),`)

type cluster struct {
	dir string
	// The second port has Meridian's HTTP, or etcd's traffic between members.
	addresses, seconds []string
	nodes              [3]atomic.Pointer[exec.Cmd]
}

// freeAddresses avoids 127.0.0.1, from which outgoing connections take their ports.
func freeAddresses(count int) (addresses []string) {
	for range count {
		listener := must(net.Listen("tcp", "127.0.0.2:0"))
		defer listener.Close()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses
}

func startCluster(dir string) *cluster {
	free := freeAddresses(6)
	c := &cluster{dir: must(filepath.Abs(dir)), addresses: free[:3], seconds: free[3:]}
	for name, text := range map[string]string{
		"cgroup":     "0::/",
		"mountinfo":  fmt.Sprintf("2 1 0:2 / %s ro - cgroup2 cgroup2 rw", strings.ReplaceAll(c.dir, " ", `\040`)),
		"memory.max": strconv.Itoa(*limitMiB << 20),
	} {
		must(0, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644))
	}

	for index := range c.nodes {
		c.start(index)
	}
	if !*isEtcd {
		insist(func(context.Context) error {
			return exec.Command(*program, "init", "--endpoints", c.addresses[0]).Run()
		})
	}
	for index := range c.nodes {
		c.awaitReadiness(index)
	}
	return c
}

func (c *cluster) start(index int) {
	data := filepath.Join(c.dir, strconv.Itoa(index))
	words := []string{*program, "start", "--data", data, "--listen", c.addresses[index], "--http", c.seconds[index], "--join", c.addresses[0]}
	if *isEtcd {
		flags := fmt.Sprintf(`--name e%d --listen-client-urls http://%[2]s --advertise-client-urls http://%[2]s
			--listen-peer-urls http://%[3]s --initial-advertise-peer-urls http://%[3]s --quota-backend-bytes 17179869184
			--initial-cluster e0=http://%s,e1=http://%s,e2=http://%s`,
			index, c.addresses[index], c.seconds[index], c.seconds[0], c.seconds[1], c.seconds[2])
		words = append([]string{"etcd", "--data-dir", data}, strings.Fields(flags)...)
	}

	node := exec.Command("unshare", append([]string{"--map-root-user", "--mount", "sh", "-c", inContainer, c.dir}, words...)...)
	// A panic in a goroutine skips the deferred calls that stop the nodes.
	node.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, node.Start())
	c.nodes[index].Store(node)
}

func (c *cluster) awaitReadiness(index int) {
	page := c.seconds[index] + "/readyz"
	if *isEtcd {
		page = c.addresses[index] + "/health"
	}

	insist(func(ctx context.Context) error {
		answer, err := http.DefaultClient.Do(must(http.NewRequestWithContext(ctx, "GET", "http://"+page, nil)))
		if err != nil {
			return err
		}
		defer answer.Body.Close()
		if answer.StatusCode != http.StatusOK {
			return fmt.Errorf("%s: %s", page, answer.Status)
		}
		return nil
	})
}

// restart returns when the node has caught up.
func (c *cluster) restart(index int) {
	c.start(index)
	c.awaitReadiness(index)
}

func (c *cluster) kill(index int) {
	node := c.nodes[index].Load()
	// Both fail if it was killed before.
	_ = node.Process.Kill()
	_ = node.Wait()
}

func (c *cluster) stop() {
	for index := range c.nodes {
		c.kill(index)
	}
}

// queuedKiB returns what the kernel holds in the sockets that each node has accepted. That counts for a container, too.
func (c *cluster) queuedKiB() (queued [3]int) {
	for line := range strings.Lines(string(must(exec.Command("ss", "-tmnOH", "src", "127.0.0.2").Output()))) {
		index := slices.Index(slices.Concat(c.addresses, c.seconds), strings.Fields(line)[3])
		if sizes := socketSizes.FindStringSubmatch(line); sizes != nil && index >= 0 {
			queued[index%len(queued)] += (must(strconv.Atoi(sizes[1])) + must(strconv.Atoi(sizes[2]))) >> 10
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
	for index := range c.nodes {
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", c.nodes[index].Load().Process.Pid))
		if _, rest, isRunning := strings.Cut(string(status), "RssAnon:"); isRunning {
			most = most.orLarger(usage{(must(strconv.Atoi(strings.Fields(rest)[0])) + queuedKiB[index]) >> 10, queuedKiB[index] >> 10})
		}
	}
	return most
}
