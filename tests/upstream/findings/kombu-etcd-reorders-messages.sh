#!/usr/bin/env bash
# Software: kombu 5.7.0, python-etcd 0.4.5, etcd 3.4.23
# Expected: kombu's etcd transport (Celery's `etcd://`) is FIFO, like its other transports. Messages are stored in etcd
#   under sequentially numbered keys.
# Observed: Messages arrive in arbitrary order, which differs between runs. kombu takes the last entry of an unsorted
#   listing, and the etcd v2 API lists the children of a directory in no particular order.
# Impact: Under steady load, a message can starve for as long as others keep arriving.
# Workaround: Use another broker if order or latency matters. python-etcd's read(..., sorted=True) returns the entries
#   in order, but kombu does not use it.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check kombu==5.7.0 python-etcd==0.4.5 || cannot_run "failed to install packages from PyPI"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --enable-v2 --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

env/bin/python - "$port" <<'PYTHON'
import sys
from kombu import Connection

with Connection(f"etcd://127.0.0.1:{sys.argv[1]}/") as connection:
    queue = connection.SimpleQueue("jobs")
    for number in range(12):
        queue.put(number)
    received = []
    for _ in range(12):
        message = queue.get(timeout=20)
        message.ack()
        received.append(message.payload)
print("kombu 5.7.0 on etcd 3.4.23: sent 0 to 11, received", *received)
if sorted(received) != list(range(12)) or received in (list(range(12)), list(range(12))[::-1]):
    sys.exit("behavior changed")
print("reproduced: messages are delivered out of order")
PYTHON
