"""A watch that returns raw responses and resumes after a lost connection.

The client library's ``Watch`` only yields events, but the commands also print headers, progress notifications
and cancellations.
"""

from __future__ import annotations

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.client import RpcClient

__all__ = ["RawWatch"]

PATH = "/etcdserverpb.Watch/Watch"
RETRY_SECONDS = 0.1  # Fixed: only a pause between attempts.
_PROGRESS = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()).SerializeToString()


class RawWatch:
    """One watch on a dedicated stream. Only one task at a time may call ``receive``.

    Args:
        client: An open, authenticated client.
        create: The watch request. Its ``start_revision`` advances as responses arrive.
    """

    def __init__(self, client: RpcClient, create: rpc.WatchCreateRequest) -> None:
        self._client = client
        self._create = create
        self._call: Call | None = None
        self._progress_wanted = 0  # requested before the stream existed

    async def receive(self) -> rpc.WatchResponse:
        """Wait for the next response, skipping successful creation responses.

        Open the stream if there is none. If it ends or its connection is lost, resume on the next endpoint.

        Raises:
            RpcError: The server rejected the watch with a non-retryable error.
        """
        while True:
            try:
                if self._call is None:
                    connection = await self._client.connection()
                    self._call = connection.start(PATH, self._client.metadata)
                    request = rpc.WatchRequest(create_request=self._create)
                    self._call.send(request.SerializeToString())
                    for _ in range(self._progress_wanted):
                        self._call.send(_PROGRESS)
                    self._progress_wanted = 0
                message = await self._call.receive()
            except RpcError as error:
                if not self._client.stream_may_reopen(error):
                    raise
                message = None
            except TercetError:
                message = None
            if message is None:
                await self._reconnect()
                continue
            response = rpc.WatchResponse.FromString(message)
            self._advance(response)
            if not response.created or response.canceled:
                return response

    def request_progress(self) -> None:
        """Request a progress notification."""
        if self._call is None or self._call.ended:
            self._progress_wanted += 1
        else:
            self._call.send(_PROGRESS)

    def close(self) -> None:
        """Cancel the stream."""
        if self._call is not None:
            self._call.cancel()
            self._call = None

    async def _reconnect(self) -> None:
        self.close()
        self._client.rotate()
        await self._client.world.clock.sleep(RETRY_SECONDS)

    def _advance(self, response: rpc.WatchResponse) -> None:
        """Move the start revision of the next stream past everything that ``response`` covers."""
        start = self._create.start_revision
        if response.events:
            self._create.start_revision = response.events[-1].kv.mod_revision + 1
        elif not start or not (response.created or response.canceled):
            # The watch has started at the header's revision, or this is a progress notification. The header
            # of any other response without events may be ahead of events that have yet to arrive.
            self._create.start_revision = max(start, response.header.revision + 1)
