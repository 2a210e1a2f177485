#!/usr/bin/env bash
# Software: etcd and etcdctl 3.4.23
# Expected: A member started with --force-new-cluster from `ETCDCTL_API=2 etcdctl backup --with-v3` accepts writes.
# Observed: The member has all keys but does not apply its first v3 writes: one for each membership change and each
#   member start in the log. The backup omits those entries and renumbers the rest, but the database still records its
#   applied index in the old numbering.
# Impact: The clients of those writes never receive a response.
# Workaround: Use `etcdctl snapshot save` and `restore`, or write to any key after startup until a write is
#   acknowledged.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
ctl() { ETCDCTL_API=3 ./usr/bin/etcdctl --endpoints $url --command-timeout 2s "$@" 2>/dev/null; }
start() {
  ./usr/bin/etcd --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer "$@" >log 2>&1 &
  server=$!
  for _ in $(seq 300); do curl -sf $url/health | grep -q true && return; sleep 0.1; done
  cannot_run "etcd did not respond: $(tail -1 log)"
}
stop() { kill $server; wait $server || true; server=; }

for number in 1 2 3 4 5; do
  start --data-dir old
  ctl put "old$number" value >/dev/null || cannot_run "a write to etcd failed"
  stop
done
ETCDCTL_API=2 ./usr/bin/etcdctl backup --with-v3 --data-dir old --backup-dir new >log 2>&1 || cannot_run "backup: $(tail -1 log)"
start --data-dir new --force-new-cluster
echo "old keys present: $(ctl get old --prefix --keys-only | grep -c old)"
for number in 1 2 3 4 5 6; do
  echo "write $number: $(ctl put "new$number" value || echo "no response within 2 s")"
done
present=$(ctl get new --prefix --keys-only | grep new | tr '\n' ' ')
echo "new keys present: $present"
case $present in
  *new1*) echo "behavior changed: the first write after a start from the backup was applied"; exit 1 ;;
  *new6*) ;;
  *) echo "behavior changed: none of the 6 writes was applied"; exit 1 ;;
esac
echo "reproduced: etcd 3.4.23 does not apply the first writes after a start from etcdctl backup --with-v3"
