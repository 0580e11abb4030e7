package main

// The operations that need no client.

import (
	"log"
	"math"
	"slices"
	"strconv"
	"testing"

	"github.com/meridian-kv/meridian/clients/go/keys"
	"github.com/meridian-kv/meridian/clients/go/meridiantest"
)

func keyOf(parts [4]string) any {
	integer, _ := strconv.ParseInt(parts[1], 10, 64)
	bits, _ := strconv.ParseUint(parts[2], 10, 64)
	if key, err := keys.Key(parts[0], integer, math.Float64frombits(bits), parts[3]); err == nil {
		return key
	}
	return nil
}

func endOf(parts [4]string) (string, error) {
	integer, _ := strconv.ParseInt(parts[1], 10, 64)
	return keys.EndOf(parts[0], integer)
}

func partsOf(key string) []string {
	var first, last string
	var integer int64
	var float float64
	if keys.Parts(key, &first, &integer, &float, &last) != nil {
		return nil
	}
	return []string{first, strconv.FormatInt(integer, 10), decimal(math.Float64bits(float)), last}
}

// clusterOwner stands for the test that a test cluster belongs to.
type clusterOwner struct {
	testing.TB
	cluster  *meridiantest.Cluster
	cleanups []func()
}

var testCluster clusterOwner

func (*clusterOwner) Helper()                             {}
func (*clusterOwner) Fatalf(format string, values ...any) { log.Fatalf(format, values...) }
func (o *clusterOwner) Cleanup(cleanup func())            { o.cleanups = append(o.cleanups, cleanup) }

func (o *clusterOwner) use(r request) []string {
	switch r.Name {
	case "new":
		o.cleanups = nil
		o.cluster = meridiantest.Start(o)
	case "kill":
		o.cluster.Kill(r.Node)
	case "start":
		o.cluster.Start(r.Node)
	case "split":
		o.cluster.Split("default", string(r.Key))
	case "stop":
		for _, cleanup := range slices.Backward(o.cleanups) {
			cleanup()
		}
	}
	return o.cluster.Addresses
}
