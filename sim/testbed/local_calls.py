"""Observe the requests of programs to their embedded members, which pass through no socket."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from tercet.net.client.rpc.channel import Call
from tercet.net.embed.in_process import StreamingCall, UnaryCall

from ..cluster import IS_IN_MEMBER
from ..engine.engine import SECOND
from ..story.wrapping import wrapped
from ..world.host import CURRENT_PROCESS
from .nemesis import TestbedNemesis

__tracebackhide__ = True  # hide these frames in pytest tracebacks


@dataclass
class LocalCall:
    """One message to an embedded member, and the next one from it. Positions index the run's activity."""

    path: str
    request: bytes
    position: int
    response: bytes | None = None
    response_position: int | None = None


def _call_in_member(function: Callable[[], None]) -> None:
    token = IS_IN_MEMBER.set(True)  # the handler runs in the caller's task
    try:
        function()
    finally:
        IS_IN_MEMBER.reset(token)


@contextmanager
def observing_local_calls(nemesis: TestbedNemesis, calls: list[LocalCall]) -> Iterator[None]:
    """Report the events "call" and "return". In a run that lists its requests, also fill ``calls``."""
    waiting: dict[Call, LocalCall] = {}
    #: For each call that ``delay-message`` holds up, the functions that pass its messages to the member.
    delayed: dict[Call, list[Callable[[], None]]] = {}

    def send(original: Callable[..., None], call: UnaryCall, message: bytes, *, end: bool = False) -> None:
        """Report a request, and pass it to the member unless a fault has killed the caller."""
        waiting[call] = LocalCall(call.path, message, len(nemesis.activity))
        if nemesis.records_senders:
            calls.append(waiting[call])
        nemesis.on_local_call("call", call.path, message)
        caller = CURRENT_PROCESS.get()
        caller.check()
        deliver = partial(_call_in_member, partial(original, call, message, end=end))
        faults = nemesis.sim.network.link(caller.host, caller.host).message_faults
        if call in delayed:  # the messages of a stream stay in order
            delayed[call].append(deliver)
        elif faults:
            delayed[call] = [deliver]
            call._tasks.start_soon(deliver_later, call, faults.pop(0).delay / SECOND)
        else:
            deliver()

    async def deliver_later(call: Call, seconds: float) -> None:
        await CURRENT_PROCESS.get().world.clock.sleep(seconds)
        for deliver in delayed.pop(call):
            deliver()

    def put(original: Callable[..., Any], call: UnaryCall, message: bytes) -> None:
        if local_call := waiting.pop(call, None):
            local_call.response = message
            local_call.response_position = len(nemesis.activity)
            nemesis.on_local_call("return", call.path, local_call.request)
        original(call, message)

    with ExitStack() as stack:
        for kind in (UnaryCall, StreamingCall):
            stack.enter_context(wrapped(kind, "send", send))
            stack.enter_context(wrapped(kind, "put", put))
        yield
