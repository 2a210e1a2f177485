#!/usr/bin/env bash
# Software: etcd 3.4.23 (`etcd grpc-proxy`)
# Expected: A serializable read through the proxy may be slightly stale, as on any member. The documentation states that
#   the proxy caches "when it does not break consistency requirements".
# Observed: The proxy caches the result of a serializable read for as long as it runs, unless a client writes the key or
#   reads it linearizably through the same proxy. It also caches the absence of a key.
# Impact: A client that polls for a key never sees it appear.
# Workaround: Do not use `--consistency=s` through a proxy unless all writers use that same proxy.
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000)); host=127.0.0.1; url=http://$host:$port; peer=http://$host:$((port + 1)); proxy=$host:$((port + 2))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
pids=$!
usr/bin/etcd grpc-proxy start --endpoints $host:$port --listen-addr $proxy >log.proxy 2>&1 &
pids="$pids $!"
ctl() { local at=$1; shift; usr/bin/etcdctl --endpoints $at "$@" 2>/dev/null; }
for at in $host:$port $proxy; do
  for _ in $(seq 100); do ctl $at get some >/dev/null && break; sleep 0.1; done
  ctl $at get some >/dev/null || cannot_run "no response from $at: $(tail -1 log)"
done

read_at() { ctl $1 get ready --print-value-only --consistency=$2; }
before=$(read_at $proxy s)
ctl $host:$port put ready yes >/dev/null
sleep 10
late=$(read_at $proxy s) member=$(read_at $host:$port s) linearizable=$(read_at $proxy l) after=$(read_at $proxy s)
echo "etcd 3.4.23, 10 s after the write: serializable read from the member: '$member'; from the proxy: '$late';" \
  "linearizable read from the proxy: '$linearizable'; next serializable read: '$after'"
[ "$before/$late/$member/$linearizable/$after" = //yes/yes/yes ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the proxy caches the absence of a key"
