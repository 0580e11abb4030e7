// Times `meridian etcd import` into three nodes. Then it imports a larger etcd, to show whether the memory of the command grows.
// `etcd` must be on the path.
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
)

var (
	importKeys = flag.Int("import-keys", keys, "keys of the etcd that is imported first; a multiple of 100")
	largerKeys = flag.Int("larger-keys", 5*keys, "keys of the larger etcd; a multiple of 100")
)

func importing(dir string) {
	ours := startMeridian(dir)
	defer ours.nodes.Stop()
	source := startEtcd(dir)
	defer source.nodes.Stop()
	fill(source.Client, "a/", *importKeys, value)
	importInto(ours, source, "first", *importKeys)
	if *largerKeys > *importKeys {
		fill(source.Client, "b/", *largerKeys-*importKeys, value)
		importInto(ours, source, "larger", *largerKeys)
	}
}

// importInto times the whole command, with its comparison. It does not wait for the source to be idle.
func importInto(ours, source *store, name string, count int) {
	command := exec.Command(*program, "etcd", "import", strings.Join(source.Endpoints(), ","), "--store", name, "--idle", "0s",
		"--endpoints", strings.Join(ours.nodes.Addresses(), ","), "-o", "json")
	var output bytes.Buffer
	command.Stdout = &output
	command.Stderr = os.Stderr
	began := time.Now()
	must(0, command.Start())
	peak := make(chan float64)
	go func() { peak <- peakMemory(command.Process.Pid) }()
	// No client is led to this store, so the verdict is not to switch.
	if err := command.Wait(); command.ProcessState.ExitCode() != 4 {
		must(0, err)
	}
	took := time.Since(began)
	var result struct{ Keys int }
	must(0, json.Unmarshal(output.Bytes(), &result))
	if result.Keys != count {
		log.Panicf("the store has %d keys instead of %d", result.Keys, count)
	}
	fmt.Printf("meridian etcd import: %d keys in %.2f s, with at most %.0f MiB\n", count, took.Seconds(), <-peak)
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
