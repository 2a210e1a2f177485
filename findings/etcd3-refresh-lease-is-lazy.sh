#!/usr/bin/env bash
# Software: etcd3 0.12.0 (Python), etcd 3.4.23
# Expected: client.refresh_lease(id) renews the lease, just as client.revoke_lease(id) revokes it.
# Observed: The call sends nothing and reports nothing. The method is a generator and renews the lease only when the
#   caller iterates over the result. Lease.refresh() in the same library does renew it.
# Impact: The lease expires and its keys are deleted, although the program calls refresh_lease every second.
# Workaround: Call list(client.refresh_lease(id)), or keep the Lease object and call its refresh().
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check etcd3==0.12.0 protobuf==3.20.3 || cannot_run "failed to install packages from PyPI"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

env/bin/python - "$port" <<'PYTHON'
import sys
import time
import etcd3

client = etcd3.client(port=int(sys.argv[1]))
called, iterated = client.lease(4), client.lease(4)
client.put("called", "here", lease=called)
client.put("iterated", "here", lease=iterated)
for _ in range(10):
    client.refresh_lease(called.id)
    list(client.refresh_lease(iterated.id))
    time.sleep(1)
left = [key for key in ("called", "iterated") if client.get(key)[0]]
print(f"etcd3 0.12.0, 2 keys with 4 s leases, refreshed for 10 s; remaining keys: {left}")
if left != ["iterated"]:
    sys.exit("behavior changed")
print("reproduced: refresh_lease does not renew the lease unless it is iterated")
PYTHON
