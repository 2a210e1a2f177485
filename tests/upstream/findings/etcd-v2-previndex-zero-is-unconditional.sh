#!/usr/bin/env bash
# Software: etcd 3.4.23 (v2 API)
# Expected: A PUT with prevIndex=0 fails if the key exists, because no node has index 0. A program that tracks the last
#   index it saw, starting with 0 for "none yet", is therefore safe.
# Observed: 0 means "no condition". The write is applied unconditionally, and the response action is "set" instead of
#   "compareAndSwap". A DELETE with prevIndex=0 deletes the key.
# Impact: Two programs that start at the same time overwrite each other's value.
# Workaround: For "none yet", send prevExist=false and omit prevIndex.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --enable-v2 --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

outcome() { sed 's/^{"\(action\|errorCode\)":"\{0,1\}\([A-Za-z0-9]*\).*/\2/'; }
key=$url/v2/keys/leader
curl -s $key -XPUT -d value=first >/dev/null
one=$(curl -s "$key?prevIndex=1" -XPUT -d value=second | outcome)
zero=$(curl -s "$key?prevIndex=0" -XPUT -d value=second | outcome)
gone=$(curl -s "$key?prevIndex=0" -XDELETE | outcome)
echo "etcd 3.4.23, a key that exists: PUT with prevIndex=1: $one, with prevIndex=0: $zero; DELETE with prevIndex=0: $gone"
[ "$one $zero $gone" = "101 set delete" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: prevIndex=0 is treated as no condition"
