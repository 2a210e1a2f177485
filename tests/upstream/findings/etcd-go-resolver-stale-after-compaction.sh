#!/usr/bin/env bash
# Software: etcd Go client 3.7.4 (naming/resolver), etcd 3.4.23
# Expected: A gRPC connection to "etcd:///mail" follows the endpoints registered under that name for as long as it is
#   open. The resolver watches the name, and the client resumes watches after each lost connection.
# Observed: Updates stop permanently at the first etcd restart or lost connection after a compaction. The watch resumes
#   from the revision of its last event, which has long been compacted because services rarely change. etcd rejects the
#   watch, and the resolver exits its loop without reporting an error.
# Impact: The connection keeps its old addresses until the process exits, and calls fail once the service moves. A
#   cluster without compaction, as in tests, never shows this.
# Workaround: Reopen such connections when calls keep failing, or monitor the client log for "watch failed".
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
cat >main.go <<'GO'
package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
)

var background = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// serve starts a server with only the gRPC health service and registers it as the sole endpoint of "mail".
func serve(services endpoints.Manager) *grpc.Server {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	server := grpc.NewServer()
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())
	go server.Serve(listener)
	if err := services.AddEndpoint(background, "mail/1", endpoints.Endpoint{Addr: listener.Addr().String()}); err != nil {
		panic(err)
	}
	return server
}

// responds reports whether a health check succeeds within 20 s.
func responds(connection *grpc.ClientConn) bool {
	limited, end := context.WithTimeout(background, 20*time.Second)
	defer end()
	_, err := grpc_health_v1.NewHealthClient(connection).Check(limited, &grpc_health_v1.HealthCheckRequest{}, grpc.WaitForReady(true))
	return err == nil
}

func main() {
	client := must(clientv3.New(clientv3.Config{Endpoints: os.Args[1:], DialTimeout: 30 * time.Second}))
	open := func() *grpc.ClientConn {
		return must(grpc.NewClient("etcd:///mail", grpc.WithResolvers(must(resolver.NewBuilder(client))),
			grpc.WithTransportCredentials(insecure.NewCredentials())))
	}
	services := must(endpoints.NewManager(client, "mail"))
	server, connection := serve(services), open()
	fmt.Println(responds(connection))
	for round := 0; round < 2; round++ {
		if round == 1 {
			must(client.Put(background, "other", "work"))
			latest := must(client.Put(background, "other", "more work"))
			must(client.Compact(background, latest.Header.Revision))
		}
		fmt.Println("restart etcd")
		fmt.Scanln()
		server.Stop()
		server = serve(services)
		fmt.Println(responds(connection))
	}
	fmt.Println(responds(open()))
}
GO
export GOPATH="$workdir/go" GOCACHE="$workdir/cache" GOFLAGS=-modcacherw
{ go mod init findings && go get go.etcd.io/etcd/client/v3@v3.7.4 && go mod tidy && go build -o calls .; } >log 2>&1 ||
  cannot_run "failed to install Go client 3.7.4: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
start() {
  usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer >>log 2>&1 &
  pids=$!
  for _ in $(seq 300); do curl -sf $url/health >/dev/null && return; sleep 0.1; done
  cannot_run "etcd did not respond: $(tail -1 log)"
}
start
mkfifo resume
timeout 200 ./calls $url <resume >output 2>>log &
calls=$!
exec 3>resume
for restarts in 1 2; do
  for _ in $(seq 600); do [ "$(grep -c restart output)" = $restarts ] && break; sleep 0.1; done
  kill $pids; wait $pids || true
  start
  echo >&3
done
wait $calls || cannot_run "$(tail -1 log)"
seen=$(grep -v restart output | paste -sd' ')
echo "etcd Go client 3.7.4, call succeeds (initially; after an etcd restart and a service move; after a compaction and another" \
  "restart and move; on a new connection): $seen"
[ "$seen" = "true true false true" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the connection no longer receives address updates"
