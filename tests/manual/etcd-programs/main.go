// Checks calls of etcd's Go client for ../etcd-programs.sh.
//
//	programs kamaji|streams USERS URL...
//
// USERS has a folder with ca.crt, tls.crt and tls.key for each user.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log"
	"os"
	"path/filepath"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

var ctx, cancel = context.WithTimeout(context.Background(), 3*time.Minute)

func must[T any](result T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return result
}

func require(holds bool, what string) {
	if !holds {
		log.Panic("this does not hold: ", what)
	}
}

// failure returns the error of a call, in the form that equals a constant of rpctypes if both code and message are etcd's.
func failure[T any](_ T, err error) error { return rpctypes.Error(err) }

func expect(found, wanted error) {
	if found != wanted {
		log.Panicf("the error is %v, and not %v", found, wanted)
	}
}

func certificate(user string) tls.Certificate {
	return must(tls.LoadX509KeyPair(filepath.Join(os.Args[2], user, "tls.crt"), filepath.Join(os.Args[2], user, "tls.key")))
}

func connect(user string, urls []string, options ...grpc.DialOption) *etcd.Client {
	config := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{certificate(user)}}
	config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(filepath.Join(os.Args[2], user, "ca.crt"))))
	return must(etcd.New(etcd.Config{Endpoints: urls, TLS: config, DialOptions: options, Logger: zap.NewNop()}))
}

func main() {
	defer cancel()
	programs := map[string]func(urls []string){"kamaji": kamaji, "streams": streams}
	if len(os.Args) < 4 || programs[os.Args[1]] == nil {
		log.Fatal("usage: programs kamaji|streams USERS URL...")
	}
	programs[os.Args[1]](os.Args[3:])
}
