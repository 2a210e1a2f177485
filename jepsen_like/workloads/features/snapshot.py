"""Save a snapshot as an administrator would, and read the keys directly from the file."""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

from tercet.core.errors import OutcomeUnknown
from tercet.core.etcd.snapshot import Import
from tercet.core.mvcc.record import value_of
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.values import KeyValue

if TYPE_CHECKING:
    from tercet.net.client.rpc.client import RpcClient

_PATH: Final = "/etcdserverpb.Maintenance/Snapshot"
_HASH_BYTES: Final = 32


async def save_keys(client: RpcClient, prefix: bytes) -> tuple[int, tuple[KeyValue[bytes], ...]]:
    """Take a snapshot. Return its last revision and its keys with this prefix, sorted.

    Raises:
        TercetError: The RPC failed; ``OutcomeUnknown`` if it timed out.
        ValueError: The file does not end with its hash.
    """
    pieces: list[bytes] = []
    clock = client.world.clock
    call = None
    try:
        with clock.timeout(client.request_timeout):
            connection = await client.connection()
            call = connection.start(_PATH, client.metadata)
            call.send(rpc.SnapshotRequest().SerializeToString(), end=True)
        # The timeout applies to each message, because other workloads determine the size of the snapshot.
        while call is not None:  # None: connecting has timed out
            with clock.timeout(client.request_timeout) as scope:
                message = await call.receive()
            if scope.cancelled_caught:
                break
            if message is None:
                return _keys_in(b"".join(pieces), prefix)
            pieces.append(rpc.SnapshotResponse.FromString(message).blob)
    finally:
        if call is not None:
            call.cancel()
    raise OutcomeUnknown("timed out waiting for the snapshot")


def _keys_in(file: bytes, prefix: bytes) -> tuple[int, tuple[KeyValue[bytes], ...]]:
    """Check the hash of a snapshot file, and return what ``save_keys`` returns."""
    if sha256(file[:-_HASH_BYTES]).digest() != file[-_HASH_BYTES:]:
        raise ValueError(f"a snapshot of {len(file)} bytes does not end with its hash")
    saved = Import(lambda offset, length: file[offset : offset + length], len(file) - _HASH_BYTES)
    newest = {record.key: record for record in saved.records() if record.key.startswith(prefix)}
    rows = []
    for key, record in sorted(newest.items()):
        if record.version:  # 0 marks a deletion
            value = value_of(record.data or b"")
            rows.append(
                KeyValue(
                    key, value, record.create_revision, record.mod_revision, record.version, record.lease
                )
            )
    return saved.last_revision(), tuple(rows)
