#!/usr/bin/env bash
# Software: etcd 3.4.23 (v2 API)
# Expected: GET /v2/keys/apple?wait=true&waitIndex=N returns the first change to /apple at or after index N.
# Observed: If a directory whose path is a string prefix of the key (/app) was deleted since N, etcd returns that
#   deletion as if it included /apple. Only the event history is matched this way; a watcher that waits for future
#   events is not notified.
# Impact: Clients that resume with waitIndex after a reconnect treat an existing key as deleted.
# Workaround: Check the event's key. A deletion applies only if the watched key equals it, or starts with it followed by
#   a slash.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd-server 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port
./usr/bin/etcd --enable-v2 --data-dir data --listen-client-urls $url --advertise-client-urls $url \
  --listen-peer-urls http://127.0.0.1:$((port + 1)) --initial-advertise-peer-urls http://127.0.0.1:$((port + 1)) \
  --initial-cluster default=http://127.0.0.1:$((port + 1)) >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

keys=$url/v2/keys
index() { sed 's/.*"node":{[^}]*"modifiedIndex":\([0-9]*\).*/\1/'; }
curl -s $keys/apple -XPUT -d value=here >/dev/null
since=$(curl -s $keys/app/x -XPUT -d value=1 | index)
curl -s "$keys/app?recursive=true" -XDELETE >/dev/null
event=$(curl -s -m 5 "$keys/apple?wait=true&waitIndex=$since" || true)
now=$(curl -s $keys/apple)
echo "event:   ${event:-none within 5 s}"
echo "current: $now"
case "$event $now" in
  *'"action":"delete","node":{"key":"/app","dir":true'*'"value":"here"'*) ;;
  *) echo "behavior changed: etcd no longer returns the deletion of /app"; exit 1 ;;
esac
echo "reproduced: etcd 3.4.23 sent the deletion of /app to a watch on /apple"
