#!/usr/bin/env bash
# Software: etcd 3.4.23 (JSON gateway)
# Expected: In a transaction, {"key": K, "result": "NOT_EQUAL", "value": V} compares the value, since it has no other
#   operand. Otherwise the gateway would return an error.
# Observed: Without "target": "VALUE", etcd compares the key's version with 0, the default for the absent version field.
#   The same applies to mod_revision, create_revision and lease.
# Impact: "value != V" is true for every existing key, whatever its value, so the write is applied. "value = V" is true
#   only for missing keys.
# Workaround: Always set the target, and test the branch that must not be taken.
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

key() { printf %s "$1" | base64; }
holds() { # print whether the comparison succeeds
  local response; response=$(curl -s $url/v3/kv/txn -d "{\"compare\": [$1]}")
  case $response in *'"succeeded":true'*) echo yes ;; *'"header"'*) echo no ;; *) echo "$response" ;; esac
}
usr/bin/etcdctl --endpoints $url put state locked >/dev/null
unless=$(holds "{\"key\": \"$(key state)\", \"result\": \"NOT_EQUAL\", \"value\": \"$(key locked)\"}")
targeted=$(holds "{\"key\": \"$(key state)\", \"result\": \"NOT_EQUAL\", \"value\": \"$(key locked)\", \"target\": \"VALUE\"}")
absent=$(holds "{\"key\": \"$(key nobody)\", \"value\": \"$(key locked)\"}")
echo "etcd 3.4.23, state=locked: 'state != locked' succeeds: $unless; with a target: $targeted; 'missing key = locked' succeeds: $absent"
[ "$unless $targeted $absent" = "yes no yes" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: without a target, the value is ignored"
