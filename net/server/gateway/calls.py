"""The gateway's ``StreamCall`` implementation. Unary calls use ``loopback_call``.

A streaming method runs in the connection's task: each JSON value in the body is a request, and each response
is one line.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from typing import Final, TypeAlias

import trio

from tercet.core.rpc_errors import RpcError
from tercet.core.wire.services import Method
from tercet.net.response_memory import Account
from tercet.net.work_budget import WorkBudget

from ...call import StreamHandler
from .errors import ErrorFormat, GatewayFailure
from .json_stream import json_chunks

__all__ = ["More", "StreamingCall"]

#: Returns at least one further request, or None at the end of the stream.
More: TypeAlias = Callable[[], Awaitable["list[bytes] | None"]]
_WATCH: Final = "/etcdserverpb.Watch/Watch"
#: Estimated work to serve a request. One body can contain thousands of them.
_MESSAGE_SECONDS: Final = 20e-6


class StreamingCall:
    """A ``StreamCall`` that reads requests from the body and writes one JSON object per line.

    A watch stays open after the body ends; other streams see a half-close. For a WebSocket, ``more`` supplies
    further requests, and ``write_part`` sends the fragments of a long line except for the last one.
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
        write: Callable[[bytes], Awaitable[None]],
        more: More | None = None,
        *,
        account: Account | None = None,
        write_part: Callable[[bytes], Awaitable[None]] | None = None,
    ) -> None:
        self.account = account
        self.metadata = metadata
        self.path = method.path
        self.remote = remote
        self.deadline: float | None = None
        self.status: tuple[int, str] | None = None
        self.sent = 0
        self._budget = budget
        self._method = method
        self._errors = errors
        self._messages = deque(messages)
        self._write = write
        self._write_part = write_part or write
        self._more = more
        self._is_mid_line = False
        self._ended = trio.CancelScope()

    async def receive(self) -> bytes | None:
        await trio.lowlevel.checkpoint_if_cancelled()
        await self._budget.reserve(_MESSAGE_SECONDS)
        while not self._messages and self._more is not None:
            try:
                found = await self._more()
            except GatewayFailure as failure:
                # Do not raise through the service: its nursery would wrap the error in an ExceptionGroup.
                self.finish(failure.code, failure.message)
                await trio.sleep_forever()
            if found is None:
                return None
            self._messages.extend(found)
        if self._messages:
            return self._messages.popleft()
        if self._method.path == _WATCH:
            await trio.sleep_forever()
        return None

    async def send(self, *messages: bytes) -> None:
        for message in messages:
            chunks = json_chunks(self._budget, self._method.response, deque((message,)))
            async with aclosing(chunks):
                text = '{"result":' + await anext(chunks)
                async for following in chunks:  # a long line is converted as the client reads it
                    self._is_mid_line = True
                    await self._write_part(text.encode())
                    text = following
            self.sent += 1
            self._is_mid_line = False
            await self._write(f"{text}}}\n".encode())

    def finish(self, code: int = 0, message: str = "") -> None:
        if self.status is None:
            self.status = (int(code), message)
            self._ended.cancel()

    async def run(self, handler: StreamHandler) -> None:
        """Run the handler to completion. An error after the first response is sent as the last line."""
        with self._ended:
            try:
                await handler(self)
            except RpcError as error:
                self.status = (int(error.code), error.message)
        code, message = self.status or (0, "")
        if code == 0:
            return
        if self._is_mid_line:
            await self._write(b"\n")
        elif not self.sent:
            raise GatewayFailure(code, message, streaming=True)
        await self._write(self._errors.stream_line(code, message))
