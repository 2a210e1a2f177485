#!/usr/bin/env bash
# Software: etcd 3.4.23 (`etcd grpc-proxy`)
# Expected: Clients of a proxy with --namespace see a cluster of their own, with all keys under the prefix. A client
#   that holds "job" through `etcdctl lock` excludes one that requests "job" from the Lock service, as it does without
#   the proxy.
# Observed: Both acquire the lock. `etcdctl lock` builds its lock from keys, which get the prefix. Calls to the Lock
#   (and Election) service are forwarded unchanged and lock "job" outside the namespace, alongside other tenants' locks
#   of that name.
# Impact: One lock name has two holders.
# Workaround: Use only one kind of lock behind such a proxy, and include the prefix in names passed to the Lock service.
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check grpcio==1.86.1 || cannot_run "failed to install packages from PyPI"
port=$((20000 + RANDOM % 10000)); host=127.0.0.1; url=http://$host:$port; peer=http://$host:$((port + 1)); proxy=$host:$((port + 2))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
pids=$!
usr/bin/etcd grpc-proxy start --endpoints $host:$port --listen-addr $proxy --namespace tenant/ >log.proxy 2>&1 &
pids="$pids $!"
responds() { usr/bin/etcdctl --endpoints "$1" get some >/dev/null 2>&1; }
for at in $host:$port $proxy; do
  for _ in $(seq 100); do responds $at && break; sleep 0.1; done
  responds $at || cannot_run "no response from $at: $(tail -1 log)"
done

cat >acquire.py <<'PYTHON'
"""Request the lock "job" from the Lock service. Print the name in the lock key, or "taken" on timeout."""
import sys
import grpc

lock = grpc.insecure_channel(sys.argv[1]).unary_unary("/v3lockpb.Lock/Lock")
try:
    response = lock(b"\x0a\x03job", timeout=2)  # LockRequest(name="job")
    print(response[response.index(b"job/"):].split(b"/")[0].decode())
except grpc.RpcError as error:
    print("taken" if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED else error)
PYTHON
held() { usr/bin/etcdctl --endpoints "$1" lock job env/bin/python acquire.py "$1"; } # request the lock while etcdctl holds it
direct=$(held $host:$port) through=$(held $proxy)
echo "etcd 3.4.23, etcdctl lock holds 'job'; Lock service result: directly '$direct', through the proxy '$through'"
[ "$direct" = taken ] && [ "$through" = job ] || { echo "behavior changed"; exit 1; }
echo "reproduced: one lock name has two holders"
