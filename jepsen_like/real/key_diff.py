"""Name the keys that differ between real members whose hashes differ."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from tercet.core.errors import TercetError
from tercet.core.wire.proto.kv_pb2 import KeyValue
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.checkers.state_diff import describe_rows
from tercet.sim.faults.operator import with_login

_KEYS_MAX: Final = 20_000


async def differing_keys(clients: Mapping[str, RpcClient], revision: int = 0) -> str:
    """Return a suffix for a message: "; " and the first keys that differ, or "" if none is known to.

    Values appear only as checksums, because the cluster may hold other applications' data. A member that does
    not respond, or has too many keys to compare, is left out.

    Args:
        clients: An unopened client for each member, by name. They are closed afterward.
        revision: The revision to compare. 0 means each member's latest.
    """
    states: dict[str, dict[str, str]] = {}
    for name, unopened in clients.items():
        with suppress(TercetError):
            async with unopened as client:
                read = partial(
                    client.get, b"\0", range_end=b"\0", limit=_KEYS_MAX, revision=revision, serializable=True
                )
                response = await with_login(client, read)
                if not response.more:
                    states[name] = _describe_keys(response.kvs)
    differences = describe_rows(states)
    return f"; {differences}" if differences else ""


def _describe_keys(kvs: Iterable[KeyValue]) -> dict[str, str]:
    """Return the metadata and the value's checksum of each key as text, by the key's printable name."""
    descriptions = {}
    for kv in kvs:
        key = kv.key.decode(errors="backslashreplace")
        checksum = zlib.crc32(kv.value)
        descriptions[f"key {key!r}"] = (
            f"(mod {kv.mod_revision}, version {kv.version}, lease {kv.lease:x}, CRC {checksum:08x})"
        )
    return descriptions
