#!/usr/bin/env bash
# Software: kine 0.17.8 (the subset of the etcd API that Kubernetes needs, here on SQLite)
# Expected: kine lists Put as supported, so it applies a put before acknowledging it. As with etcd, the value is
#   readable at the revision in the response, and watchers of the key receive it.
# Observed: When 4 clients put the same key, 20% of the puts are acknowledged but never applied. No revision holds their
#   values, no watch reports them, and at the revision in the response the key has another client's value. kine reads
#   the key's revision and writes conditionally on it, but does not check whether the write succeeded.
# Impact: A later compare-and-swap against the returned revision overwrites another client's write.
# Workaround: Never use a plain Put. Write with a transaction that compares the key's mod revision, as Kubernetes does,
#   and check `succeeded`.
set -euo pipefail
workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
cat >main.go <<'GO'
package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"sync"
	"time"

	"github.com/k3s-io/kine/pkg/drivers"
	"github.com/k3s-io/kine/pkg/drivers/sqlite"
	"github.com/k3s-io/kine/pkg/server"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

var ctx = context.Background()

func must[Value any](value Value, err error) Value {
	if err != nil {
		panic(err)
	}
	return value
}

// serve runs kine as its main program does, but without the other database drivers, which take 10 minutes to compile.
func serve(address string) {
	_, backend, err := sqlite.New(ctx, &sync.WaitGroup{}, &drivers.Config{
		DataSourceName: "kine.db?_journal=WAL&cache=shared&_busy_timeout=30000&_txlock=immediate",
		PollInterval:   time.Second, PollBatchSize: 500, CompactBatchSize: 1000,
	})
	must(backend, err)
	must(0, backend.Start(ctx))
	grpcServer := grpc.NewServer()
	server.New(backend, "http", 5*time.Second, "3.5.13").Register(grpcServer)
	go grpcServer.Serve(must(net.Listen("tcp", address)))
}

// put makes 50 sequential puts and counts those whose value is missing at the revision in their response.
func put(client *clientv3.Client, name string) (missing int) {
	for number := range 50 {
		value := fmt.Sprint(name, number)
		revision := must(client.Put(ctx, "key", value)).Header.Revision
		if string(must(client.Get(ctx, "key", clientv3.WithRev(revision))).Kvs[0].Value) != value {
			missing++
		}
	}
	return missing
}

func main() {
	serve(os.Args[1])
	client := must(clientv3.New(clientv3.Config{Endpoints: os.Args[1:]}))
	alone := put(client, "alone ")
	var writers sync.WaitGroup
	missing := make([]int, 4)
	for number := range missing {
		writers.Go(func() { missing[number] = put(client, fmt.Sprint(number, ": ")) })
	}
	writers.Wait()
	watch, events := client.Watch(ctx, "key", clientv3.WithRev(1)), 0
	must(client.Put(ctx, "key", "end"))
	for last := ""; last != "end"; {
		for _, event := range (<-watch).Events {
			events, last = events+1, string(event.Kv.Value)
		}
	}
	fmt.Println(alone, missing[0]+missing[1]+missing[2]+missing[3], events-1)
}
GO
export GOPATH="$workdir/go" GOCACHE="$workdir/cache" GOFLAGS=-modcacherw
{ go mod init findings && go get github.com/k3s-io/kine/pkg/drivers/sqlite@v0.17.8 && go build -o puts .; } >log 2>&1 ||
  cannot_run "failed to build kine 0.17.8 (requires Go 1.25 and a C compiler): $(tail -1 log)"
seen=$(timeout 100 ./puts 127.0.0.1:$((20000 + RANDOM % 10000)) 2>>log) || cannot_run "$(tail -1 log)"
read -r alone missing events <<<"$seen"
echo "kine 0.17.8, acknowledged puts that were lost: $alone of 50 with 1 client, $missing of 200 with 4 concurrent clients;" \
  "a watch from the first revision received $events of 250"
[ "$alone" = 0 ] && [ "$missing" -gt 0 ] && [ "$events" -lt 250 ] || { echo "behavior changed"; exit 1; }
echo "reproduced: acknowledged puts are lost"
