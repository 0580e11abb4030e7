// Copies one etcd to three nodes of Meridian twice: with `meridian etcd import`, and with `etcdctl make-mirror`. Then it imports a
// larger etcd, to show whether the memory of the command grows. `etcd` and `etcdctl` must be on the path.
//
//	go -C benches/etcd run . -mode import

package main

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

var (
	importKeys = flag.Int("import-keys", keys, "keys of the etcd that is imported and mirrored; a multiple of 100")
	largerKeys = flag.Int("larger-keys", 5*keys, "keys of the larger etcd that is only imported; a multiple of 100")
)

func importing(dir string) {
	ours := startMeridian(*program, dir)
	defer ours.stop()
	source := startEtcd(dir)
	defer source.stop()
	fill(source.Client, "a/", *importKeys, value)
	imported := importInto(ours, source, "first", *importKeys)
	mirrored := mirror(ours, source)
	fmt.Printf("etcdctl make-mirror: %d keys in %.1f s; the import is %.0f times as fast\n",
		*importKeys, mirrored.Seconds(), mirrored.Seconds()/imported.Seconds())
	if *largerKeys > *importKeys {
		fill(source.Client, "b/", *largerKeys-*importKeys, value)
		importInto(ours, source, "larger", *largerKeys)
	}
}

// importInto times the whole command, with its comparison. It does not wait for the source to be idle, as make-mirror does not.
func importInto(ours, source *store, name string, count int) time.Duration {
	command := exec.Command(*program, "etcd", "import", strings.Join(source.Endpoints(), ","), "--store", name, "--idle", "0s",
		"--endpoints", strings.Join(ours.addresses, ","), "-o", "json")
	var output bytes.Buffer
	command.Stdout = &output
	command.Stderr = os.Stderr
	began := time.Now()
	must(0, command.Start())
	peak := make(chan float64)
	go func() { peak <- peakMemory(command.Process.Pid) }()
	must(0, command.Wait())
	took := time.Since(began)
	var result struct{ Keys int }
	must(0, json.Unmarshal(output.Bytes(), &result))
	if result.Keys != count {
		log.Panicf("the store has %d keys instead of %d", result.Keys, count)
	}
	fmt.Printf("meridian etcd import: %d keys in %.2f s, with at most %.0f MiB\n", count, took.Seconds(), <-peak)
	return took
}

// peakMemory returns the most MiB that a process has had, when it ends. Its `rusage` would include the memory of this process.
func peakMemory(pid int) (peak float64) {
	for ; ; time.Sleep(10 * time.Millisecond) {
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		_, rest, isRunning := strings.Cut(string(status), "\nVmHWM:")
		if !isRunning {
			return peak
		}
		peak = must(strconv.ParseFloat(strings.Fields(rest)[0], 64)) / 1024
	}
}

// mirror times make-mirror up to its last key, because it does not end by itself. It gives up when no key arrives any more.
func mirror(ours, source *store) time.Duration {
	var copier store
	defer copier.stop()
	began := time.Now()
	copier.start("etcdctl", fmt.Sprintf("--endpoints %s make-mirror --prefix a/ %s", source.Endpoints()[0], ours.Endpoints()[0]))
	copied := 0
	for moved := time.Now(); copied < *importKeys; time.Sleep(100 * time.Millisecond) {
		if now := int(must(ours.Get(ctx, "a/", etcd.WithPrefix(), etcd.WithCountOnly())).Count); now > copied {
			copied = now
			moved = time.Now()
		} else if time.Since(moved) > patience {
			log.Panicf("make-mirror has stopped after %d keys", copied)
		}
	}
	return time.Since(began)
}
