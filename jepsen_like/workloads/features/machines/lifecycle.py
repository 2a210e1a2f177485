"""Move one state through several releases by export, import and renaming, and compare it with a model.

Every step is idempotent, and is repeated until it completes, also by a restarted client. So each operation
that may have started also finishes, and the cluster recognizes a late duplicate by its ID.

A release is a class of the state machine (see ``releases``). Its state has items, and an event and a timer
that contain a copy of an item. The conversion to version 2 fails for an item whose price is in ``BROKEN``.
Some releases give the parts of an item a color, which the others hide but must preserve. The rewrite is the
leader's background work that converts the stored rows after a change of release.

A loop over ``polling_rounds`` repeats at growing intervals, and times out unless its body leaves it.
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
from .releases import BROKEN, SUCCESSORS, ItemModel, Review, Shelf, StockA
from .requests import (
    END_OF_ITERATION,
    Step,
    call,
    expect_ok,
    expect_status,
    export,
    inspect_all,
    polling_rounds,
    run_steps,
    was_time_reset,
)

__all__ = ["run_lifecycle"]

_KEY: Final = "g/machine-lifecycle"
_TIMERS: Final = 4  # each of the first items has one
_ITEMS_MAX: Final = 7
_EDITS_PER_MOVE: Final = 3
_NEVER: Final = 1e9  # seconds
_TIMER_DELAYS: Final = (0.05, 0.2, 1.0, _NEVER)
_SHORT_DELAY_LIMIT: Final = 1.0  # the checks wait only for timers with a shorter delay

# ``StockA._reset_fields`` stores arbitrary values. These are what the later releases must read.
_GRADE: Final = "good!"  # the conversion ``to_grade`` appends "!" to "good"
_LABEL: Final = "5/6"  # the upgrade joins the old label, 5, with the value in the removed table, 6
#: The conversion ``to_review`` appends "!" to the title "top". The number of stars is the default.
_SHELVES: Final = [(Shelf(place=(1, 2)), Review(text="top!", stars=3))]
_BEST_ITEM: Final = ItemModel(price=20)
_GROWING_ITEMS: Final = {1: ItemModel(price=21)}  # a dict that becomes a table
_SHRINKING_ITEMS: Final = {2: ItemModel(price=22)}  # a table that becomes a dict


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
        # Other workloads may lower the database's quota. The schemas of the releases alone would permanently
        # exceed a small one, and no workload could write any more. So this requests the default quota.
        "quota_backend_bytes": MemberConfig().quota_backend_bytes,
    },
    knobs={
        "net.statemachine.lifecycle.ROWS_MAX": (7, 16, 1000),
        "net.statemachine.rewrite._BYTES_MAX": (200, 500, 100_000),
    },
)
async def run_lifecycle(feature: FeatureClient) -> None:
    """Move the state to the next release, or continue an earlier attempt to do so.

    This tests that a move preserves the state, and converts each item, event and timer exactly once.
    """
    # The model lasts for the whole run, even if this client is restarted.
    model: _Model = feature.recorder.shared.setdefault(_KEY, _Model())
    await run_steps(feature, model.all_steps)
    # The next iteration begins with this comparison, after members may have crashed.
    feature.deferred_check = partial(model.compare, feature)
    # Sometimes also try valid and invalid operations on a copy of the state.
    if feature.rng.random() < 0.25:
        await check_operations(feature, model.exported)


class _Model:
    """The expected state, and the steps that lead to it.

    ``StockA.fill`` stores one item per key and emits a copy of each as an event. For each of the first keys,
    it sets a timer that is named after the key and has a copy of the item as an argument. An item is broken
    if its price is in ``BROKEN``: its conversion to version 2 fails.
    """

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
        """Yield the endless steps for ``run_steps``. Each iteration moves the state to another release.

        The state begins in the first release, and ``SUCCESSORS`` lists the releases to which it can move from
        each. Once it has reached the last release, which has no successors, a new state begins.
        """
        self.rng = rng
        comparisons = (self.compare, self._compare_events, self._compare_stored)
        while True:
            self._plan_first_state()
            yield self._fill
            while SUCCESSORS[self.release]:
                next_release = rng.choice(SUCCESSORS[self.release])
                yield from self._move(next_release)
                edits = self._plan_edits()
                yield partial(self._edit, edits=edits)
                # Each iteration makes two of the three comparisons, in a random order.
                yield from rng.sample(comparisons, k=2)
                yield END_OF_ITERATION

    def _plan_first_state(self) -> None:
        """Reset the model to a random state of the first release. The step ``_fill`` then stores it."""
        rng = self.rng
        self.release = StockA
        item_count = rng.randint(_TIMERS, _ITEMS_MAX)  # each timer needs an item
        # The price of an item is its key, except that up to two items are broken.
        self.prices = list(range(item_count))
        broken_count = rng.choice((0, 0, 1, 2))
        for key in rng.sample(range(item_count), broken_count):
            self.prices[key] = rng.choice(BROKEN)
        self.items = [ItemModel(price) for price in self.prices]
        self.delays = [rng.choice(_TIMER_DELAYS) for _ in range(_TIMERS)]
        self.edit_count = 0
        self.step += 1  # otherwise the state machine would ignore ``fill`` as a duplicate

    def _move(self, release: Any) -> Iterator[Step]:
        """Yield the steps that move the state to the name of another release, which activates that class."""
        # An import needs the export. A renaming does not, but ``run_lifecycle`` also uses the export to check
        # other operations. This generator resumes only after a step has completed, so ``exported`` is current
        # below.
        yield self._export
        if self.rng.random() < 0.6:
            request = import_request(self.exported, release.machine_name, random_operation_id(self.rng))
            yield partial(finish, request=request, rows=self.exported.rows)
        else:
            yield from self._rename(old_name=self.name, new_name=release.machine_name)
        self.release = release

    def _rename(self, old_name: str, new_name: str) -> Iterator[Step]:
        """Yield the steps that rename the state machine, check that its old name fails, and delete that."""
        renaming_id = random_operation_id(self.rng)
        # The new name may still have an earlier state, which ``replace`` deletes first.
        renaming = Manage(kind=Manage.RENAME, id=renaming_id, machine=new_name, source=old_name, replace=True)
        yield partial(finish, request=renaming)
        call_of_old_name = rpc.CallRequest(machine=old_name, method="read")
        yield partial(expect_status, method="Call", request=call_of_old_name, status=Status.NOT_FOUND)
        # The old name keeps a record of the renaming until it is deleted.
        deletion = Manage(kind=Manage.DELETE, id=random_operation_id(self.rng), machine=old_name)
        yield partial(finish, request=deletion)

    @property
    def name(self) -> str:
        """The name that has the state now."""
        return str(self.release.machine_name)

    async def _fill(self, feature: FeatureClient) -> None:
        self.last_event = await call(feature, StockA.fill, self.step, self.prices, self.delays)

    async def _export(self, feature: FeatureClient) -> None:
        self.exported = await export(feature, self.name)

    async def _edit(self, feature: FeatureClient, edits: list[tuple[int, str]]) -> None:
        await call(feature, self.release.edit, self.step, edits)

    def _plan_edits(self) -> list[tuple[int, str]]:
        """Edit random items of the model. Return each key and action, for ``_edit`` to repeat on the cluster.

        An action is "replace", "reverse" or, in a release whose parts have colors, "blue".
        """
        self.step += 1  # otherwise the state machine would ignore ``edit`` as a duplicate
        actions = ["replace", "reverse"]
        if self.release.has_color:
            self.edit_count += 1
            actions += ["blue"] * 4  # the most likely action, because a later rollback must preserve colors
        edits = []
        for key in self.rng.sample(range(len(self.items)), _EDITS_PER_MOVE):
            action = self.rng.choice(actions)
            if self.items[key].price in BROKEN:  # the other actions would have to read the item
                action = "replace"
            self._edit_item(key, action)
            edits.append((key, action))
        return edits

    def _edit_item(self, key: int, action: str) -> None:
        """Change an item of the model as the command ``edit`` does. Every item has two parts."""
        item = self.items[key]
        first, second = item.parts
        if action == "reverse":
            item.parts = (second, first)
        elif action == "blue":
            item.parts = (first._replace(color="blue"), second)
        else:  # "replace"
            new_item = ItemModel(price=key)
            if not self.release.has_color:
                # This release cannot see the colors. Tercet keeps such hidden attributes when a record is
                # replaced, so each new part inherits the color of the old part at its position.
                new_first, new_second = new_item.parts
                new_first = new_first._replace(color=first.color)
                new_second = new_second._replace(color=second.color)
                new_item.parts = (new_first, new_second)
            self.items[key] = new_item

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

    def _read_json_by_key(self, items: dict[int, ItemModel]) -> dict[str, Any]:
        """Return the JSON object that a query reads for a table or a dict of items."""
        return {str(key): self._read_json(item) for key, item in items.items()}

    def _expected_fields(self) -> dict[str, Any]:
        """Return the JSON value that a query of the current release must read for each field.

        The constants are the values that ``StockA.fill`` has stored, as the later releases must read them.
        """
        version = self.release.machine_version
        return {
            "step": self.step,
            "grade": _GRADE,
            "label": _LABEL,
            "upgrades": list(range(2, version + 1)),  # ``upgrade`` runs once for each version after the first
            "edits": self.edit_count if self.release.has_color else None,  # the others lack this field
            "best": self._read_json(_BEST_ITEM),
            "growing": self._read_json_by_key(_GROWING_ITEMS),
            "shrinking": self._read_json_by_key(_SHRINKING_ITEMS),
            "items": self._read_json_by_key(dict(enumerate(self.items))),
        }

    async def compare(self, feature: FeatureClient) -> None:
        """Query all fields, and compare them with the model. This also updates ``fired``."""
        # ``shelves`` is returned separately, because its keys are records, which JSON does not allow.
        fields_json, shelves = await call(feature, self.release.read)
        feature.check_equal(f"{self.name}.shelves", shelves, _SHELVES)
        fields = json.loads(fields_json)
        for field, expected in self._expected_fields().items():
            feature.check_equal(f"{self.name}.{field}", fields[field], expected)
        # Each timer that fires appends an entry to the field ``shipped``.
        self._compare_fired_timers(feature, fields["shipped"])

    def _compare_fired_timers(self, feature: FeatureClient, shipped: list[list[Any]]) -> None:
        """Check that each timer that has fired could be due, has fired only once, and had the right item.

        Args:
            shipped: The state machine's log of fired timers. Each element is the timer's key, and whether
                its argument was an item whose price is that key.
        """
        fired = {key for key, _had_right_item in shipped}
        # Expect one element per key, and none for a timer that is never due.
        expected = []
        for key in sorted(fired):
            if self.delays[key] != _NEVER:
                # A broken item's price is not its key. Its timer can have fired only under the first release,
                # because the later ones cannot convert its argument.
                had_right_item = self.prices[key] not in BROKEN
                expected.append([key, had_right_item])
        feature.check_equal(f"the fired timers of {self.name}", sorted(shipped), expected)
        self.fired = fired

    def _compare_copy(self, feature: FeatureClient, what: str, item_json: Any, price: int) -> None:
        """Compare the copy of an item in an event or in a timer's arguments with the model.

        Tercet converts such a copy, but adds the defaults of new attributes only when it decodes it. So its
        JSON lacks the two attributes that later releases have added: the colors, and the height of a box.
        """
        expected = ItemModel(price).plain(self.release.machine_version, has_color=False)
        # Copies are compared only from version 2 on, where the box in the model is a width and a height.
        for item in (expected, expected["inner"]):
            width, _height = item["box"]
            item["box"] = [width]
        feature.check_equal(f"{what} of {self.name}", item_json, expected)

    async def _compare_events(self, feature: FeatureClient) -> None:
        """Check that the event for each item is converted, unless that item is broken."""
        # ``fill`` has emitted one event per item, and no event has followed them.
        first_event = self.last_event - len(self.prices) + 1
        await self._wait_for_converted_events(feature, first_event)
        broken_keys = [key for key, price in enumerate(self.prices) if price in BROKEN]
        if broken_keys:
            await self._check_subscription_stops(feature, broken_event=first_event + broken_keys[0])

    async def _wait_for_converted_events(self, feature: FeatureClient, first_event: int) -> None:
        """Check that the event of each item is converted, by reading repeatedly until a response has all.

        Args:
            first_event: The number of the event for the item with key 0. The events for the other items
                follow it in the order of their keys, so the n-th event of a response matches ``prices[n]``.
        """
        request = rpc.EventsRequest(machine=self.name, after=first_event - 1)
        async for _ in polling_rounds(feature, waiting_for="the converted events"):
            response = await expect_ok(feature, "Events", request)
            feature.check_equal(f"the last event of {self.name}", response.last, self.last_event)
            # The response ends early if the later events are not converted yet.
            for price, event in zip(self.prices, response.events, strict=False):
                self._compare_event(feature, event, price)
            if len(response.events) == len(self.prices):
                return

    def _compare_event(self, feature: FeatureClient, event: Any, price: int) -> None:
        """Check that the event for the item with this price has that item, or an error if it is broken."""
        feature.check(bool(event.error) == (price in BROKEN), f"the event for {price} is {event}")
        if not event.error:
            data = json.loads(event.data)
            item = data.get("item", data)  # the event contains an item, or is one
            self._compare_copy(feature, "an event", item, price)

    async def _check_subscription_stops(self, feature: FeatureClient, broken_event: int) -> None:
        """Subscribe just before an event that cannot be converted, and check that the subscription stops.

        It must neither deliver nor skip the event with the number ``broken_event``, but raise ``Rejected``.
        """
        start = broken_event - 1
        # A subscription selects its events by the name of their class, so look that name up first. Unlike a
        # subscription, the raw request also returns a broken event, with an error instead of its data.
        response = await expect_ok(feature, "Events", rpc.EventsRequest(machine=self.name, after=start))
        if not response.events:  # a short retention has dropped the event
            return
        # The class needs no fields, because the subscription must never decode an event.
        event_class = make_dataclass(response.events[0].type, fields=[])

        events: Subscription[Any] = feature.db.subscribe(self.name, event_class, since=start)
        # Faults may cause a timeout instead of the rejection. The position must not move in either case.
        with feature.clock.timeout(feature.client.request_timeout), suppress(Rejected):
            event = await anext(events)
            raise Anomaly(f"a subscription delivered {event}, but event {broken_event} is broken")
        feature.check_equal("the position before a broken event", events.position, start)

    async def _compare_stored(self, feature: FeatureClient) -> None:
        """Check that the leader's background rewrite converts the stored items and timers.

        A query would convert a value as it reads it. So this uses ``Inspect``, which shows the stored one.
        """
        await self._wait_for_rewrite(feature)
        stored_items = await inspect_all(feature, "items", page_size=100, machine=self.name, field="items")
        if len(stored_items) != len(self.items):
            raise Anomaly(f"{self.name} has {len(stored_items)} stored items instead of {len(self.items)}")
        for stored, item in zip(stored_items, self.items, strict=True):
            what = f"the stored item {stored.key} of {self.name}"
            feature.check_equal(what, json.loads(stored.value), self._stored_json(item))
        await self._compare_timers(feature)

    async def _wait_for_rewrite(self, feature: FeatureClient) -> None:
        """Wait until the rewrite has converted every row that it can. Meanwhile, check the hidden fields."""
        await feature.clock.sleep(0.1)  # it is unlikely to be complete earlier
        async for _ in polling_rounds(feature, waiting_for="the rewrite"):
            summary = await expect_ok(feature, "Inspect", rpc.InspectRequest(machine=self.name))
            self._compare_hidden_fields(feature, summary.fields)
            # A complete rewrite disappears from the list. One with a broken row stays there for good, so it
            # counts as done once it has visited all rows.
            if all(rewrite.failed and rewrite.visited == rewrite.total for rewrite in summary.rewrites):
                return

    def _compare_hidden_fields(self, feature: FeatureClient, fields: Any) -> None:
        """Check which fields are hidden, which means that they are stored but the current class lacks them.

        Only the releases with colors have the field ``edits``. After a rollback from one of them to a release
        without colors, that field must be hidden. No other field ever is.
        """
        hidden = [field.name for field in fields if field.is_hidden]
        has_had_colors = self.edit_count > 0
        is_rolled_back = has_had_colors and not self.release.has_color
        feature.check_equal("the hidden fields", hidden, ["edits"] if is_rolled_back else [])

    async def _compare_timers(self, feature: FeatureClient) -> None:
        """Check that no timer was lost: each is still stored, with converted arguments, or has fired."""
        timers = await inspect_all(
            feature, "timers", page_size=100, machine=self.name, part=rpc.InspectRequest.TIMERS
        )
        for timer in timers:
            self._compare_timer(feature, timer)
        stored_keys = {int(timer.name) for timer in timers}

        # A timer that is due soon and has not failed must fire under this release, so wait for it.
        if any(self._is_due_soon(int(timer.name)) and not timer.failures for timer in timers):
            await self._wait_for_due_timers(feature)
        # ``compare`` reads the keys of the fired timers into ``fired``. It must run after the ``Inspect``
        # above. In the opposite order, a timer that fires between the two would be in neither set.
        await self.compare(feature)
        all_keys = set(range(_TIMERS))
        feature.check_equal("the timers that are set or have fired", stored_keys | self.fired, all_keys)

    def _compare_timer(self, feature: FeatureClient, timer: Any) -> None:
        """Check that a stored timer has not failed and has the right item, unless that item is broken."""
        key = int(timer.name)
        price = self.prices[key]
        if price in BROKEN:
            return
        feature.check(not timer.failures, f"a timer of {self.name} has failed: {timer.error}")
        if any(other_price in BROKEN for other_price in self.prices):
            # This timer may legally be unconverted. With a broken item, the background conversion may never
            # complete, so the caller has waited only until it had visited as many rows as are stored. When a
            # timer fires after its visit, its row is deleted but still counts as visited. The two numbers can
            # therefore be equal although some rows have not been visited.
            return
        # The timer's command is ``ship(key, item)``. Some timers pass these by name, others by position.
        arguments = json.loads(timer.arguments)
        item = arguments["item"] if isinstance(arguments, dict) else arguments[1]
        self._compare_copy(feature, "a timer", item, price)

    def _is_due_soon(self, key: int) -> bool:
        """Return whether the timer with this key has a delay that is short enough to wait for."""
        return self.delays[key] < _SHORT_DELAY_LIMIT

    async def _wait_for_due_timers(self, feature: FeatureClient) -> None:
        """Wait until all timers have fired that have a short delay and an item that can be converted.

        This tests that a timer still fires after its state has moved to another release.
        """
        due = {key for key in range(_TIMERS) if self._is_due_soon(key) and self.prices[key] not in BROKEN}
        await feature.clock.sleep(0.2)  # the longest delay for which ``_is_due_soon`` is true
        async for _ in polling_rounds(feature, waiting_for="the imported timers"):
            await self.compare(feature)  # updates ``fired``
            if due.issubset(self.fired):
                return
            # An import keeps a timer's due time as a Unix time. If another workload has set the replicated
            # time back with ``ResetTime``, that time may now be far in the future, so stop waiting.
            if was_time_reset(feature):
                return
