#!/usr/bin/env bash
# Software: etcd 3.4.23
# Expected: A Range with count_only and min_mod_revision N returns the number of keys modified since revision N. Without
#   count_only, the same request returns exactly those keys.
# Observed: etcd returns the number of all keys in the range. It applies the four revision filters (minimum and maximum,
#   mod and create) to the returned keys after counting. count_only returns no keys, so the filters have no effect.
# Impact: `count` is always the unfiltered total, even in a response that contains filtered keys.
# Workaround: Request keys_only with the filter and count the returned keys.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

for name in one two three four five; do usr/bin/etcdctl --endpoints $url put "job/$name" waiting >/dev/null; done
since=$(usr/bin/etcdctl --endpoints $url put job/two done -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')
base64() { printf %s "$1" | command base64; }
range() { # send a revision-filtered Range over job/ with one extra field
  curl -s $url/v3/kv/range -d "{\"key\": \"$(base64 job/)\", \"range_end\": \"$(base64 job0)\", \"min_mod_revision\": $since, $1}"
}
returned=$(range '"keys_only": true' | grep -o '"key":' | wc -l)
counted=$(range '"count_only": true' | sed 's/.*"count":"\([0-9]*\)".*/\1/')
echo "etcd 3.4.23, 5 keys, 1 modified since revision $since: $returned returned, $counted counted"
[ "$returned" = 1 ] && [ "$counted" = 5 ] || { echo "behavior changed"; exit 1; }
echo "reproduced: count_only includes keys that the filter excludes"
