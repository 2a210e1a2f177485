"""Move one state through several releases by export, import and renaming, and compare it with a model.

Every step is idempotent, and is repeated until it completes, also by a restarted client. So each operation
that may have started also finishes, and the cluster recognizes a late duplicate by its ID.

A release is a class of the state machine (see ``releases``). Its state has items, and an event and a timer
that contain a copy of an item. The conversion to version 2 fails for an item whose price is in ``BROKEN``.
Some releases give the parts of an item a color, which the others hide but must preserve. The rewrite is the
leader's background work that converts the stored rows after a change of release.

``expect`` sends a request to the Machines service and checks its status. A loop over ``polling_rounds``
repeats at growing intervals, and times out unless its body leaves it.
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
from .operations import Manage, check_operations, finish, import_request, random_operation_id
from .releases import BROKEN, SUCCESSORS, ItemModel, PartModel, Review, Shelf, StockA
from .requests import TIME_WAS_RESET, Step, call, expect, export, inspect_all, polling_rounds, run_steps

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
    # The model lasts for the whole run, even if this client is restarted.
    model: _Model = feature.recorder.shared.setdefault(_KEY, _Model())
    await run_steps(feature, model.all_steps)
    # The next iteration begins with this comparison, after members may have crashed.
    feature.deferred_check = partial(model.compare, feature)
    # Sometimes also try valid and invalid operations on a copy of the state.
    if feature.rng.random() < 0.25:
        await check_operations(feature, model.exported)


class _Model:
    """The expected state, and the steps that lead to it."""

    def __init__(self) -> None:
        self.step = 0  # the number of the latest command, by which the state machine recognizes a duplicate
        self.last_event = 0  # the number of the last event that ``StockA.fill`` has emitted
        self.fired: set[int] = set()  # the keys of the timers that had fired at the last ``compare``
        self.exported = rpc.ExportResponse()  # the state before the latest move
        # ``all_steps`` sets the other attributes.
        self.rng: Random
        self.release: Any  # the class that has the state now
        self.prices: list[int]  # by key, the initial price of each item, and of its event and timer
        self.items: list[ItemModel]  # by key, the current items
        self.delays: list[float]  # by key, the delay of each timer in seconds
        self.edit_count: int  # the value of the field ``edits``, which only the releases with colors have

    def all_steps(self, rng: Random) -> Iterator[Step | None]:
        """Yield the steps for ``run_steps``: fill the first release, move on to the last, and start again."""
        self.rng = rng
        while True:
            self._plan_first_state()
            yield self._fill
            while SUCCESSORS[self.release]:
                yield from self._move(rng.choice(SUCCESSORS[self.release]))
                yield self._plan_edit()
                # Make two of the three comparisons. None then ends the workload's iteration.
                yield from rng.sample((self.compare, self._compare_events, self._compare_stored), 2)
                yield None

    def _plan_first_state(self) -> None:
        """Reset the model to a random state of the first release. An item's price is its key, or broken."""
        rng = self.rng
        self.release = StockA
        # Each timer gets one of the first items, so there are at least as many items as timers.
        item_count = rng.randrange(_TIMERS, 8)
        self.prices = list(range(item_count))
        broken_count = rng.choice((0, 0, 1, 2))
        for key in rng.sample(range(item_count), broken_count):
            self.prices[key] = rng.choice(BROKEN)
        self.items = [ItemModel(price) for price in self.prices]
        self.delays = [rng.choice((0.05, 0.2, 1.0, _NEVER)) for _ in range(_TIMERS)]
        # The state machine ignores a command whose step number is not new, so the next one needs its own.
        self.step += 1
        self.edit_count = 0

    def _move(self, release: Any) -> Iterator[Step]:
        """Yield the steps that move the state to another release, by an import or by renaming."""
        rng = self.rng
        source = self.name
        target = release.machine_name
        # The generator resumes only after this step has completed, so ``exported`` is current below.
        yield self._export
        if rng.random() < 0.6:
            request = import_request(self.exported, target, random_operation_id(rng))
            yield partial(finish, request=request, rows=self.exported.rows)
        else:
            renaming = Manage(
                kind=Manage.RENAME, id=random_operation_id(rng), machine=target, source=source, replace=True
            )
            yield partial(finish, request=renaming)
            call_of_old_name = rpc.CallRequest(machine=source, method="read")
            yield partial(expect, method="Call", request=call_of_old_name, status=Status.NOT_FOUND)
            # The old name keeps a record of the renaming until it is deleted.
            deletion = Manage(kind=Manage.DELETE, id=random_operation_id(rng), machine=source)
            yield partial(finish, request=deletion)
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
        """Edit three random items of the model, and return the step that makes the same changes."""
        # The state machine recognizes a repeated command by this number.
        self.step += 1
        # An edit replaces an item, reverses its parts, or gives its first part the color that it names.
        actions = ["replace", "reverse"]
        if self.release.has_color:
            self.edit_count += 1
            actions += ["blue"] * 4  # the most likely action
        edits = []
        for key in self.rng.sample(range(len(self.items)), 3):
            action = self.rng.choice(actions)
            if self.items[key].price in BROKEN:  # the command cannot read this item
                action = "replace"
            self._edit_item(key, action)
            edits.append((key, action))

        async def edit(feature: FeatureClient) -> None:
            await call(feature, self.release.edit, self.step, edits)

        return edit

    def _edit_item(self, key: int, action: str) -> None:
        """Change an item of the model as the command ``edit`` does: replace it, or change its parts."""
        item = self.items[key]
        first, second = item.parts
        if action == "replace":
            new_item = ItemModel(price=key)
            if not self.release.has_color:
                # A new record inherits the hidden attributes of the one that it replaces.
                new_item.parts = (PartModel(size=1, color=first.color), PartModel(size=2, color=second.color))
            self.items[key] = new_item
        elif action == "reverse":
            item.parts = (second, first)
        else:
            # Any other action is the name of a color.
            item.parts = (PartModel(first.size, color=action), second)

    def _read_json(self, item: ItemModel) -> Any:
        """Return the JSON value that a query reads for an item: None if its conversion fails."""
        if item.price in BROKEN:
            return None
        return item.plain(self.release.machine_version, self.release.has_color)

    def _stored_json(self, item: ItemModel) -> Any:
        """Return the JSON value of an item's row after the rewrite. A broken item stays in version 1."""
        if item.price in BROKEN:
            return item.plain(version=1, has_color=False)
        # Once a release with colors has had the state, the rows keep them, even while they are hidden.
        return item.plain(self.release.machine_version, has_color=self.edit_count > 0)

    async def compare(self, feature: FeatureClient) -> None:
        """Compare the values that a query reads with the model, and update ``fired``.

        The constants here are those of ``StockA.fill``, after the conversions and the upgrade.
        """
        text, shelves = await call(feature, self.release.read)
        feature.check_equal(f"{self.name}.shelves", shelves, [(Shelf((1, 2)), Review("top!", 3))])
        fields = json.loads(text)
        expected = {
            "step": self.step,
            "grade": "good!",
            "label": "5/6",
            "upgrades": list(range(2, self.release.machine_version + 1)),
            "edits": self.edit_count if self.release.has_color else None,
            "best": self._read_json(ItemModel(price=20)),
            "growing": {"1": self._read_json(ItemModel(price=21))},
            "shrinking": {"2": self._read_json(ItemModel(price=22))},
            "items": {str(key): self._read_json(item) for key, item in enumerate(self.items)},
        }
        for field, value in expected.items():
            feature.check_equal(f"{self.name}.{field}", fields[field], value)
        self._compare_fired_timers(feature, fields["shipped"])

    def _compare_fired_timers(self, feature: FeatureClient, shipped: list[list[Any]]) -> None:
        """Check that each timer in ``Stock.shipped`` could be due, has fired once, and had the right item."""
        # Each element of ``shipped`` is the key of a timer that has fired, and whether its item was right.
        fired = {key for key, _ in shipped}
        # A timer that has fired twice, or that is never due, makes ``shipped`` longer than this list.
        expected = []
        for key in sorted(fired):
            if self.delays[key] != _NEVER:
                had_right_item = self.prices[key] not in BROKEN
                expected.append([key, had_right_item])
        feature.check_equal(f"the fired timers of {self.name}", sorted(shipped), expected)
        self.fired = fired

    def _compare_json(self, feature: FeatureClient, what: str, item: Any, price: int) -> None:
        """Compare the JSON value of an item in an event or in a timer's arguments with the model.

        Such an item gets its defaults only when it is decoded, so it has no colors, and its boxes no height.
        """
        expected = ItemModel(price).plain(self.release.machine_version, has_color=False)
        # A box is stored as an array of its width, which is always 4, and its height.
        expected["box"] = [4]
        expected["inner"]["box"] = [4]
        feature.check_equal(f"{what} of {self.name}", item, expected)

    async def _compare_events(self, feature: FeatureClient) -> None:
        """Wait until the events of ``StockA.fill`` are converted. Exactly the broken ones must fail."""
        # ``fill`` has emitted one event per item, and these are the last events.
        before_first = self.last_event - len(self.prices)
        request = rpc.EventsRequest(machine=self.name, after=before_first)
        async for _ in polling_rounds(feature, "the converted events"):
            response = await expect(feature, "Events", request)
            feature.check_equal(f"the last event of {self.name}", response.last, self.last_event)
            # The response ends early if the later events are not converted yet.
            for price, event in zip(self.prices, response.events, strict=False):
                self._compare_event(feature, event, price)
            if len(response.events) == len(self.prices):
                break
        # Check a subscription at the first broken event, if there is one.
        for number, price in enumerate(self.prices, start=before_first + 1):
            if price in BROKEN:
                await self._check_subscription_stops(feature, number)
                break

    def _compare_event(self, feature: FeatureClient, event: Any, price: int) -> None:
        """Check that the event for the item with this price has that item, or an error if it is broken."""
        feature.check(bool(event.error) == (price in BROKEN), f"the event for {price} is {event}")
        if not event.error:
            data = json.loads(event.data)
            item = data.get("item", data)  # the event contains an item, or is one
            self._compare_json(feature, "an event", item, price)

    async def _check_subscription_stops(self, feature: FeatureClient, number: int) -> None:
        """Check that a subscription neither delivers nor skips an event that cannot be converted.

        ``number`` is the number of that event.
        """
        response = await expect(feature, "Events", rpc.EventsRequest(machine=self.name, after=number - 1))
        if not response.events:  # a short retention has dropped the event
            return
        event_class = make_dataclass(response.events[0].type, [])  # subscriptions select events by class name
        events: Subscription[Any] = feature.db.subscribe(self.name, event_class, since=number - 1)
        # The expected outcome is that ``anext`` raises ``Rejected``. Faults may cause a timeout instead,
        # which proves nothing. In both cases, the subscription must remain before the broken event.
        with feature.clock.timeout(feature.client.request_timeout), suppress(Rejected):
            event = await anext(events)
            raise Anomaly(f"a subscription delivered {event}, but event {number} is broken")
        feature.check_equal("the position before a broken event", events.position, number - 1)

    async def _compare_stored(self, feature: FeatureClient) -> None:
        """Wait for the rewrite, and compare the stored items and timers, which ``Inspect`` shows as is."""
        await self._wait_for_rewrite(feature)
        stored_items = await inspect_all(feature, "items", limit=100, machine=self.name, field="items")
        for stored, item in zip(stored_items, self.items, strict=False):
            what = f"the stored item {stored.key} of {self.name}"
            feature.check_equal(what, json.loads(stored.value), self._stored_json(item))
        await self._compare_timers(feature)

    async def _wait_for_rewrite(self, feature: FeatureClient) -> None:
        """Wait until the rewrite has converted every row that it can. Meanwhile, check the hidden fields."""
        await feature.clock.sleep(0.1)  # it is unlikely to be complete earlier
        async for _ in polling_rounds(feature, "the rewrite"):
            summary = await expect(feature, "Inspect", rpc.InspectRequest(machine=self.name))
            self._compare_hidden_fields(feature, summary.fields)
            # A rewrite is listed until it is complete, which it never is if a row fails.
            if all(rewrite.failed and rewrite.visited == rewrite.total for rewrite in summary.rewrites):
                return

    def _compare_hidden_fields(self, feature: FeatureClient, fields: Any) -> None:
        """Check that only ``edits`` is hidden, and only after a move back to a release that lacks it."""
        hidden = [field.name for field in fields if field.is_hidden]
        # Only the releases with colors have that field.
        is_rolled_back = self.edit_count > 0 and not self.release.has_color
        feature.check_equal("the hidden fields", hidden, ["edits"] if is_rolled_back else [])

    async def _compare_timers(self, feature: FeatureClient) -> None:
        """Check that each timer is either stored with converted arguments or has fired."""
        part = rpc.InspectRequest.TIMERS
        timers = await inspect_all(feature, "timers", limit=100, machine=self.name, part=part)
        for timer in timers:
            self._compare_timer(feature, timer)
        # A timer that is due soon and has not failed must fire under this release, so wait for it.
        if any(self._is_due_soon(int(timer.name)) and not timer.failures for timer in timers):
            await self._wait_for_due_timers(feature)
        # This updates ``fired``. It comes after ``Inspect``, so a timer that fires in between is in both
        # sets.
        await self.compare(feature)
        keys = {int(timer.name) for timer in timers} | self.fired
        feature.check_equal("the timers that are set or have fired", keys, set(range(_TIMERS)))

    def _compare_timer(self, feature: FeatureClient, timer: Any) -> None:
        """Check that a stored timer has not failed and has the right item, unless that item is broken."""
        # The name of a timer is the key of its item.
        price = self.prices[int(timer.name)]
        if price in BROKEN:
            return
        feature.check(not timer.failures, f"a timer of {self.name} has failed: {timer.error}")
        if any(other in BROKEN for other in self.prices):
            return  # with failures, fired timers can make a pass of the rewrite look complete
        arguments = json.loads(timer.arguments)
        item = arguments["item"] if isinstance(arguments, dict) else arguments[1]  # by name or by position
        self._compare_json(feature, "a timer", item, price)

    def _is_due_soon(self, key: int) -> bool:
        """Return whether the timer with this key has a delay that is short enough to wait for."""
        return self.delays[key] < 1

    async def _wait_for_due_timers(self, feature: FeatureClient) -> None:
        """Wait until all timers have fired that have a short delay and an item that can be converted."""
        due = {key for key in range(_TIMERS) if self._is_due_soon(key) and self.prices[key] not in BROKEN}
        await feature.clock.sleep(0.2)
        async for _ in polling_rounds(feature, "the imported timers"):
            await self.compare(feature)  # updates ``fired``
            if due <= self.fired:
                return
            # An import keeps the Unix time of a timer, which is far away if the time was set back meanwhile.
            if TIME_WAS_RESET in feature.recorder.shared:
                return
