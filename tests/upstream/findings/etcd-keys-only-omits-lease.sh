#!/usr/bin/env bash
# Software: etcd 3.7.4, compared with 3.6.17
# Expected: A Range with keys_only omits the values and nothing else. etcd 3.6.17 returns each key's lease.
# Observed: etcd 3.7.4 serves keys_only from its in-memory index, which has no leases, so every key appears to have
#   none. With sort_target VALUE the same request takes the old path and returns the lease.
# Impact: A lock recipe that recognizes contenders by their lease sees none.
# Workaround: Do not use keys_only when the lease matters.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
post() { curl -sf "$url/v3/$1" -d "$2"; }
lease_in() { post kv/range "{\"key\": \"aw==\"$1}" | sed -n 's/.*"lease": *"\([0-9]*\)".*/\1/p' | grep . || echo none; }
seen=
for version in 3.6.17 3.7.4; do
  mkdir "$workdir/$version"; cd "$workdir/$version"
  { go mod init finding && go get -tool "go.etcd.io/etcd/server/v3@v$version" && go build -o etcd go.etcd.io/etcd/server/v3; } \
    >log 2>&1 || cannot_run "etcd $version needs Go 1.26: $(tail -1 log)"
  ./etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
  server=$!
  for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
  post lease/grant '{"ID": 7, "TTL": 600}' >/dev/null || cannot_run "etcd $version does not respond: $(tail -1 log)"
  post kv/put '{"key": "aw==", "value": "dg==", "lease": 7}' >/dev/null
  plain=$(lease_in ''); keys=$(lease_in ', "keys_only": true'); sorted=$(lease_in ', "keys_only": true, "sort_target": "VALUE"')
  echo "etcd $version, lease of the key: $plain in a plain range, $keys with keys_only, $sorted with keys_only sorted by value"
  seen="$seen$plain $keys $sorted;"
  kill $server; wait $server 2>/dev/null || true; server=
done
[ "$seen" = "7 7 7;7 none 7;" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: etcd 3.7.4 omits the lease from keys_only ranges"
