#!/usr/bin/env bash
# Software: etcd Go client 3.7.4 (experimental/recipes), etcd 3.4.23
# Expected: Queues with different names are independent: recipe.NewQueue(client, "mail") contains only entries enqueued
#   to "mail".
# Observed: Its consumer also dequeues entries from "mailbox", "mail-archive" and every other queue whose name starts
#   with "mail". Entries are stored at "NAME/TIME" but looked up by the prefix NAME. recipe.NewPriorityQueue appends the
#   slash and is not affected.
# Impact: Queues with the longer names silently lose their entries.
# Workaround: End each queue name with a delimiter that no other name has at that position: NewQueue(client, "mail/").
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
	"fmt"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
	recipe "go.etcd.io/etcd/client/v3/experimental/recipes"
)

// first enqueues one entry in each of two queues and returns the first entry dequeued from the second queue.
func first(client *clientv3.Client, otherName, name string) string {
	queue := recipe.NewQueue(client, name)
	if err := recipe.NewQueue(client, otherName).Enqueue("foreign"); err != nil {
		return err.Error()
	}
	if err := queue.Enqueue("own"); err != nil {
		return err.Error()
	}
	value, _ := queue.Dequeue()
	return value
}

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:]})
	if err != nil {
		panic(err)
	}
	fmt.Println(first(client, "mailbox", "mail"), first(client, "postbox/", "post/"))
}
GO
export GOPATH="$workdir/go" GOCACHE="$workdir/cache" GOFLAGS=-modcacherw
{ go mod init findings && go get go.etcd.io/etcd/client/v3@v3.7.4 && go build -o queues .; } >log 2>&1 || cannot_run "failed to install Go client 3.7.4: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

seen=$(timeout 60 ./queues $url 2>>log) || cannot_run "$(tail -1 log)"
echo "etcd Go client 3.7.4, first entry dequeued from 'mail' while 'mailbox' is not empty, then with a slash after both names: $seen"
[ "$seen" = "foreign own" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a queue dequeues the entries of another queue"
