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

PATH = "/etcdserverpb.Watch/Watch"
RETRY_SECONDS = 0.1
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
        self._create.fragment = True  # otherwise Tercet cancels the watch at a very large revision
        self._fragments: list[rpc.WatchResponse] = []  # of an incomplete response
        self._call: Call | None = None
        self._unsent_progress_requests = 0  # requested before the stream existed

    async def receive(self) -> rpc.WatchResponse:
        """Wait for the next complete response, skipping successful creation responses.

        Open the stream if there is none. If it ends or its connection is lost, resume on the next endpoint.

        Raises:
            RpcError: The server rejected the watch with a non-retryable error.
        """
        while True:
            message = await self._next_message()
            if message is None:
                await self._reconnect()
                continue
            response = rpc.WatchResponse.FromString(message)
            if response.fragment:
                self._fragments.append(response)
                continue
            if self._fragments and not response.canceled:
                events = [event for part in (*self._fragments, response) for event in part.events]
                response = rpc.WatchResponse(header=response.header, events=events)
            self._fragments.clear()
            self._advance_start_revision(response)
            only_confirms_creation = response.created and not response.canceled
            if not only_confirms_creation:
                return response

    async def _next_message(self) -> bytes | None:
        """Return the next message, or None if the stream has ended or has failed with a retryable error."""
        try:
            call = self._call
            if call is None:
                call = await self._open_stream()
            return await call.receive()
        except RpcError as error:
            if not self._client.stream_may_reopen(error):
                raise
            return None
        except TercetError:
            return None

    async def _open_stream(self) -> Call:
        """Create the watch on a new stream, and send the progress requests that have waited for one."""
        connection = await self._client.connection()
        self._call = connection.start(PATH, self._client.metadata)
        self._call.send(rpc.WatchRequest(create_request=self._create).SerializeToString())
        for _ in range(self._unsent_progress_requests):
            self._call.send(_PROGRESS)
        self._unsent_progress_requests = 0
        return self._call

    def request_progress(self) -> None:
        """Request a progress notification."""
        if self._call is None or self._call.ended:
            self._unsent_progress_requests += 1
        else:
            self._call.send(_PROGRESS)

    def close(self) -> None:
        """Cancel the stream."""
        self._fragments.clear()
        if self._call is not None:
            self._call.cancel()
            self._call = None

    async def _reconnect(self) -> None:
        self.close()
        self._client.rotate()
        await self._client.world.clock.sleep(RETRY_SECONDS)

    def _advance_start_revision(self, response: rpc.WatchResponse) -> None:
        """Move the start revision of the next stream past everything that ``response`` covers."""
        start = self._create.start_revision
        if response.events:
            self._create.start_revision = response.events[-1].kv.mod_revision + 1
            return
        # A watch without a start revision has started at the revision in the header of its first response.
        has_started_now = start == 0
        is_progress_notification = not response.created and not response.canceled
        # The header of any other response without events may be ahead of events that have yet to arrive.
        if has_started_now or is_progress_notification:
            self._create.start_revision = max(start, response.header.revision + 1)
