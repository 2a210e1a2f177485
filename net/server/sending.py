"""Sending to a client in steps that show the progress of a slow one (``net.common.response_memory``)."""

from __future__ import annotations

from typing import Final

import trio

from tercet.net.world import Connection

#: Much less than ``response_memory.PROGRESS_BYTES``.
_WAIT_BYTES: Final = 16 << 10


async def send_some(connection: Connection, data: memoryview) -> int:
    """Send at least one byte of ``data``, and return how many were sent. Raises like ``send_all``.

    It blocks for at most ``_WAIT_BYTES`` at a time, so that the caller sees the progress of a slow client.
    """
    if len(data) > _WAIT_BYTES:
        await trio.lowlevel.checkpoint()
        if sent := connection.try_send(bytes(data)):
            return sent
    await connection.send_all(bytes(data[:_WAIT_BYTES]))
    return min(len(data), _WAIT_BYTES)
