#!/usr/bin/env bash
# Software: etcd 3.4.23
# Expected: A transaction that returns an error has no effect, now or later. A transaction that marks an order as paid
#   and reads the price at revision 2 is rejected if that revision is compacted, and the order stays unpaid.
# Observed: The order is paid after the next restart, even after a clean shutdown. Only the member that received the
#   request executes the transaction's reads, and fails. The other members, and the same member when it replays its log,
#   skip the reads and apply the rest.
# Impact: In a 3-member cluster, two members apply the write immediately and permanently
#   (https://github.com/etcd-io/etcd/issues/18667). Members also diverge in 3.6.17, where a single member applies the
#   write after it is killed, however much later. Fixed in 3.7.
# Workaround: Read old revisions in a separate request, before the transaction that writes.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
start() {
  usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
  server=$!
  for _ in $(seq 300); do curl -sf $url/health >/dev/null && return; sleep 0.1; done
  cannot_run "etcd did not respond: $(tail -1 log)"
}
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=$url
ctl() { usr/bin/etcdctl "$@" 2>>errors || cannot_run "etcdctl $1: $(tail -1 errors)"; }

start
ctl put price 10 >>log; ctl put price 12 >>log; ctl compact 3 >>log
expected_error="required revision has been compacted"
error=$(printf '\nput order paid\nget price --rev=2\n\n\n' | usr/bin/etcdctl txn 2>&1 | grep -o "$expected_error\$" || true)
before=$(ctl get order --print-value-only)
sleep 2
kill $server; wait $server || true; server= # SIGTERM, as from systemctl
start
after=$(ctl get order --print-value-only)
echo "etcd 3.4.23: transaction error: '$error'; order before the restart: '$before'; after the restart: '$after'"
[ "$error/$before/$after" = "$expected_error//paid" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a rejected transaction is applied at the next restart"
