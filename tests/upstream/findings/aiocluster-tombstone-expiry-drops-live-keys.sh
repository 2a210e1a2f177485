#!/usr/bin/env bash
# Software: aiocluster 1.1.0 (Python 3.13 or later; set PYTHON to select it)
# Expected: All nodes converge on the keys that a node has set and not deleted.
# Observed: When the owner's tombstone for one key expires, a peer that has not yet expired its own copy drops every key
#   of that owner with an older version, including the live ones. It never requests them again, because its highest
#   version is current. The tombstone lives for 2 hours by default, and for 3 s here.
# Impact: Long-lived keys disappear from other nodes, without a network fault or an error.
# Workaround: Never delete a key; overwrite it with an empty value.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
"${PYTHON:-python3}" -m venv env && env/bin/pip install -q --disable-pip-version-check aiocluster==1.1.0 || exit 2

cat >check.py <<'PYTHON'
import asyncio
import socket
from aiocluster import Cluster, Config, NodeId


def config(name, seeds, interval):
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = free.getsockname()
    return Config(NodeId(name, 1, address), seed_nodes=seeds, gossip_interval=interval, marked_for_deletion_grace_period=3)


async def main():
    first = config("owner", [], 0.1)
    async with Cluster(first) as owner, Cluster(config("peer", [first.node_id.gossip_advertise_addr], 1)) as peer:
        def view():
            return "kept" in peer.snapshot().node_states[owner.self_node_id].key_values

        owner.set("kept", "value")
        await asyncio.sleep(3)
        before = view()
        for tick in range(100):
            owner.set(f"temporary{tick}", "value")
            owner.delete(f"temporary{tick}")
            await asyncio.sleep(0.1)
        await asyncio.sleep(5)
        print(before, view(), owner.get("kept"))


asyncio.run(main())
PYTHON
result=$(env/bin/python check.py 2>log) || { echo "cannot run: $(tail -1 log)" >&2; exit 2; }
echo "aiocluster 1.1.0, the peer has the key before and after other keys were deleted; the owner's value: $result"
[ "$result" = "True False value" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the peer dropped a key that was never deleted"
