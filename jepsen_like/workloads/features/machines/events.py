"""Compare named subscriptions and the retention of events with a model.

Each check takes a new lock and deletes the previous one, so the late requests of an earlier check fail.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import partial
from typing import Final

from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine import layout, subscriptions, transaction
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command

from ..base import FeatureClient
from .requests import expect, inspect_all, retry, send, unique_number

__all__ = ["Feed", "check_subscriptions"]

_Change: Final = rpc.SubscriptionRequest
_LOCKS: Final = b"g/machine-calls/feed/"
_STEPS: Final = 8


@dataclass
class Posted:
    """An event that knows its number."""

    number: int


class Feed(StateMachine):
    """Emits events."""

    @command
    def post(self, last: int) -> int:
        """Emit the events up to the number ``last``, and return the number of the last event."""
        while self.last_event() < last:
            self.emit(Posted(self.last_event() + 1))
        return self.last_event()


async def check_subscriptions(feature: FeatureClient) -> None:
    """Make random changes. An unknown outcome discards the model, and the next check reads a new one."""
    model: _Model | None = feature.recorder.shared.pop(_LOCKS.decode(), None)
    if model is None or model.feature is not feature:
        model = _Model(feature)
        await model.load()
    for _ in range(_STEPS):
        await feature.rng.choice((model.post, model.post, model.change, model.change, model.change))()
    feature.recorder.shared[_LOCKS.decode()] = model
    await model.compare()


class _Model:
    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.rng = feature, feature.rng
        self.held = rpc.Held(key=_LOCKS + b"%016x" % unique_number(feature))
        self.first, self.last = 1, 0
        self.positions: dict[str, int] = {}
        self.opened: set[str] = set()  # with this model's lock
        # A removal needs no lock. So one with an unknown outcome is repeated, and no name is used again.
        self.removing: list[str] = feature.recorder.shared.setdefault("g/machine-calls/removing", [])

    async def load(self) -> None:
        """Exclude late requests, and read the state."""
        feature, key = self.feature, self.held.key
        await feature.expect_ok("delete", partial(feature.client.delete, _LOCKS, range_end=key))
        put = await feature.expect_ok("put", partial(feature.client.put, key, b""))
        self.held.create_revision = put.header.revision
        while self.removing:
            request = _Change(machine="feed", name=self.removing[-1], action=_Change.REMOVE)
            await send(feature, "Subscription", request)
            self.removing.pop()
        self.last = int((await expect(feature, "Call", self._post(0))).result)
        summary = await expect(feature, "Inspect", rpc.InspectRequest(machine="feed"))
        self.first = self.last - summary.event_count + 1
        self.positions = {one.name: one.position for one in summary.subscriptions}

    def _post(self, last: int) -> rpc.CallRequest:
        return rpc.CallRequest(machine="feed", method="post", arguments=f"[{last}]", held=self.held)

    async def post(self) -> None:
        """Emit events, often just up to or beyond the limit of the slowest subscription."""
        count, slowest = self.rng.choice((1, 6, 13)), min(self.positions.values(), default=None)
        if slowest is not None and count > (room := slowest + subscriptions.UNACKNOWLEDGED_MAX - self.last):
            if self.last + room >= layout.EVENTS_MAX:
                request = self._post(self.last + room + 1)
                await expect(self.feature, "Call", request, Status.RESOURCE_EXHAUSTED)
            if (count := room) <= 0:
                return
        self.last += count
        await retry(partial(expect, self.feature, "Call", self._post(self.last)))
        first = min(self.last - layout.EVENTS_MAX + 1, self.first + count + transaction._BACKLOG_PER_CALL)
        self.first = max(self.first, first if slowest is None else min(first, slowest + 1))

    async def change(self) -> None:
        """Open, advance or remove a subscription."""
        rng, status = self.rng, Status.OK
        name = rng.choice([*list(self.positions) * 2, f"s{unique_number(self.feature)}"])
        stored = self.positions.get(name)
        actions = _Change.OPEN, _Change.ACKNOWLEDGE, _Change.REMOVE
        action = rng.choices(actions, (8, 1, 1) if stored is None else (2, 5, 1))[0]
        position = max(
            0, rng.choice((self.first - 2, self.first - 1, self.last - 3, self.last, self.last + 1))
        )
        request = _Change(
            machine="feed", name=name, action=action, held=self.held, position=position,
            from_oldest=rng.random() < 0.3,
        )  # fmt: skip
        if stored is None:
            position = self.first - 1 if request.from_oldest else position
            if action != _Change.OPEN:
                status = Status.NOT_FOUND
            elif len(self.positions) >= subscriptions.SUBSCRIPTIONS_MAX:
                status = Status.RESOURCE_EXHAUSTED
            elif not self.first - 1 <= position <= self.last:
                status = Status.OUT_OF_RANGE
        elif action != _Change.ACKNOWLEDGE:
            position = stored
        elif name not in self.opened:
            status = Status.FAILED_PRECONDITION
        elif position > self.last:
            status = Status.OUT_OF_RANGE
        else:
            position = max(position, stored)
        if action == _Change.REMOVE:
            self.removing.append(name)
        elif rng.random() < 0.1:
            request.held.lease, status = 1, Status.FAILED_PRECONDITION
        response = await expect(self.feature, "Subscription", request, status)
        self.removing.clear()
        if status == Status.OK:
            self.feature.check_equal(f"the position of the subscription {name}", response.position, position)
            self.positions[name] = position
            self.opened.add(name)
            if action == _Change.REMOVE:
                del self.positions[name]

    async def compare(self) -> None:
        """Read the subscriptions and the events."""
        feature, retained = self.feature, list(range(self.first, self.last + 1))
        summary = await expect(feature, "Inspect", rpc.InspectRequest(machine="feed"))
        found = [(one.name, one.position, one.lag) for one in summary.subscriptions]
        expected = [(name, at, self.last - at) for name, at in sorted(self.positions.items())]
        feature.check_equal("the subscriptions", found, expected)
        if self.rng.random() < 0.3:
            limit, part = len(retained) // 2 + 1, rpc.InspectRequest.EVENTS
            events = (await inspect_all(feature, "events", limit, machine="feed", part=part))[::-1]
        else:
            after = max(0, self.first - self.rng.randrange(3))
            response = await expect(feature, "Events", rpc.EventsRequest(machine="feed", after=after))
            feature.check_equal(
                "the retained events", (response.first, response.last), (self.first, self.last)
            )
            events, retained = response.events, [one for one in retained if self.first - 1 <= after < one]
        feature.check_equal("the events", [json.loads(one.data)["number"] for one in events], retained)
