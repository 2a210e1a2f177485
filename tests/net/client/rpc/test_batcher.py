"""``CallBatcher`` against servers that send malformed responses or none."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.rpc.batcher import CallBatcher, ClientSession, Target
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.errors import ConnectionLost, RequestTimedOut
from tercet.net.client.rpc.response import framed
from tercet.net.real.world import RealClock


class MalformedConnection:
    """A connection that responds to its first two requests together, with the same message."""

    def __init__(self, response: bytes) -> None:
        self.response = response
        self.calls: list[Call] = []

    def start(self, path: str, metadata: Any = ()) -> Call:
        return Call(self, 1)  # type: ignore[arg-type]  # what a call needs of a connection

    def probe_during(self, call: Call, *request: object) -> None:
        pass

    def pump(self, call: Call) -> None:
        self.calls.append(call)
        if len(self.calls) == 2:
            for one in self.calls:
                one.feed(framed(self.response))
                one.finish(None)

    def cancel(self, call: Call) -> None:
        assert call.ended


class SilentConnection:
    """A connection that never responds."""

    def __init__(self) -> None:
        self.calls: list[Call] = []

    def start(self, path: str, metadata: Any = ()) -> Call:
        self.calls.append(Call(self, 1))  # type: ignore[arg-type]
        return self.calls[-1]

    def probe_during(self, call: Call, *request: object) -> None:
        pass

    def pump(self, call: Call) -> None:
        pass

    def cancel(self, call: Call) -> None:
        call.finish(ConnectionLost("the call was cancelled"))


def test_request_is_cancelled_when_all_its_callers_time_out() -> None:
    """Otherwise the request would keep a retired connection open."""
    connection = SilentConnection()

    async def main() -> None:
        batcher, session = CallBatcher(connection, RealClock()), ClientSession()

        async def call() -> None:
            with pytest.raises(RequestTimedOut):
                await batcher.call(Target("counter", "add"), "[]", (), 0.01, session, 0, session.begin())

        async with trio.open_nursery() as callers:
            for _ in range(3):
                callers.start_soon(call)

    trio.run(main)
    assert connection.calls and all(call.ended for call in connection.calls)


@pytest.mark.parametrize("response", [b"\xff", b"\x12\x01\xff"])
def test_malformed_response_fails_each_call_but_not_the_connection(response: bytes) -> None:
    messages: list[str] = []

    async def main() -> None:
        batcher, session = CallBatcher(MalformedConnection(response), RealClock()), ClientSession()

        async def call() -> None:
            with pytest.raises(RpcError) as raised:
                await batcher.call(Target("counter", "add"), "[]", (), 5.0, session, 0, session.begin())
            messages.append(raised.value.message)

        async with trio.open_nursery() as callers:
            for _ in range(3):
                callers.start_soon(call)

    trio.run(main)
    assert sorted(messages) == [f"expected one message with results for {calls} calls" for calls in (1, 2, 2)]


def test_request_reports_the_oldest_pending_command() -> None:
    """A higher number would let the cluster discard a result that a retry still needs."""
    session, message = ClientSession(), rpc.Session()
    finished, oldest, newest = (session.begin() for _ in range(3))
    del session.pending[finished]
    session.identify(message, 7, [newest])
    assert message == rpc.Session(id=7, sequences=[newest], first_pending=oldest)
