"""The ``Events`` RPC: long polling for the events of a user state machine.

A request holds no state on the member after its response, so a subscriber resumes anywhere, a slow one costs
nothing, and permissions are checked for every response. Each request starts with a ReadIndex round: a member
that has lost its quorum fails the request instead of reporting that nothing has happened.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Final

import trio

from tercet.core.auth.authorize import check_call
from tercet.core.auth.store import AuthStore
from tercet.core.auth.values import READ, Identity
from tercet.core.rpc_errors import TOO_MANY_REQUESTS, RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.auth.authenticator import Authenticator
from tercet.net.node.node import Node
from tercet.net.statemachine.layout import EVENTS, SCHEMAS, EventLog
from tercet.net.world import Clock

from ..call import UnaryCall, UnaryHandler
from .base import ResponseWriter

__all__ = ["MachineEventService"]

WAIT_MS_MAX: Final = 10_000
WAITING_MAX: Final = 100_000  # requests per state machine
_SWEEP_SECONDS: Final = 0.1
#: Responses per loop iteration.
_RESPONSES_PER_YIELD: Final = 64

#: A waiting request and its deadline in monotonic seconds.
_Poll = tuple[UnaryCall, rpc.EventsRequest, float]


class MachineEventService:
    """``tercetpb.Machines/Events`` of one member. ``classes`` names the state machines that it has."""

    def __init__(
        self,
        clock: Clock,
        node: Node,
        responses: ResponseWriter,
        auth: Authenticator,
        classes: Collection[str],
    ) -> None:
        self._classes = classes
        self._clock = clock
        self._node = node
        self._responses = responses
        self._authenticator = auth
        #: By state machine and the number of its last event when the requests arrived.
        self._waiting: dict[tuple[str, int], list[_Poll]] = {}
        self._wake = trio.Event()
        node.on_applied.append(self._on_applied)

    def unary(self) -> dict[str, UnaryHandler]:
        """Return the unary handlers by path."""
        return {"/tercetpb.Machines/Events": self.events}

    def events(self, call: UnaryCall) -> None:
        """Respond with the next events, when there are any or when the wait ends."""
        request = rpc.EventsRequest.FromString(call.message)
        if not self._responses.reject_without_leader(call):
            self._node.read_index(partial(self._on_current, call, request), call.deadline)

    async def run(self) -> None:
        """Respond to the waiting requests until cancelled."""
        while True:
            if not self._waiting:
                await self._wake.wait()
            self._wake = trio.Event()
            for count, (call, request, _) in enumerate(self._take_ready(), 1):
                self._authorize(call, request, partial(self._reply, call, request))
                if not count % _RESPONSES_PER_YIELD:
                    await trio.lowlevel.checkpoint()
            with self._clock.timeout(_SWEEP_SECONDS):
                await self._wake.wait()

    def _take_ready(self) -> list[_Poll]:
        now, ready = self._clock.monotonic(), []
        for cursor, polls in list(self._waiting.items()):
            has_events = self._has_events(*cursor)
            ready += [one for one in polls if has_events or one[2] <= now]
            polls[:] = [one for one in polls if not (has_events or one[2] <= now or one[0].responded)]
            if not polls:
                del self._waiting[cursor]
        return ready

    def _has_events(self, machine: str, after: int) -> bool:
        return self._log(machine).last != after

    def _log(self, machine: str) -> EventLog:
        return EventLog(self._node.machine.custom.groups.get(machine + EVENTS, {}))

    def _on_applied(self) -> None:
        if self._waiting and any(self._has_events(*cursor) for cursor in self._waiting):
            self._wake.set()

    def _on_current(self, call: UnaryCall, request: rpc.EventsRequest, error: RpcError | None) -> None:
        if error is not None:
            call.fail(error.code, error.message)
        else:
            self._authorize(call, request, partial(self._reply_or_wait, call, request))

    def _authorize(self, call: UnaryCall, request: rpc.EventsRequest, then: partial[None]) -> None:
        if self._authenticator.needs_check(call):
            self._authenticator.check(call, partial(_permission, request.machine), then)
        else:
            then()

    def _reply_or_wait(self, call: UnaryCall, request: rpc.EventsRequest) -> None:
        cursor = request.machine, request.after
        known = {
            *self._classes,
            *(name.decode() for name in self._node.machine.custom.groups.get(SCHEMAS, ())),
        }
        if request.machine not in known:
            names = ", ".join(sorted(known)) or "none"
            call.fail(
                Status.NOT_FOUND, f"unknown state machine {request.machine[:100]!r}; available: {names}"
            )
        elif request.only_last or not request.wait_ms or self._has_events(*cursor):
            self._reply(call, request)
        elif len(self._waiting.get(cursor, ())) >= WAITING_MAX:
            call.fail(TOO_MANY_REQUESTS.code, TOO_MANY_REQUESTS.message)
        else:
            if not self._waiting:
                self._wake.set()
            deadline = self._clock.monotonic() + min(request.wait_ms, WAIT_MS_MAX) / 1000
            self._waiting.setdefault(cursor, []).append((call, request, deadline))

    def _reply(self, call: UnaryCall, request: rpc.EventsRequest) -> None:
        machine = self._node.machine
        log = self._log(request.machine)
        response = rpc.EventsResponse(first=log.first, last=log.last)
        for event in () if request.only_last else log.after(request.after):
            response.events.add(type=event.type, data=event.data)
        self._responses.reply(call, machine.revision, response.SerializeToString())


def _permission(machine: str, auth: AuthStore, identity: Identity) -> RpcError | None:
    return check_call(auth, identity, machine, "@events", READ)
