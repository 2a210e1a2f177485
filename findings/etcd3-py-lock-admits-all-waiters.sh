#!/usr/bin/env bash
# Software: etcd3-py 0.1.6, etcd 3.4.23
# Expected: `with client.Lock(name):` admits one caller at a time.
# Observed: When the holder releases the lock, all waiters enter. Each writes the lock's key unless that key already has
#   its own ID, so it overwrites the key of another holder. No fault is needed.
# Impact: The lock does not exclude two callers that wait for it, or that find it free at the same time.
# Workaround: Use client.lock(), which calls etcd's lock service.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check etcd3-py==0.1.6 || cannot_run "failed to install packages from PyPI"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

env/bin/python - "$port" <<'PYTHON'
import sys, time
from concurrent.futures import ThreadPoolExecutor
import etcd3

def new_lock():
    return etcd3.Client("127.0.0.1", int(sys.argv[1]), timeout=30).Lock("job")

def work(lock):
    """Return how many callers are inside the block, 1 s after this one has entered."""
    with lock:
        inside.add(lock)
        time.sleep(1)
        count = len(inside)
        time.sleep(1)
        inside.remove(lock)
    return count

inside = set()
locks = [new_lock() for _ in range(3)]
with ThreadPoolExecutor(3) as pool:
    with new_lock():
        waiters = [pool.submit(work, lock) for lock in locks]
        time.sleep(3)
        before = len(inside)
after = max(waiter.result() for waiter in waiters)
print(f"etcd3-py 0.1.6, waiters (out of 3) inside the block: {before} before the holder's release, {after} after it")
if (before, after) != (0, 3):
    print("behavior changed")
    sys.exit(1)
print("reproduced: all waiters hold the lock at the same time")
PYTHON
