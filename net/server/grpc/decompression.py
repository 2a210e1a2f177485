"""Decompresses the requests of one connection within the member's limits on work and memory.

A message is measured first, and then waits for memory as an uncompressed one of that size would
(``net.common.request_memory``). Only then is its content kept.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from tercet.core.rpc_errors import TOO_MANY_REQUESTS
from tercet.core.wire.compression import Compressed, decompress, measure
from tercet.core.wire.http2.streams import Stream, UnaryRequest
from tercet.net.common.request_memory import HOLD_SECONDS, Upload
from tercet.net.world import World

from .large_requests import LargeRequests


class Decompressor:
    """Raises ``RpcRejected`` if a message is invalid, exceeds ``limit`` bytes, or gets no memory in time."""

    def __init__(self, world: World, large_requests: LargeRequests, limit: int) -> None:
        self._world = world
        self._large_requests = large_requests
        self._limit = limit
        self._turn = trio.Lock()  # a connection has thousands of streams, and zlib's state takes 40 KiB

    async def decompress_request(self, request: UnaryRequest) -> None:
        """Replace the message of a unary request with its content, which counts until the response."""
        assert isinstance(request.message, Compressed)
        request.message = await self._decompress(
            request.message, lambda size: self._large_requests.upload_of(request, size)
        )
        self._large_requests.update()  # a call that may block returns its memory now

    async def decompress_message(self, stream: Stream, message: Compressed) -> bytes:
        """Return the content of a message of a streaming call. It counts only until then."""
        uploads: list[Upload] = []

        def begin(size: int) -> Upload:
            uploads.append(self._large_requests.begin_arrived(stream.head, size))
            return uploads[0]

        try:
            return await self._decompress(message, begin)
        finally:
            for upload in uploads:
                self._large_requests.account.release(upload)

    async def _decompress(self, message: Compressed, upload_for: Callable[[int], Upload]) -> bytes:
        async with self._turn:
            size = await self._world.budget.run(measure(message, self._limit))
        if size > self._large_requests.free_bytes:
            await self._reserve(upload_for(size), size)
        async with self._turn:
            return await self._world.budget.run(decompress(message))

    async def _reserve(self, upload: Upload, size: int) -> None:
        """Wait until the upload may hold ``size`` bytes, but not for longer than its account keeps it."""
        granted = trio.Event()
        upload.on_granted = granted.set
        self._large_requests.account.request(upload, size)
        if upload.allowed < size:
            with self._world.clock.timeout(HOLD_SECONDS):
                await granted.wait()
        if upload.allowed < size:
            raise TOO_MANY_REQUESTS.fresh()
