#!/usr/bin/env bash
# Software: etcd 3.4.23 (`etcd gateway`)
# Expected: The gateway forwards connections to a running etcd. If both start at boot, the gateway works as soon as etcd
#   does.
# Observed: If one connection, such as a health check, arrives before etcd is up, the gateway closes all connections for
#   1 minute without trying etcd, even if it has no other endpoint.
# Impact: One of two identical gateways can work while the other does not. A rolling restart in which the members
#   restart within that minute has the same effect.
# Workaround: Pass --retry-delay 1s.
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
port=$((20000 + RANDOM % 10000)); host=127.0.0.1; url=http://$host:$port; peer=http://$host:$((port + 1))
early=$((port + 2)) quiet=$((port + 3)) quick=$((port + 4))
gateway() { usr/bin/etcd gateway start --endpoints $host:$port --listen-addr "$host:$1" "${@:2}" >"log.$1" 2>&1 & pids="$pids $!"; }
gateway $early; gateway $quiet; gateway $quick --retry-delay 1s
responds() { curl -s -m 5 "http://$host:$1/health" | grep -q true && echo yes || echo no; }
for at in $early $quiet $quick; do
  for _ in $(seq 100); do grep -q "ready to proxy" "log.$at" && break; sleep 0.1; done
done
[ "$(responds $early) $(responds $quick)" = "no no" ] || cannot_run "a gateway responded before etcd was started"

usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
pids="$pids $!"
for _ in $(seq 300); do [ "$(responds $port)" = yes ] && break; sleep 0.1; done
sleep 10
found="$(responds $port) $(responds $early) $(responds $quiet) $(responds $quick)"
echo "etcd 3.4.23, up for 10 s; responds (etcd, gateway contacted early, gateway not contacted, gateway with --retry-delay 1s): $found"
[ "$found" = "yes no yes yes" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: one early connection makes the gateway unavailable"
