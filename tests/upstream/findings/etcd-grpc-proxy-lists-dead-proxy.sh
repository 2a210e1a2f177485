#!/usr/bin/env bash
# Software: etcd 3.4.23 (`etcd grpc-proxy`)
# Expected: Proxies started with --resolver-prefix and --resolver-ttl advertise all live proxies to clients. The entry
#   of a dead proxy expires with its lease, and MemberList stops returning it.
# Observed: The entry expires, but a proxy that has seen it keeps listing it for as long as it runs. The proxy looks up
#   a deletion by address, and delete events carry no address.
# Impact: Clients that sync their endpoints keep dialing the dead proxy.
# Workaround: Read the entries under the prefix directly, or restart the other proxies after one is permanently removed.
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
export ETCDCTL_API=3
port=$((20000 + RANDOM % 10000)); host=127.0.0.1; url=http://$host:$port
./usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url \
  --listen-peer-urls http://$host:$((port + 1)) --initial-advertise-peer-urls http://$host:$((port + 1)) \
  --initial-cluster default=http://$host:$((port + 1)) >log 2>&1 &
pids=$!
ctl() { local at=$1; shift; ./usr/bin/etcdctl --endpoints "$host:$at" "$@"; }
until_true() { for _ in $(seq 300); do "$@" && return; sleep 0.1; done; return 1; }
healthy() { ctl $port endpoint health >/dev/null 2>&1; }
until_true healthy || cannot_run "etcd did not respond: $(tail -1 log)"

for at in $((port + 2)) $((port + 3)); do
  ./usr/bin/etcd grpc-proxy start --endpoints $host:$port --listen-addr $host:$at --advertise-client-url $host:$at \
    --resolver-prefix proxies --resolver-ttl 2 >log.$at 2>&1 &
  pids="$pids $!"
done
last=$!
listed() { ctl $((port + 2)) member list 2>/dev/null | grep -c "$host"; }
entries() { ctl $port get --prefix proxies/ --keys-only | grep -c "$host" || true; }
both() { [ "$(listed)" = 2 ]; }
one_entry() { [ "$(entries)" = 1 ]; }
until_true both || cannot_run "the proxies did not discover each other: $(tail -1 log.$((port + 2)))"
kill -9 $last
until_true one_entry || cannot_run "the entry of the dead proxy did not expire"
sleep 3
echo "entries in the cluster: $(entries); proxies listed by the surviving proxy: $(listed)"
both || { echo "behavior changed: the dead proxy is no longer listed"; exit 1; }
echo "reproduced: the grpc-proxy of etcd 3.4.23 keeps listing a dead proxy"
