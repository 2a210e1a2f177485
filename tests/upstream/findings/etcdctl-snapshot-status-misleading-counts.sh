#!/usr/bin/env bash
# Software: etcdctl 3.4.23
# Expected: `etcdctl snapshot status` reports the revision of a snapshot and its number of keys, which an operator can
#   compare with the cluster to validate a backup.
# Observed: "revision" is the revision of the newest change still in the file. After deletions and a compaction it is
#   lower than the cluster's, and can be 0. "total keys" counts every record in the file, including each retained
#   version of a key, members and settings, so it never equals the number of keys.
# Impact: A valid backup looks stale, although it restores to the correct revision.
# Workaround: Restore the backup to a separate cluster and compare "revision" and "count" from
#   `etcdctl get "" --prefix --keys-only -w json` on both.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=$url
start() { # DIRECTORY
  usr/bin/etcd --data-dir "$1" --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
  server=$!
  for _ in $(seq 300); do curl -sf $url/health | grep -q true && return; sleep 0.1; done
  cannot_run "etcd did not respond: $(tail -1 log)"
}
ctl() { usr/bin/etcdctl "$@" 2>>log || cannot_run "etcdctl $1: $(tail -1 log)"; }
number() { sed "s/.*\"$1\":\([0-9]*\).*/\1/"; }
status() { # FILE: print the snapshot's revision and total key count
  local json; json=$(ctl snapshot status "$1" -w json)
  echo "$(number revision <<<"$json") $(number totalKey <<<"$json")"
}
revision() { ctl get key -w json | number revision; }

start data
for value in 1 2 3 4 5; do ctl put key $value >/dev/null; done
ctl snapshot save one >>log
one=$(status one)
ctl del key >/dev/null
ctl compact --physical "$(revision)" >/dev/null
ctl snapshot save none >>log
none=$(status none) cluster=$(revision)
kill $server; wait $server || true; server=
ctl snapshot restore none --data-dir restored --name default --initial-cluster default=$peer --initial-advertise-peer-urls $peer >>log
start restored
restored=$(revision)
echo "etcdctl 3.4.23, snapshot revision and total keys: 1 key written 5 times: $one; no keys at revision $cluster: $none;" \
  "revision after restore: $restored"
[ "${one% *}" = 6 ] && [ "${one#* }" -ge 6 ] && [ "${none% *}" = 0 ] && [ "${none#* }" -ge 1 ] && [ "$cluster $restored" = "7 7" ] ||
  { echo "behavior changed"; exit 1; }
echo "reproduced: a valid snapshot with no keys at revision 7 is reported as revision 0 with a nonzero key count"
