"""The gateway's ``StreamCall`` implementation. Unary calls use ``loopback_call``.

A streaming method runs in the connection's task: each JSON value in the body is a request, and each response
is one line. As in etcd, a line is one HTTP chunk or one WebSocket frame, because clients such as OpenStack's
etcd3gw parse each chunk as a JSON document.

A chunk or a frame begins with its size. A long line is therefore converted to JSON twice: once to measure it,
and again as the client reads it. Keeping the JSON instead could take many times the memory of the response.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing
from typing import Final, NamedTuple, TypeAlias

import trio

from tercet.core.rpc_errors import RpcError
from tercet.core.wire.services import Method
from tercet.net.common.response_memory import Account
from tercet.net.common.work_budget import WorkBudget

from ...common.call import StreamHandler
from .errors import ErrorFormat, GatewayFailure
from .json_stream import json_chunks

#: Returns at least one further request, or None at the end of the stream.
More: TypeAlias = Callable[[], Awaitable["list[bytes] | None"]]
_WATCH: Final = "/etcdserverpb.Watch/Watch"
#: Estimated work to serve a request. One body can contain thousands of them.
_MESSAGE_SECONDS: Final = 20e-6  # Fixed: time on this host's CPU.


class LineWriter(NamedTuple):
    """Sends each line as one HTTP chunk or one WebSocket frame."""

    #: Takes a whole line.
    write: Callable[[bytes], Awaitable[None]]
    #: Takes the size of a line in bytes, and its pieces. Both include the final newline.
    write_in_pieces: Callable[[int, AsyncIterator[bytes]], Awaitable[None]]


class StreamingCall:
    """A ``StreamCall`` that reads requests from the body and writes one JSON object per line.

    A watch stays open after the body ends; other streams see a half-close.
    """

    client_common_name = ""  # as in etcd, the gateway authenticates by token only

    def __init__(
        self,
        budget: WorkBudget,
        method: Method,
        errors: ErrorFormat,
        messages: list[bytes],
        metadata: Mapping[str, str],
        remote: str,
        writer: LineWriter,
        more: More | None = None,
        *,
        account: Account | None = None,
    ) -> None:
        """Create a call that ``run`` passes to its handler.

        Args:
            messages: The serialized requests that have arrived so far.
            more: Supplies the further requests of a WebSocket. None: there are no others.
            account: Is charged for the responses. None: the caller has no connection.
        """
        self.account = account
        self.metadata = metadata
        self.path = method.path
        self.remote = remote
        self.deadline: float | None = None
        self.status: tuple[int, str] | None = None  # the code and the message, once the call has ended
        self.sent = 0  # responses
        self._budget = budget
        self._method = method
        self._errors = errors
        self._messages = deque(messages)
        self._writer = writer
        self._receive_more = more
        self._is_mid_line = False
        self._handler_scope = trio.CancelScope()

    async def receive(self) -> bytes | None:
        """Return the next serialized request, or None if the client has sent its last one."""
        await trio.lowlevel.checkpoint_if_cancelled()
        await self._budget.reserve(_MESSAGE_SECONDS)
        while not self._messages and self._receive_more is not None:
            try:
                requests = await self._receive_more()
            except GatewayFailure as failure:
                # Do not raise through the service: its nursery would wrap the error in an ExceptionGroup.
                self.finish(failure.code, failure.message)
                await trio.sleep_forever()
            if requests is None:
                return None
            self._messages.extend(requests)
        if self._messages:
            return self._messages.popleft()
        if self._method.path == _WATCH:  # it stays open until the client disconnects
            await trio.sleep_forever()
        return None

    async def send(self, *messages: bytes) -> None:
        """Write each serialized response as one line of JSON, and wait while the client does not read."""
        for message in messages:
            # Measure the line first, because its chunk or frame begins with its size.
            line_bytes = 0
            async with aclosing(self._line_pieces(message)) as pieces:
                async for last_piece in pieces:
                    line_bytes += len(last_piece)
            await trio.lowlevel.checkpoint_if_cancelled()  # while the stream can still end with an error line
            self.sent += 1
            self._is_mid_line = True
            if line_bytes == len(last_piece):  # the line is one piece, so it need not be converted again
                await self._writer.write(last_piece)
            else:
                async with aclosing(self._line_pieces(message)) as pieces:
                    await self._writer.write_in_pieces(line_bytes, pieces)
            self._is_mid_line = False

    async def _line_pieces(self, message: bytes) -> AsyncGenerator[bytes, None]:
        """Yield the line of a response in pieces, converting them on demand within the work budget."""
        async with aclosing(json_chunks(self._budget, self._method.response, deque((message,)))) as chunks:
            # Each chunk waits for the next one, so that the end of the line can be appended to the last.
            text = '{"result":' + await anext(chunks)
            async for following in chunks:
                yield text.encode()
                text = following
        yield f"{text}}}\n".encode()

    def finish(self, code: int = 0, message: str = "") -> None:
        """End the call with a status, and cancel its handler. Only the first status counts."""
        if self.status is None:
            self.status = (int(code), message)
            self._handler_scope.cancel()

    async def run(self, handler: StreamHandler) -> None:
        """Run the handler to completion. An error after the first response is sent as the last line.

        Raises:
            GatewayFailure: The call failed before its first response.
            ConnectionError: The call ended within a line, so the caller must close the connection.
        """
        with self._handler_scope:
            try:
                await handler(self)
            except RpcError as error:
                self.status = (int(error.code), error.message)
        if self._is_mid_line:  # the client would take any further bytes for the rest of that line
            raise ConnectionError("the stream ended within a response")
        code, message = self.status or (0, "")
        if code == 0:  # OK
            return
        if self.sent == 0:
            raise GatewayFailure(code, message, streaming=True)
        await self._writer.write(self._errors.stream_line(code, message))
