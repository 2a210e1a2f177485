#!/usr/bin/env bash
# Software: etcd Go client 3.7.4 (experimental/recipes), etcd 3.4.23
# Expected: Barrier.Wait() returns when the barrier is released, or returns an error if it cannot keep waiting.
# Observed: Wait() returns nil while the barrier is still held, at the first etcd restart or lost connection after a
#   compaction. Its watch resumes from the revision at which the wait began, etcd rejects that revision as compacted,
#   and Wait() treats the end of the watch as the awaited event.
# Impact: All waiters proceed together. Waits shorter than about an hour, as in any test, never show this.
# Workaround: After Wait() returns, check whether the key still exists and wait again if it does. The double barrier in
#   the same package uses the same wait function.
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
cat >main.go <<'GO'
package main

import (
	"fmt"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
	recipe "go.etcd.io/etcd/client/v3/experimental/recipes"
)

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:]})
	if err != nil {
		panic(err)
	}
	barrier := recipe.NewBarrier(client, "migration")
	if err := barrier.Hold(); err != nil {
		panic(err)
	}
	fmt.Println("held")
	fmt.Println("open:", barrier.Wait())
}
GO
export GOPATH="$workdir/go" GOCACHE="$workdir/cache" GOFLAGS=-modcacherw
{ go mod init findings && go get go.etcd.io/etcd/client/v3@v3.7.4 && go build -o wait .; } >log 2>&1 || cannot_run "failed to install Go client 3.7.4: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
ctl() { ETCDCTL_API=3 usr/bin/etcdctl --endpoints $url "$@"; }
start() {
  usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer >>log 2>&1 &
  etcd=$! pids="$! $pids"
  for _ in $(seq 300); do curl -sf $url/health >/dev/null && return; sleep 0.1; done
  cannot_run "etcd did not respond: $(tail -1 log)"
}
restart() { kill $etcd; wait $etcd || true; start; sleep 10; }

start
./wait $url >output 2>>log &
pids="$! $pids"
for _ in $(seq 300); do grep -q held output && break; sleep 0.1; done
sleep 2
restart
first=$(tail -1 output)
for number in 1 2 3; do ctl put other $number >>log; done
ctl compact 5 >>log
restart
seen="$first; $(tail -1 output); $(ctl get migration --keys-only | head -1)"
echo "etcd Go client 3.7.4, waiter output after an etcd restart; after a compaction and a restart; barrier key: $seen"
[ "$seen" = "held; open: <nil>; migration" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a held barrier releases its waiters"
