#!/usr/bin/env bash
# Software: etcd 3.7.4
# Expected: HashKV with revision 0 hashes the current revision, so its result changes after a write.
# Observed: After a successful compaction at revision 0, HashKV with revision 0 returns the same hash after
#   further writes. HashKV with an explicit revision still follows the data.
# Impact: A comparison of members by their default HashKV can report agreement without covering their data.
# Workaround: Pass the current revision to HashKV, or do not compact at revision 0.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
{ go mod init finding && go get -tool go.etcd.io/etcd/server/v3@v3.7.4 && go build -o etcd go.etcd.io/etcd/server/v3; } \
  >log 2>&1 || cannot_run "etcd 3.7.4 needs Go 1.26: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
./etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
post() { curl -sf -m 10 "$url/v3/$1" -d "$2"; }
put() { post kv/put '{"key": "aw==", "value": "dg=="}' >/dev/null; }
hash_at() { post maintenance/hashkv "{\"revision\": $1}" | sed -n 's/.*"hash": *\([0-9]*\).*/\1/p'; }

put || cannot_run "etcd does not respond: $(tail -1 log)"
a=$(hash_at 0); put; b=$(hash_at 0)
post kv/compaction '{"revision": 0, "physical": true}' >/dev/null; sleep 1
put; c=$(hash_at 0); e=$(hash_at 4); put; d=$(hash_at 0); f=$(hash_at 5)
echo "revision 0, around a put: $a and $b before the compaction, $c and $d after it; revisions 4 and 5: $e and $f"
[ "$a" != "$b" ] && [ -n "$c" ] && [ "$c" = "$d" ] && [ "$e" != "$f" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: after a compaction at revision 0, HashKV of the current revision no longer changes"
