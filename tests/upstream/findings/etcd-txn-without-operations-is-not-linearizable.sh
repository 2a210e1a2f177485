#!/usr/bin/env bash
# Software: etcd 3.4.23
# Expected: A transaction is linearizable unless the client asks for serializable reads, so a member without a quorum
#   does not evaluate its conditions.
# Observed: A member evaluates a transaction that has conditions but no operations on its own state. Without a quorum,
#   it still responds SUCCESS, while the same transaction with a get in it times out.
# Impact: A holder that tests "does my lock key still exist?" with a bare condition can get a stale yes.
# Workaround: Add one linearizable read to either branch.
set -euo pipefail
workdir=$(mktemp -d); servers=()
trap 'kill -9 "${servers[@]}" 2>/dev/null || true; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000))
for number in 0 1; do
  url=http://127.0.0.1:$((port + number)); peer=http://127.0.0.1:$((port + 2 + number))
  usr/bin/etcd --name m$number --data-dir data$number --listen-client-urls $url --advertise-client-urls $url \
    --listen-peer-urls $peer --initial-advertise-peer-urls $peer \
    --initial-cluster m0=http://127.0.0.1:$((port + 2)),m1=http://127.0.0.1:$((port + 3)) >>log 2>&1 &
  servers+=($!)
done
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=http://127.0.0.1:$port
usr/bin/etcdctl --command-timeout 30s --dial-timeout 30s put lock mine >>log 2>&1 || cannot_run "etcdctl: $(tail -1 log)"
{ kill -9 "${servers[1]}"; wait "${servers[1]}"; } 2>/dev/null || true

run() { printf "$1" | { usr/bin/etcdctl --command-timeout 2s txn 2>>log || echo "no result"; } | head -1; }
bare=$(run 'value("lock") = "mine"\n\n\n\n')
with_get=$(run 'value("lock") = "mine"\n\nget lock\n\n\n')
echo "etcd 3.4.23, 1 of 2 members up: only a condition: $bare; with a get: $with_get"
[ "$bare; $with_get" = "SUCCESS; no result" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a transaction without operations needs no quorum"
