#!/usr/bin/env bash
# Software: etcdctl 3.4.23
# Expected: A cluster maintained by `etcdctl make-mirror` matches the source except for the latest writes, and can take
#   over if the source is lost.
# Observed: Keys are copied without their leases, so nothing deletes them once the source is gone. Keys deleted while
#   make-mirror was down also remain: on restart it copies all existing keys and deletes none.
# Impact: After a failover, locks stay held forever, dead leaders keep their leadership, and dead services stay
#   registered.
# Workaround: Delete leased keys before clients fail over or, better, keep them under separate prefixes that --prefix
#   excludes. Restart make-mirror only against an empty cluster, or use a snapshot, which includes leases.
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill -9 $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000)) first=127.0.0.1:$port second=127.0.0.1:$((port + 1))
start() {  # ADDRESS PEER_PORT
  usr/bin/etcd --data-dir "data-$2" --listen-client-urls "http://$1" --advertise-client-urls "http://$1" --listen-peer-urls "http://127.0.0.1:$2" \
    --initial-advertise-peer-urls "http://127.0.0.1:$2" --initial-cluster "default=http://127.0.0.1:$2" >>log 2>&1 &
  pids="$! $pids"
  for _ in $(seq 300); do curl -sf "http://$1/health" >/dev/null && return; sleep 0.1; done
  cannot_run "etcd did not respond: $(tail -1 log)"
}
ctl() { ETCDCTL_API=3 usr/bin/etcdctl --endpoints "$@"; }
wait_for_key() { for _ in $(seq 300); do [ -z "$(ctl "$1" get "$2" --prefix --keys-only)" ] || return 0; sleep 0.1; done; cannot_run "timed out waiting for $2 on $1"; }
mirror() {  # KEY: start make-mirror and wait until KEY reaches the second cluster
  ETCDCTL_API=3 usr/bin/etcdctl --endpoints $first make-mirror $second >>log 2>&1 &
  mirroring=$!; pids="$! $pids"
  wait_for_key $second "$1"
}
start $first $((port + 2)); lost=${pids%% *}
start $second $((port + 3))
ctl $first put old value >>log
ETCDCTL_API=3 usr/bin/etcdctl --endpoints $first lock deploy >>log 2>&1 &
holder=$!; pids="$! $pids"
wait_for_key $first deploy/
mirror old
wait_for_key $second deploy/
kill $mirroring; wait $mirroring 2>/dev/null || true
ctl $first del old >>log
ctl $first put new value >>log
mirror new
kill -9 $lost $mirroring $holder
wait $lost $mirroring $holder 2>/dev/null || true

deleted=$(ctl $second get old --print-value-only)
lease=$(ctl $second get deploy/ --prefix --write-out fields | sed -n 's/^"Lease" : //p')
lock=$(ETCDCTL_API=3 timeout 5 usr/bin/etcdctl --endpoints $second lock deploy echo free 2>>log || echo held)
echo "etcdctl 3.4.23, source cluster and lock holder killed: the lock on the mirror is $lock (lease of its key: $lease);" \
  "the key deleted while make-mirror was down has the value '$deleted'"
[ "$lock, $lease, $deleted" = "held, 0, value" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the mirror keeps orphaned locks and deleted keys"
