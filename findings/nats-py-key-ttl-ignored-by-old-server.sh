#!/usr/bin/env bash
# Software: nats-py 2.17.0, nats-server 2.9.10 (Debian 12)
# Expected: A key created with create(key, value, msg_ttl=1) expires after 1 s, or the call fails if the server does not
#   support per-key TTLs.
# Observed: nats-py raises nothing, and the key never expires. The TTL is sent as a header, which servers before 2.11 do
#   not recognize and store like any other. The library does not check the version that the server reported.
# Impact: A lock or leader key created this way is never released when its holder dies.
# Workaround: Create the bucket with KeyValueConfig(limit_marker_ttl=1), for which the library checks the version and
#   raises an error. Do not use a larger value: see nats-py-expiry-marker-blocks-create.sh. Alternatively, set a
#   bucket-wide TTL with KeyValueConfig(ttl=...), which all servers support.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'nats-server=2.9.10*' >log 2>&1 || cannot_run "failed to install nats-server 2.9.10 from Debian: $(tail -1 log)"
dpkg -x nats-server_*.deb . || cannot_run "dpkg failed to extract the package"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check nats-py==2.17.0 || cannot_run "failed to install nats-py 2.17.0 from PyPI"
port=$((20000 + RANDOM % 10000))
usr/sbin/nats-server --jetstream --store_dir data --addr 127.0.0.1 --port $port >log 2>&1 &
server=$!

cat >lifetimes.py <<'PYTHON'
"""Print whether a key still exists long after a per-key TTL of 1 s, and after a bucket TTL of 1 s."""
import asyncio
import sys
import nats
from nats.js.api import KeyValueConfig
from nats.js.errors import KeyNotFoundError


async def stays(store, **lifetime):
    await store.create("leader", b"me", **lifetime)
    await asyncio.sleep(5)
    try:
        await store.get("leader")
    except KeyNotFoundError:
        return False
    return True


async def main():
    client = await nats.connect(f"nats://127.0.0.1:{sys.argv[1]}", connect_timeout=30)
    stream = client.jetstream(timeout=30)
    own = await stream.create_key_value(KeyValueConfig(bucket="own"))
    whole = await stream.create_key_value(KeyValueConfig(bucket="whole", ttl=1))
    print(await stays(own, msg_ttl=1), await stays(whole))
    await client.close()


asyncio.run(main())
PYTHON
seen=$(timeout 100 env/bin/python lifetimes.py $port 2>>log) || cannot_run "$(tail -1 log)"
echo "nats-py 2.17.0 and nats-server 2.9.10, key exists after 5 s (per-key TTL of 1 s, bucket TTL of 1 s): $seen"
[ "$seen" = "True False" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a key outlives its TTL"
