#!/usr/bin/env bash
# Software: etcd 3.4.23
# Expected: A snapshot of a cluster that exceeded its quota, restored into a new cluster with a much larger
#   --quota-backend-bytes, accepts writes.
# Observed: The nearly empty cluster rejects writes with "database space exceeded", and /health reports false. The alarm
#   is stored in the database and restored with the keys, under the ID of a member that may never have belonged to this
#   cluster. etcd does not check whether the alarm still applies.
# Impact: A supervisor that monitors /health restarts the member repeatedly.
# Workaround: Run `etcdctl alarm disarm` after a restore and after raising the quota.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
start() { # NAME, QUOTA
  usr/bin/etcd --name "$1" --data-dir "$1" --quota-backend-bytes "$2" --listen-client-urls $url --advertise-client-urls $url \
    --listen-peer-urls $peer --initial-advertise-peer-urls $peer --initial-cluster "$1=$peer" >log 2>&1 &
  server=$!
  for _ in $(seq 300); do curl -s $url/health | grep -q health && return; sleep 0.1; done
  cannot_run "etcd did not respond: $(tail -1 log)"
}
ctl() { usr/bin/etcdctl --endpoints $url "$@" 2>&1 | grep -o 'OK\|database space exceeded' | sort -u || true; }

start small 1000000
head -c 400000 /dev/zero | tr '\0' x >large
for number in $(seq 20); do # until the quota is exceeded
  full=$(ctl put "large$number" <large)
  [ "$full" = OK ] || break
  sleep 0.2
done
[ "$full" = "database space exceeded" ] || cannot_run "etcd did not exceed its quota; last result: $full"
usr/bin/etcdctl --endpoints $url snapshot save saved >log 2>&1 || cannot_run "snapshot: $(tail -1 log)"
kill $server; wait $server || true; server=
usr/bin/etcdctl snapshot restore saved --data-dir roomy --name roomy --initial-cluster "roomy=$peer" \
  --initial-advertise-peer-urls $peer --initial-cluster-token roomy >log 2>&1 || cannot_run "restore: $(tail -1 log)"
start roomy 8000000000
size=$(du -k roomy/member/snap/db | cut -f1)
restored=$(ctl put small value) health=$(curl -s $url/health)
usr/bin/etcdctl --endpoints $url alarm disarm >/dev/null
disarmed=$(ctl put small value)
echo "etcd 3.4.23, restored with an 8 GB quota, $size kB used: '$restored', $health; after alarm disarm: '$disarmed'"
[ "$restored/$disarmed" = "database space exceeded/OK" ] && [[ $health = *'"false"'* ]] || { echo "behavior changed"; exit 1; }
echo "reproduced: a nearly empty restored cluster reports that its quota is exceeded"
