#!/usr/bin/env bash
# Software: etcd3gw 2.8.0 and aetcd 1.0.0 (Python), etcd 3.4.23
# Expected: `with client.lock(name):` runs its block only while holding the lock, and waits or raises if another client
#   holds it.
# Observed: Both libraries run the block without the lock: etcd3gw immediately, aetcd after 10 s. The context manager
#   calls acquire() and ignores its False result.
# Impact: Two clients are in the critical section at the same time. Tests with short blocks do not show this.
# Workaround: Instead of `with`, call acquire() (in a loop with etcd3gw, with timeout=None with aetcd), and call
#   release() in a `finally`.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check aetcd==1.0.0 etcd3gw==2.8.0 || cannot_run "failed to install packages from PyPI"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

env/bin/python - "$port" <<'PYTHON'
import asyncio
import sys
import aetcd
import etcd3gw

port = int(sys.argv[1])


def inside_both():
    """Return whether each of two clients holds the lock while both are inside their blocks."""
    one, two = (etcd3gw.client(host="127.0.0.1", port=port) for _ in range(2))
    with one.lock("job", ttl=60) as first, two.lock("job", ttl=60) as second:
        return first.is_acquired(), second.is_acquired()


async def inside_both_async():
    async with aetcd.Client(port=port) as one, aetcd.Client(port=port) as two:
        async with one.lock(b"task", ttl=60) as first, two.lock(b"task", ttl=60) as second:
            return await first.is_acquired(), await second.is_acquired()


found = inside_both(), asyncio.run(inside_both_async())
print(f"both clients are inside the block; lock held: etcd3gw 2.8.0 {found[0]}, aetcd 1.0.0 {found[1]}")
if found != ((True, False), (True, False)):
    sys.exit("behavior changed")
print("reproduced: the second client enters the block without the lock")
PYTHON
