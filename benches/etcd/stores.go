// Starts the two stores on loopback.

package main

import (
	"fmt"
	"log"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// store is a client that sends its requests to three nodes in turns.
type store struct {
	*etcd.Client
	nodes []*exec.Cmd
	// The addresses of Meridian's own API.
	addresses []string
}

var takenAddresses = map[string]bool{}

// freeAddress never returns an address twice. Outgoing connections come from 127.0.0.1, so they cannot take its port.
func freeAddress() string {
	for {
		listener := must(net.Listen("tcp", "127.0.0.2:0"))
		address := listener.Addr().String()
		must(0, listener.Close())
		if !takenAddresses[address] {
			takenAddresses[address] = true
			return address
		}
	}
}

func freeAddresses() []string { return []string{freeAddress(), freeAddress(), freeAddress()} }

func (store *store) start(program, flags string) {
	node := exec.Command(program, strings.Fields(flags)...)
	// The nodes share the cores, as with deploy/cluster.sh.
	node.Env = append(os.Environ(), fmt.Sprintf("TOKIO_WORKER_THREADS=%d", max(1, runtime.NumCPU()/3)))
	// A panic in a goroutine skips the deferred calls that stop the nodes.
	node.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, node.Start())
	store.nodes = append(store.nodes, node)
}

func (store *store) connect(addresses []string) *store {
	store.Client = must(etcd.New(etcd.Config{Endpoints: addresses, DialTimeout: time.Minute, Logger: zap.NewNop()}))
	must(store.Get(ctx, "ready"))
	return store
}

// cpu returns the CPU time that all nodes have used.
func (store *store) cpu() (all time.Duration) {
	const tick = 10 * time.Millisecond
	for _, node := range store.nodes {
		stat := string(must(os.ReadFile(fmt.Sprintf("/proc/%d/stat", node.Process.Pid))))
		// The name of the program ends with the last bracket. The times of user and kernel are the 12th and 13th field after it.
		for _, ticks := range strings.Fields(stat[strings.LastIndex(stat, ")")+1:])[11:13] {
			all += time.Duration(must(strconv.Atoi(ticks))) * tick
		}
	}
	return all
}

// memory returns the MiB that all nodes use. A page that several processes share, such as one of the program, counts once.
func (store *store) memory() (all float64) {
	for _, node := range store.nodes {
		_, rest, _ := strings.Cut(string(must(os.ReadFile(fmt.Sprintf("/proc/%d/smaps_rollup", node.Process.Pid)))), "\nPss:")
		all += must(strconv.ParseFloat(strings.Fields(rest)[0], 64)) / 1024
	}
	return all
}

func (store *store) stop() {
	for _, node := range store.nodes {
		if err := node.Process.Kill(); err != nil {
			log.Print(err)
		}
		_ = node.Wait()
	}
}

func startMeridian(program, dir string) *store {
	store, addresses, ports := &store{}, freeAddresses(), freeAddresses()
	store.addresses = addresses
	all := strings.Join(addresses, ",")
	for index, address := range addresses {
		store.start(program, fmt.Sprintf("start --data %s/m%d --listen %s --etcd-listen %s --http 127.0.0.1:0 --join %s",
			dir, index, address, ports[index], all))
	}
	must(exec.Command(program, "init", "--endpoints", all).Output())
	// The store is created on the nodes that have joined by then.
	time.Sleep(3 * time.Second)
	return store.connect(ports)
}

func startEtcd(dir string) *store {
	store, peers, ports := &store{}, freeAddresses(), freeAddresses()
	all := fmt.Sprintf("e0=http://%s,e1=http://%s,e2=http://%s", peers[0], peers[1], peers[2])
	for index, port := range ports {
		store.start("etcd", fmt.Sprintf(`--name e%[1]d --data-dir %[2]s/e%[1]d --initial-cluster %[5]s
			--listen-client-urls http://%[3]s --advertise-client-urls http://%[3]s
			--listen-peer-urls http://%[4]s --initial-advertise-peer-urls http://%[4]s`, index, dir, port, peers[index], all))
	}
	return store.connect(ports)
}
