#!/usr/bin/env bash
# Software: etcd-client-py 0.5.1 (bindings to the Rust etcd client), etcd 3.4.23
# Expected: `async with client.with_lock(EtcdLockOption(lock_name=b"migration")):` holds the lock until the block exits.
#   Forced release is controlled by the ttl option, which is not set here.
# Observed: Without a ttl, the client requests the lock without a lease. etcd then creates its own 60 s lease, which is
#   never renewed. Rust's client.lock(name, None) and any request to /v3/lock/lock without a lease do the same.
# Impact: After 60 s another client acquires the lock while the block is still running, and the block exits without an
#   error. Work that finishes within 60 s, as in tests, is safe.
# Workaround: Pass a ttl longer than the work can ever take, or request the lock with your own lease and renew it.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check etcd-client-py==0.5.1 || cannot_run "failed to install etcd-client-py 0.5.1 from PyPI"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

cat >locks.py <<'PYTHON'
"""Print whether a second client acquires a held lock, with a ttl of 10 minutes and without a ttl."""
import asyncio
import sys
from etcd_client import Client, EtcdLockOption


async def shared(name, **options):
    holders = 0

    async def hold(seconds):
        nonlocal holders
        async with Client([sys.argv[1]]).with_lock(EtcdLockOption(lock_name=name, **options)):
            holders += 1
            alone = holders == 1
            await asyncio.sleep(seconds)
            holders -= 1
        return not alone

    first = asyncio.create_task(hold(80))
    while not holders:
        await asyncio.sleep(0.1)
    second = await hold(0)
    await first
    return second


async def main():
    print(*await asyncio.gather(shared(b"lent", ttl=600), shared(b"held")))


asyncio.run(main())
PYTHON
seen=$(timeout 300 env/bin/python locks.py $url 2>>log) || cannot_run "$(tail -1 log)"
echo "etcd-client-py 0.5.1, lock held for 80 s while a second client waits; two holders (with a ttl, without): $seen"
[ "$seen" = "False True" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the lock is lost after 60 s"
