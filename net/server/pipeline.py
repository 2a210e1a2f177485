"""Streams whose requests are served concurrently and answered in order, such as lease renewals.

A request is passed to its handler when it arrives, without waiting for the responses to earlier ones.
Requests that arrive together form one ``RequestBatch``, which shares the cost of a call.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec
import trio

from tercet.core.rpc_errors import RpcError, Status
from tercet.net.common.tasks import in_background

from ..common.call import StreamCall
from ..replica.future import Future
from .traffic.monitor import EMBEDDED, remote_of

#: Requests of a gateway or in-process stream that await their responses. Flow control limits a gRPC stream.
_UNANSWERED_MAX: Final = 10_000


class StreamClient:
    """The ``Client`` of one stream, so that it never waits for the reads or responses of its connection.

    Args:
        connection: Identifies the streams that count as one client at a shared limit. None: only this one.
        remote: The client's address.
    """

    __slots__ = ("_connection", "remote")

    is_behind = False  # the stream applies backpressure itself

    def __init__(self, connection: object = None, remote: str = EMBEDDED) -> None:
        self.remote = remote
        self._connection = connection

    @property
    def party(self) -> object:
        """The key under which shared limits count this stream."""
        return self if self._connection is None else self._connection

    def when_drained(self, callback: Callable[[], None]) -> None:
        """See ``net.common.call.Client``."""
        callback()


class RequestBatch(msgspec.Struct, eq=False):
    """Consecutive requests of one stream. The handler calls ``complete`` or ``fail``.

    It is a ``UnaryCall`` whose ``message`` is the first request, so it is admitted and authenticated as one.
    ``done`` is called once, when ``responses`` and ``error`` are set.
    """

    messages: Sequence[bytes]
    metadata: Mapping[str, str]
    client_common_name: str
    client: StreamClient
    deadline: float | None
    done: Callable[[], None]
    responses: Sequence[bytes] = ()
    error: RpcError | None = None
    responded: bool = False  # also set if the stream has ended

    @property
    def remote(self) -> str:
        """The client's address."""
        return self.client.remote

    @property
    def message(self) -> bytes:
        """The first request."""
        return self.messages[0]

    def complete(self, responses: Sequence[bytes], error: RpcError | None = None) -> None:
        """Set the responses, unless the batch has been completed or abandoned already.

        Without an ``error``, there is one response per request. With one, there are responses only to the
        first requests, after which the error ends the stream.
        """
        if not self.responded:
            assert error is not None or len(responses) == len(self.messages)
            self.responses = responses
            self.error = error
            self.responded = True
            self.done()

    def reply(self, message: bytes) -> None:
        """Respond to a batch of one request."""
        self.complete((message,))

    def reply_in_parts(self, parts: Sequence[bytes]) -> None:
        """Like ``reply``."""
        self.reply(b"".join(parts))

    def fail(self, code: int, message: str) -> None:
        """End the stream with an error, after the responses to earlier batches."""
        self.complete((), RpcError(Status(code), message))


class PipelinedStream:
    """A ``StreamHandler`` that passes requests to ``handler`` as they arrive. The first error ends it.

    Requests behind the one that fails may have taken effect. The gRPC server recognizes this type and calls
    ``handler`` itself, which saves two tasks per stream (``net.server.grpc.streams``).
    """

    def __init__(self, handler: Callable[[RequestBatch], None]) -> None:
        self.handler = handler

    async def __call__(self, stream: StreamCall) -> None:
        """Serve a stream of the gateway or of an in-process client, with one request per batch."""
        sender, unanswered = trio.open_memory_channel[tuple[RequestBatch, Future[None]]](_UNANSWERED_MAX)
        client = StreamClient(remote=remote_of(stream))
        open_batches: set[RequestBatch] = set()

        async def start_requests() -> None:
            """Pass each request to the handler, and queue it so that the responses are sent in order."""
            with sender:
                while (message := await stream.receive()) is not None:
                    finished: Future[None] = Future()
                    batch = RequestBatch(
                        messages=(message,),
                        metadata=stream.metadata,
                        client_common_name=stream.client_common_name,
                        client=client,
                        deadline=None,
                        done=partial(finished.set, None),
                    )
                    open_batches.add(batch)
                    self.handler(batch)
                    # Avoid the checkpoint of ``send`` while the channel has room. Requests that have arrived
                    # together then reach the handler in one step, and share a call to the leader.
                    try:
                        sender.send_nowait((batch, finished))
                    except trio.WouldBlock:
                        await sender.send((batch, finished))

        try:
            async with in_background(start_requests):
                async for batch, finished in unanswered:
                    await finished.wait()
                    open_batches.remove(batch)
                    if batch.error is not None:
                        raise batch.error.fresh()
                    await stream.send(*batch.responses)
        finally:
            for batch in open_batches:
                batch.responded = True  # the stream has ended, so the handler may abandon the batch
