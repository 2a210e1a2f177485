"""Move one state through several releases by export, import and renaming, and compare it with a model.

Every step is idempotent, and is repeated until it completes, also by a restarted client. So each operation
that may have started also finishes, and the cluster recognizes a late duplicate by its ID.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import make_dataclass
from functools import partial
from random import Random
from typing import Any, Final

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.state_machines import Subscription
from tercet.net.config import MemberConfig
from tercet.net.statemachine.definition import definition_of

from ...workload import feature_workload
from ..base import Anomaly, FeatureClient
from .operations import Manage, check_operations, finish, import_request
from .releases import BROKEN, SUCCESSORS, ItemModel, Review, Shelf, StockA
from .requests import TIME_WAS_RESET, Step, call, expect, export, inspect_all, poll, run_steps

__all__ = ["run_lifecycle"]

_KEY: Final = "g/machine-lifecycle"
_TIMERS: Final = 4
_NEVER: Final = 1e9  # seconds


@feature_workload(
    "machine-lifecycle",
    checks="state machine lifecycle",
    gateway=False,
    pause_ms=500,
    summary=(
        "Export, import, renaming and rollbacks preserve the state of a state machine, and each item, event "
        "and timer is converted exactly once."
    ),
    options={
        "machines": tuple(map(definition_of, SUCCESSORS)),
        # The schemas alone would fill a small quota for good, so that no workload could check anything.
        "quota_backend_bytes": MemberConfig().quota_backend_bytes,
    },
    knobs={
        "net.statemachine.lifecycle.ROWS_MAX": (7, 16, 1000),
        "net.statemachine.rewrite._BYTES_MAX": (200, 500, 100_000),
    },
)
async def run_lifecycle(feature: FeatureClient) -> None:
    """Move the state to the next release, or continue an earlier attempt to do so."""
    model: _Model = feature.recorder.shared.setdefault(_KEY, _Model())
    await run_steps(feature, model.all_steps)
    feature.deferred_check = partial(model.compare, feature)
    if feature.rng.random() < 0.25:
        await check_operations(feature, model.exported)


class _Model:
    """The expected state, and the steps that lead to it."""

    def __init__(self) -> None:
        self.step = self.last_event = 0
        self.fired: set[int] = set()  # the keys of the timers
        self.exported = rpc.ExportResponse()

    def all_steps(self, rng: Random) -> Iterator[Step | None]:
        self.rng = rng
        while True:
            self.release: Any = StockA
            self.prices = list(range(rng.randrange(_TIMERS, 8)))
            for key in rng.sample(self.prices, rng.choice((0, 0, 1, 2))):
                self.prices[key] = rng.choice(BROKEN)
            self.items = [ItemModel(price) for price in self.prices]
            self.delays = [rng.choice((0.05, 0.2, 1.0, _NEVER)) for _ in range(_TIMERS)]
            self.step, self.edits = self.step + 1, 0
            yield self._fill
            while SUCCESSORS[self.release]:
                yield from self._move(rng.choice(SUCCESSORS[self.release]))
                yield self._plan_edit()
                yield from rng.sample((self.compare, self._compare_events, self._compare_stored), 2)
                yield None

    def _move(self, release: Any) -> Iterator[Step]:
        source, target, new_id = self.name, release.machine_name, partial(self.rng.randrange, 1, 1 << 64)
        yield self._export
        if self.rng.random() < 0.6:
            request = import_request(self.exported, target, new_id())
            yield partial(finish, request=request, rows=self.exported.rows)
        else:
            request = Manage(kind=Manage.RENAME, id=new_id(), machine=target, source=source, replace=True)
            yield partial(finish, request=request)
            old = rpc.CallRequest(machine=source, method="read")
            yield partial(expect, method="Call", request=old, status=Status.NOT_FOUND)
            yield partial(finish, request=Manage(kind=Manage.DELETE, id=new_id(), machine=source))
        self.release = release

    @property
    def name(self) -> str:
        """The name that has the state now."""
        return str(self.release.machine_name)

    async def _fill(self, feature: FeatureClient) -> None:
        self.last_event = await call(feature, StockA.fill, self.step, self.prices, self.delays)

    async def _export(self, feature: FeatureClient) -> None:
        self.exported = await export(feature, self.name)

    def _plan_edit(self) -> Step:
        """Change the model, and return the step that makes the same changes."""
        has_color, edits = self.release.has_color, []
        self.step, self.edits = self.step + 1, self.edits + has_color
        for key in self.rng.sample(range(len(self.items)), 3):
            item, action = self.items[key], self.rng.choice(("replace", "reverse", *["blue"] * 4 * has_color))
            first, second = item.parts
            if action == "replace" or item.price in BROKEN:
                action, self.items[key] = "replace", ItemModel(key)
                if not has_color:  # a new record inherits the hidden attributes of the one that it replaces
                    self.items[key].parts = (1, first[1]), (2, second[1])
            else:
                item.parts = (second, first) if action == "reverse" else ((first[0], action), second)
            edits.append((key, action))
        return lambda feature: call(feature, self.release.edit, self.step, edits)

    def _plain(self, item: ItemModel, *, is_stored: bool = False) -> Any:
        if item.price in BROKEN:
            return item.plain(1, False) if is_stored else None
        has_color = self.edits > 0 if is_stored else self.release.has_color
        return item.plain(self.release.machine_version, has_color)

    async def compare(self, feature: FeatureClient) -> None:
        """Compare the values that a query reads, and update ``fired``."""
        text, shelves = await call(feature, self.release.read)
        feature.check_equal(f"{self.name}.shelves", shelves, [(Shelf((1, 2)), Review("top!", 3))])
        found = json.loads(text)
        expected = {
            "step": self.step,
            "grade": "good!",
            "label": "5/6",
            "upgrades": list(range(2, self.release.machine_version + 1)),
            "edits": self.edits if self.release.has_color else None,
            "best": self._plain(ItemModel(20)),
            "growing": {"1": self._plain(ItemModel(21))},
            "shrinking": {"2": self._plain(ItemModel(22))},
            "items": {str(key): self._plain(item) for key, item in enumerate(self.items)},
        }
        for field, value in expected.items():
            feature.check_equal(f"{self.name}.{field}", found[field], value)
        fired = {key for key, _ in found["shipped"]}
        once = [[key, self.prices[key] == key] for key in sorted(fired) if self.delays[key] != _NEVER]
        feature.check_equal(f"the fired timers of {self.name}", sorted(found["shipped"]), once)
        self.fired = fired

    def _compare_json(self, feature: FeatureClient, what: str, item: Any, price: int) -> None:
        """Compare an item of an event or a timer, which gets its defaults only when it is decoded."""
        expected = ItemModel(price).plain(self.release.machine_version, False)
        expected["box"] = expected["inner"]["box"] = [4]
        feature.check_equal(f"{what} of {self.name}", item, expected)

    async def _compare_events(self, feature: FeatureClient) -> None:
        request = rpc.EventsRequest(machine=self.name, after=self.last_event - len(self.prices))

        async def are_converted() -> bool:
            response = await expect(feature, "Events", request)
            feature.check_equal(f"the last event of {self.name}", response.last, self.last_event)
            for price, event in zip(self.prices, response.events, strict=False):
                feature.check(bool(event.error) == (price in BROKEN), f"the event for {price} is {event}")
                if not event.error:
                    data = json.loads(event.data)
                    self._compare_json(feature, "an event", data.get("item", data), price)
            return len(response.events) == len(self.prices)

        await poll(feature, "the converted events", are_converted)
        broken = [number for number, price in enumerate(self.prices, request.after + 1) if price in BROKEN]
        if broken:
            await self._check_subscription_stops(feature, broken[0])

    async def _check_subscription_stops(self, feature: FeatureClient, number: int) -> None:
        """Check that a subscription neither delivers nor skips an event that cannot be converted."""
        response = await expect(feature, "Events", rpc.EventsRequest(machine=self.name, after=number - 1))
        classes = [make_dataclass(event.type, []) for event in response.events[:1]]
        for event_class in classes:  # none if a short retention has dropped the event
            events: Subscription[Any] = feature.db.subscribe(self.name, event_class, since=number - 1)
            with feature.clock.timeout(feature.client.request_timeout), suppress(Rejected):
                raise Anomaly(f"a subscription delivered {await anext(events)}, but event {number} is broken")
            feature.check_equal("the position before a broken event", events.position, number - 1)

    async def _compare_stored(self, feature: FeatureClient) -> None:
        """Wait for the rewrite, and compare the rows, which ``Inspect`` does not convert."""

        async def is_rewritten() -> bool:
            summary = await expect(feature, "Inspect", rpc.InspectRequest(machine=self.name))
            hidden = ["edits"] if self.edits and not self.release.has_color else []
            feature.check_equal("the hidden fields", [f.name for f in summary.fields if f.is_hidden], hidden)
            return all(one.failed and one.visited == one.total for one in summary.rewrites)

        await feature.clock.sleep(0.1)
        await poll(feature, "the rewrite", is_rewritten)
        items = await inspect_all(feature, "items", 100, machine=self.name, field="items")
        for found, item in zip(items, self.items, strict=False):
            what = f"the stored item {found.key} of {self.name}"
            feature.check_equal(what, json.loads(found.value), self._plain(item, is_stored=True))
        timers = await inspect_all(feature, "timers", 100, machine=self.name, part=rpc.InspectRequest.TIMERS)
        for timer in timers:
            if (price := self.prices[int(timer.name)]) not in BROKEN:
                feature.check(not timer.failures, f"a timer of {self.name} has failed: {timer.error}")
                if min(self.prices) >= 0:  # with failures, fired timers can make a pass look complete
                    given = json.loads(timer.arguments)
                    self._compare_json(feature, "a timer", given["item" if "item" in given else 1], price)
        if any(self.delays[int(one.name)] < 1 and not one.failures for one in timers):
            await feature.clock.sleep(0.2)
            await poll(feature, "the imported timers", partial(self._have_fired, feature))
        await self.compare(feature)
        keys = {int(one.name) for one in timers} | self.fired
        feature.check_equal("the timers that are set or have fired", keys, set(range(_TIMERS)))

    async def _have_fired(self, feature: FeatureClient) -> bool:
        await self.compare(feature)
        due = {key for key, delay in enumerate(self.delays) if delay < 1 and self.prices[key] not in BROKEN}
        # An import keeps the Unix time of a timer, which is far away if the time was set back meanwhile.
        return TIME_WAS_RESET in feature.recorder.shared or due <= self.fired
