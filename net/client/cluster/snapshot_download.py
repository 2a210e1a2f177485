"""Download a snapshot with the Trio client. ``snapshot_receiver`` checks and stores the responses."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import trio

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.real.part_file import PartFile

from .snapshot_receiver import SNAPSHOT_PATH, STALL_SECONDS, Download, SnapshotFile, SnapshotReceiver

if TYPE_CHECKING:
    from ..rpc.channel import Call
    from ..rpc.client import RpcClient


async def save_snapshot(client: RpcClient, path: str) -> int:
    """See ``Client.save_snapshot``. An embedded member may share the loop, so a thread does all file I/O."""
    offload = client.world.disk.offload
    file = await offload(partial(PartFile, path))
    try:
        download = await download_snapshot(client, file, allow_stale=False)
        await offload(file.finish)
    finally:
        with trio.CancelScope(shield=True):
            await offload(file.close)
    return download.revision


async def download_snapshot(
    client: RpcClient, file: SnapshotFile, *, allow_stale: bool, allow_corrupt: bool = False
) -> Download:
    """Write a snapshot of the connected member to ``file``. The caller discards the file on an error.

    The client must be open and authenticated. See ``SnapshotReceiver`` for the other arguments.

    Raises:
        SnapshotFailed: The snapshot may be stale or corrupt, the member stopped sending it, or it is damaged.
        TercetError: The member is unreachable, or it rejected or ended the call.
    """
    receiver = SnapshotReceiver(file, allow_stale=allow_stale, allow_corrupt=allow_corrupt)
    if not allow_stale:
        with receiver.reading():
            receiver.revision_min = await _read_current_revision(client)
    with client.opening("the snapshot stream"):
        connection = await client.connection()
    call = connection.start(SNAPSHOT_PATH, (*client.metadata, *receiver.metadata))
    try:
        with receiver.streaming():
            call.send(rpc.SnapshotRequest().SerializeToString(), end=True)
            while (message := await _receive(client, call, receiver)) is not None:
                if receiver.receive(message):
                    await client.world.disk.offload(receiver.write)
    finally:
        call.cancel()
    return await client.world.disk.offload(receiver.finish)


async def _read_current_revision(client: RpcClient) -> int:
    """Wait until the member is current, and return its revision."""
    return (await client.get(b"\0", count_only=True)).header.revision


async def _receive(client: RpcClient, call: Call, receiver: SnapshotReceiver) -> bytes | None:
    """Return the next message, or None after the last one."""
    seconds = max(STALL_SECONDS, client.request_timeout)
    with client.world.clock.timeout(seconds):
        return await call.receive()
    raise receiver.stalled(seconds)
