#!/usr/bin/env bash
# Software: valkeyrie 1.0.0 (a common interface to etcd, Consul, Redis and ZooKeeper) with etcdv3 1.0.3, etcd 3.4.23
# Expected: Lock(ctx) returns an error if the context is canceled while another client holds the lock.
# Observed: With etcd it returns no error, as if it had acquired the lock. The channel that signals a lost lock is nil
#   and never fires. A context that reaches its deadline, which is the case that tests cover, does produce an error.
# Impact: A caller whose wait is canceled (a service that is shutting down, a request whose client disconnected) enters
#   the critical section concurrently with the holder.
# Workaround: Check ctx.Err() after each Lock, or treat a nil channel as an error.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
cat >main.go <<'GO'
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/kvtools/etcdv3"
	"github.com/kvtools/valkeyrie"
	"github.com/kvtools/valkeyrie/store"
)

// lock creates a new client and waits for the lock "deploy" until the context is done.
func lock(wait context.Context) (<-chan struct{}, error) {
	client, err := valkeyrie.NewStore(context.Background(), etcdv3.StoreName, os.Args[1:], &etcdv3.Config{ConnectionTimeout: 30 * time.Second})
	if err != nil {
		panic(err)
	}
	locker, err := client.NewLock(context.Background(), "deploy", &store.LockOptions{TTL: 10 * time.Minute})
	if err != nil {
		panic(err)
	}
	return locker.Lock(wait)
}

func main() {
	if lost, err := lock(context.Background()); lost == nil || err != nil {
		panic(err)
	}
	cancelled, cancel := context.WithCancel(context.Background())
	time.AfterFunc(2*time.Second, cancel)
	lost, err := lock(cancelled)
	late, end := context.WithTimeout(context.Background(), 2*time.Second)
	defer end()
	_, other := lock(late)
	fmt.Printf("%v, %v; %v", err, lost == nil, other)
}
GO
export GOPATH="$workdir/go" GOCACHE="$workdir/cache" GOFLAGS=-modcacherw
{ go mod init findings && go get github.com/kvtools/valkeyrie@v1.0.0 github.com/kvtools/etcdv3@v1.0.3 && go build -o locks .; } >log 2>&1 ||
  cannot_run "failed to install valkeyrie 1.0.0 with etcdv3 1.0.3: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

seen=$(timeout 60 ./locks 127.0.0.1:$port 2>>log) || cannot_run "$(tail -1 log)"
echo "valkeyrie 1.0.0 with etcdv3 1.0.3, lock held by another client (error after cancellation, channel is nil;" \
  "error after a deadline): $seen"
[ "$seen" = "<nil>, true; context deadline exceeded" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a canceled Lock call reports success"
