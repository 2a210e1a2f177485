"""Record the requests that real workers send to a real cluster, and disturb those of one kind."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple, TypeAlias

import pytest
import trio

from tercet.core.errors import TercetError
from tercet.net.client.machines.calls import call_machine
from tercet.net.client.recipes.work import worker
from tercet.net.client.rpc.client import RpcClient

Send: TypeAlias = Callable[[], Awaitable[Any]]
#: Runs instead of a request. It may send that request.
Fault: TypeAlias = Callable[[Send], Awaitable[Any]]


class Request(NamedTuple):
    kind: str  # "poll", "join", "fetch" or "report"
    lease: int
    sent_at: float
    arguments: tuple[Any, ...]  # those after the lease


class WorkerRequests:
    """The requests of all workers in a simulated world. ``faults`` is by kind."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sent: list[Request] = []
        self.faults: dict[str, Fault] = {}
        call = RpcClient.call

        def poll(client: RpcClient, path: str, request: Any, *args: Any, **options: Any) -> Awaitable[Any]:
            send = partial(call, client, path, request, *args, **options)
            return self._send(send, "poll", request.worker) if path == worker.ATTEMPTS else send()

        def call_method(client: RpcClient, method: Any, args: Any, *rest: Any, **options: Any) -> Any:
            send = partial(call_machine, client, method, args, *rest, **options)
            return self._send(send, method.name.partition(".")[2], *args)

        monkeypatch.setattr(RpcClient, "call", poll)
        monkeypatch.setattr(worker, "call_machine", call_method)

    async def _send(self, send: Send, kind: str, lease: int, *arguments: Any) -> Any:
        self.sent.append(Request(kind, lease, time.monotonic(), arguments))
        return await (self.faults[kind](send) if kind in self.faults else send())

    def of(self, kind: str) -> list[Request]:
        return [request for request in self.sent if request.kind == kind]

    def hold(self, kind: str) -> Callable[[], None]:
        """Delay the requests of one kind until the returned function is called."""
        released = trio.Event()

        async def wait(send: Send) -> Any:
            await released.wait()
            return await send()

        self.faults[kind] = wait
        return released.set

    def fail(self, kind: str, error: TercetError, *, is_applied: bool = False) -> None:
        """Fail the requests of one kind. With ``is_applied``, only their responses are lost."""

        async def fail(send: Send) -> None:
            await trio.lowlevel.checkpoint()
            if is_applied:
                await send()
            raise error.with_traceback(None)

        self.faults[kind] = fail


async def until(condition: Callable[[], object], seconds: float = 10) -> None:
    """Wait for a condition in simulated time."""
    deadline = trio.current_time() + seconds
    while not condition():
        assert trio.current_time() < deadline
        await trio.sleep(0.05)
