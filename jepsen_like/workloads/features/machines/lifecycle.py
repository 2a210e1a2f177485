"""Move one state through several releases by export, import and renaming, and compare it with a model.

Every step is idempotent, and is repeated until it completes, also by a restarted client. So each operation
that may have started also finishes, and the cluster recognizes a late duplicate by its ID.

A release is a class of the state machine (see ``releases``). Its state has items, and an event and a timer
that contain a copy of an item. The conversion to version 2 fails for an item with one of ``BROKEN_PRICES``.
Such an item is called broken, and so are the event and the timer that contain it. Some releases give the
parts of an item a color, which the others hide but must preserve.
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
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.machines.subscription import Subscription
from tercet.net.config.member_config import MemberConfig
from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.common.objects import ObjectId

from ...workload import feature_workload
from ..base import Anomaly, FeatureClient
from .operations import (
    Manage,
    check_operations,
    complete_operation,
    delete_if_stored,
    import_request,
    random_operation_id,
)
from .releases import BROKEN_PRICES, SUCCESSORS, ItemModel, Review, Shelf, StockA
from .requests import (
    END_OF_ITERATION,
    Step,
    call,
    expect_ok,
    expect_status,
    export,
    inspect_all_pages,
    poll_until_timeout,
    run_resumable_steps,
    send_allowing_rejection,
    unique_number,
    was_time_reset,
)

_SHARED_MODEL_KEY: Final = "g/machine-lifecycle"
_TIMER_COUNT: Final = 4  # each of the first items has one
_ITEMS_MAX: Final = 7
_EDITS_PER_MOVE: Final = 3
_NEVER_SECONDS: Final = 1e9
_TIMER_DELAYS_SECONDS: Final = (0.05, 0.2, 1.0, _NEVER_SECONDS)
_SHORT_DELAY_LIMIT_SECONDS: Final = 1.0  # the checks wait only for timers with a shorter delay

# ``StockA._store_known_values`` stores arbitrary values. These are what the later releases must read.
_EXPECTED_GRADE: Final = "good!"  # the conversion ``to_grade`` appends "!" to "good"
_EXPECTED_LABEL: Final = "5/6"  # the upgrade joins the old label, 5, with the value in the removed table, 6
#: The conversion ``to_review`` appends "!" to the title "top". The number of stars is the default.
_EXPECTED_SHELVES: Final = [(Shelf(place=(1, 2)), Review(text="top!", stars=3))]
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
        "lifecycle.rows_max": (7, 16, 1000),
        "rewrite.bytes_max": (200, 500, 100_000),
    },
)
async def run_lifecycle(feature: FeatureClient) -> None:
    """Move a state machine's state to its next release by export and import or by renaming, and check it.

    This tests that a move preserves the state, and converts each item, event and timer exactly once. If the
    previous iteration was interrupted, this one continues its move.
    """
    # The model lasts for the whole run, even if this client is restarted.
    model: _StockModel = feature.recorder.shared.setdefault(_SHARED_MODEL_KEY, _StockModel())
    # A move may rename the state machine, so an anomaly can be about any of its names.
    feature.involve(*(ObjectId.machine(release.machine_name) for release in SUCCESSORS))
    # A copy has no class, so it would keep the leader from creating a release that a move deletes.
    if model.copy_name:
        await delete_if_stored(feature, model.copy_name)
        model.copy_name = ""
    await run_resumable_steps(feature, model.all_steps)
    # The next iteration begins with this comparison, after members may have crashed.
    feature.deferred_check = partial(model.compare_queried_fields, feature)
    # Sometimes also try valid and invalid operations on a copy of the state.
    if feature.rng.random() < 0.25:
        await _wait_until_releases_are_stored(feature)
        model.copy_name = f"copy-{unique_number(feature)}"
        await check_operations(feature, model.exported, model.copy_name)
        model.copy_name = ""


async def _wait_until_releases_are_stored(feature: FeatureClient) -> None:
    """Wait until the leader has created the state machines again that earlier moves have deleted."""
    for release in SUCCESSORS:
        request = rpc.InspectRequest(machine=release.machine_name)
        async for _ in poll_until_timeout(feature, waiting_for=f"the creation of {release.machine_name}"):
            if not isinstance(await send_allowing_rejection(feature, "Inspect", request), RpcError):
                break


def _has_ended_with_failures(rewrite: Any) -> bool:
    """Return whether a conversion has visited all rows and failed for some. It then stays listed forever."""
    return bool(rewrite.failed and rewrite.visited == rewrite.total)


class _StockModel:
    """The expected state, and the steps that lead to it.

    ``StockA.fill`` stores one item per key and emits a copy of each as an event. For each of the first keys,
    it sets a timer that is named after the key and has a copy of the item as an argument.
    """

    def __init__(self) -> None:
        """Start without a state; the first of ``all_steps`` plans one."""
        self.command_number = 0  # of the latest command; lets the state machine ignore a duplicate
        self.last_event = 0  # the number of the last event that ``StockA.fill`` has emitted
        self.fired_timer_keys: set[int] = set()  # as of the latest query
        self.exported = rpc.ExportResponse()  # the state just before it last moved to another release
        self.copy_name = ""  # of a copy of the state that an interrupted check may have left
        # ``all_steps`` sets the other attributes. The index of each list is the key of an item.
        self.rng: Random
        self.release: Any  # the version of the state machine, such as ``StockA``, that has the state now
        self.initial_prices: list[int]  # events and timers keep these, even if their item is edited
        self.items: list[ItemModel]
        self.timer_delays: list[float]  # in seconds
        self.edit_count: int  # the value of the field ``edits``, which only the releases with colors have

    def all_steps(self, rng: Random) -> Iterator[Step | None]:
        """Yield endless steps. Each iteration moves the state to another release, edits it and compares it.

        The state begins in the first release, and ``SUCCESSORS`` lists the releases to which it can move from
        each. Once it has reached the last release, which has no successors, a new state begins.
        """
        self.rng = rng
        comparisons = (self.compare_queried_fields, self._compare_events, self._compare_stored_rows)
        while True:
            self._plan_first_state()
            yield self._store_first_state
            while SUCCESSORS[self.release]:
                next_release = rng.choice(SUCCESSORS[self.release])
                yield from self._steps_to_move(next_release)
                edits = self._apply_random_edits_to_model()
                yield partial(self._send_edits, edits=edits)
                # Each iteration makes two of the three comparisons, in a random order.
                yield from rng.sample(comparisons, k=2)
                yield END_OF_ITERATION

    def _plan_first_state(self) -> None:
        """Reset the model to a random state of the first release. This does not change the cluster."""
        rng = self.rng
        self.release = StockA
        item_count = rng.randint(_TIMER_COUNT, _ITEMS_MAX)  # each timer needs an item
        # The price of an item is its key. But up to two items get a price that makes their conversion fail.
        self.initial_prices = list(range(item_count))
        broken_count = rng.choice((0, 0, 1, 2))
        for key in rng.sample(range(item_count), broken_count):
            self.initial_prices[key] = rng.choice(BROKEN_PRICES)
        self.items = [ItemModel(price) for price in self.initial_prices]
        self.timer_delays = [rng.choice(_TIMER_DELAYS_SECONDS) for _ in range(_TIMER_COUNT)]
        self.edit_count = 0
        self.command_number += 1  # otherwise the state machine would ignore ``fill`` as a duplicate

    def _steps_to_move(self, release: Any) -> Iterator[Step]:
        """Yield the steps that move the state to another release, by an import or by a renaming.

        Each release runs under its own name, so storing the state under that name activates its class.
        """
        # Export even before a renaming, because ``run_lifecycle`` checks other operations with the result.
        yield self._export_state
        # The caller resumes this generator only after that step has completed, so ``exported`` is current.
        if self.rng.random() < 0.6:
            request = import_request(self.exported, release.machine_name, random_operation_id(self.rng))
            yield partial(complete_operation, request=request, rows=self.exported.rows)
        else:
            yield from self._steps_to_rename(old_name=self.machine_name, new_name=release.machine_name)
        self.release = release

    def _steps_to_rename(self, old_name: str, new_name: str) -> Iterator[Step]:
        """Yield the steps that rename the state machine, check that the old name fails, and delete it."""
        renaming_id = random_operation_id(self.rng)
        # The new name may still have an earlier state, which ``replace`` deletes first.
        renaming = Manage(kind=Manage.RENAME, id=renaming_id, machine=new_name, source=old_name, replace=True)
        yield partial(complete_operation, request=renaming)
        call_of_old_name = rpc.CallRequest(machine=old_name, method="read")
        yield partial(expect_status, method="Call", request=call_of_old_name, status=Status.NOT_FOUND)
        # The old name keeps a record of the renaming until it is deleted.
        deletion = Manage(kind=Manage.DELETE, id=random_operation_id(self.rng), machine=old_name)
        yield partial(complete_operation, request=deletion)

    @property
    def machine_name(self) -> str:
        """The name under which the cluster stores the state now: that of the current release."""
        return str(self.release.machine_name)

    @property
    def _has_had_colors(self) -> bool:
        """Whether a release with colors has edited the state. Only those releases count their edits."""
        return self.edit_count > 0

    async def _store_first_state(self, feature: FeatureClient) -> None:
        """Replace the state of the first release with the model's items, and their events and timers."""
        self.last_event = await call(
            feature, StockA.fill, self.command_number, self.initial_prices, self.timer_delays
        )

    async def _export_state(self, feature: FeatureClient) -> None:
        """Read the state of the current release into ``exported``."""
        self.exported = await export(feature, self.machine_name)

    async def _send_edits(self, feature: FeatureClient, edits: list[tuple[int, str]]) -> None:
        """Repeat on the cluster the edits that the model already has, each a key and an action."""
        await call(feature, self.release.edit, self.command_number, edits)

    def _apply_random_edits_to_model(self) -> list[tuple[int, str]]:
        """Edit random items of the model, and return the key and the action of each edit.

        An action is "replace", "reverse" or, in a release whose parts have colors, "blue".
        """
        self.command_number += 1  # otherwise the state machine would ignore ``edit`` as a duplicate
        actions = ["replace", "reverse"]
        if self.release.has_color:
            self.edit_count += 1  # only the releases with colors count their edits
            actions += ["blue"] * 4  # the most likely action, because a later rollback must preserve colors
        edits = []
        for key in self.rng.sample(range(len(self.items)), _EDITS_PER_MOVE):
            action = self.rng.choice(actions)
            if self.items[key].price in BROKEN_PRICES:  # a command cannot read a broken item
                action = "replace"
            self._edit_item_in_model(key, action)
            edits.append((key, action))
        return edits

    def _edit_item_in_model(self, key: int, action: str) -> None:
        """Change an item of the model as the command ``edit`` does. Every item has two parts."""
        item = self.items[key]
        first, second = item.parts
        if action == "reverse":
            item.parts = (second, first)
        elif action == "blue":
            item.parts = (first._replace(color="blue"), second)
        else:  # "replace"
            self.items[key] = self._replacement_for(item, price=key)

    def _replacement_for(self, old_item: ItemModel, price: int) -> ItemModel:
        """Return the item that the cluster stores when the current release overwrites ``old_item``.

        A release without colors cannot see them. Tercet keeps such hidden attributes when a record is
        replaced, so each new part then inherits the color of the old part at its position.
        """
        new_item = ItemModel(price)
        if not self.release.has_color:
            new_item.parts = tuple(
                new_part._replace(color=old_part.color)
                for new_part, old_part in zip(new_item.parts, old_item.parts, strict=True)
            )
        return new_item

    def _queried_json(self, item: ItemModel) -> Any:
        """Return the JSON value that a query reads for an item: None if its conversion fails."""
        if item.price in BROKEN_PRICES:
            return None
        return item.to_json(self.release.machine_version, self.release.has_color)

    def _stored_json(self, item: ItemModel) -> Any:
        """Return the JSON value that an item's row must have once the background conversion has ended."""
        if item.price in BROKEN_PRICES:  # the conversion fails for these prices, so the row stays unchanged
            return item.to_json(version=1, has_color=False)
        # The rows keep their colors after a rollback to a release without colors.
        return item.to_json(self.release.machine_version, has_color=self._has_had_colors)

    def _queried_json_by_key(self, items: dict[int, ItemModel]) -> dict[str, Any]:
        """Return the JSON object that a query reads for a table or a dict of items."""
        return {str(key): self._queried_json(item) for key, item in items.items()}

    def _expected_fields(self) -> dict[str, Any]:
        """Return the JSON value that a query of the current release must read for each field.

        The constants are the values that ``StockA.fill`` has stored, as the later releases must read them.
        """
        version = self.release.machine_version
        return {
            "step": self.command_number,
            "grade": _EXPECTED_GRADE,
            "label": _EXPECTED_LABEL,
            "upgrades": list(range(2, version + 1)),  # ``upgrade`` runs once for each version after the first
            "edits": self.edit_count if self.release.has_color else None,  # the others lack this field
            "best": self._queried_json(_BEST_ITEM),
            "growing": self._queried_json_by_key(_GROWING_ITEMS),
            "shrinking": self._queried_json_by_key(_SHRINKING_ITEMS),
            "items": self._queried_json_by_key(dict(enumerate(self.items))),
        }

    async def compare_queried_fields(self, feature: FeatureClient) -> None:
        """Query all fields and compare them with the model. Also update ``fired_timer_keys``."""
        # ``shelves`` is returned separately, because its keys are records, which JSON does not allow.
        fields_json, shelves = await call(feature, self.release.read)
        feature.check_equal(f"{self.machine_name}.shelves", shelves, _EXPECTED_SHELVES)
        fields = json.loads(fields_json)
        for field, expected in self._expected_fields().items():
            feature.check_equal(f"{self.machine_name}.{field}", fields[field], expected)
        # Each timer that fires appends an entry to the field ``shipped``.
        self._compare_fired_timers(feature, fields["shipped"])

    def _compare_fired_timers(self, feature: FeatureClient, shipped: list[list[Any]]) -> None:
        """Check the timers that have fired, and record them in ``fired_timer_keys``.

        Each must have fired only once, with the right item, and must not be one that is never due.

        Args:
            shipped: The state machine's log of fired timers, as pairs of the timer's key and whether its
                argument was an intact item.
        """
        # Build the expected log from the actual one, without duplicates and without the timers that are never
        # due. If the log contains either, the comparison fails.
        fired_keys = {key for key, _had_intact_item in shipped}
        legal_keys = [key for key in sorted(fired_keys) if self.timer_delays[key] != _NEVER_SECONDS]
        expected = [[key, not self._was_created_broken(key)] for key in legal_keys]
        feature.check_equal(f"the fired timers of {self.machine_name}", sorted(shipped), expected)
        self.fired_timer_keys = fired_keys

    def _was_created_broken(self, key: int) -> bool:
        """Return whether the event and the timer for this key contain an item whose conversion fails."""
        return self.initial_prices[key] in BROKEN_PRICES

    def _compare_copy_of_item(self, feature: FeatureClient, what: str, item_json: Any, price: int) -> None:
        """Check that an item within an event or a timer is the converted item with this initial price.

        Tercet converts such a copy, but does not store the defaults of new attributes in it. So it must lack
        the two attributes that later releases have added: the color of a part, and the height of a box.
        """
        expected = ItemModel(price).to_json(self.release.machine_version, has_color=False)
        # Remove the height from the box of the item and from that of its nested item.
        for item in (expected, expected["inner"]):
            width, _height = item["box"]
            item["box"] = [width]
        feature.check_equal(f"{what} of {self.machine_name}", item_json, expected)

    async def _compare_events(self, feature: FeatureClient) -> None:
        """Check that each item's event is converted, and that a subscription stops at a broken one."""
        # ``fill`` has emitted one event per item, and no event has followed them.
        first_event = self.last_event - len(self.initial_prices) + 1
        await self._wait_for_converted_events(feature, first_event)
        broken_keys = [key for key in range(len(self.initial_prices)) if self._was_created_broken(key)]
        if broken_keys:
            await self._check_subscription_stops(feature, broken_event=first_event + broken_keys[0])

    async def _wait_for_converted_events(self, feature: FeatureClient, first_event: int) -> None:
        """Read the events until one response has them all, and compare each with the model.

        Args:
            first_event: The number of the event for the item with key 0. The events for the other items
                follow it in the order of their keys.
        """
        request = rpc.EventsRequest(machine=self.machine_name, after=first_event - 1)
        async for _ in poll_until_timeout(feature, waiting_for="the converted events"):
            response = await expect_ok(feature, "Events", request)
            feature.check_equal(f"the last event of {self.machine_name}", response.last, self.last_event)
            # The response ends early if the later events are not converted yet.
            for price, event in zip(self.initial_prices, response.events, strict=False):
                self._compare_event(feature, event, price)
            if len(response.events) == len(self.initial_prices):
                return

    def _compare_event(self, feature: FeatureClient, event: Any, price: int) -> None:
        """Check that an event contains the item with this price, or an error if it cannot be converted."""
        must_fail_conversion = price in BROKEN_PRICES
        feature.check(bool(event.error) == must_fail_conversion, f"the event for {price} is {event}")
        if not event.error:
            data = json.loads(event.data)
            item = data.get("item", data)  # the event contains an item, or is one
            self._compare_copy_of_item(feature, "an event", item, price)

    async def _check_subscription_stops(self, feature: FeatureClient, broken_event: int) -> None:
        """Subscribe just before an event that cannot be converted, and check that the subscription stops.

        It must neither deliver nor skip the event with the number ``broken_event``, but raise ``Rejected``.
        """
        start = broken_event - 1
        class_name = await self._read_event_class_name(feature, broken_event)
        if class_name is None:
            return
        # A subscription selects events by the name of their class. The fields do not matter here.
        event_class = make_dataclass(class_name, fields=[])

        events: Subscription[Any] = feature.db.subscribe(self.machine_name, event_class, since=start)
        # Faults may cause a timeout instead of the rejection. The position must not move in either case.
        with feature.clock.timeout(feature.client.request_timeout), suppress(Rejected):
            event = await anext(events)
            raise Anomaly(f"a subscription delivered {event}, but event {broken_event} is broken")
        feature.check_equal("the position before a broken event", events.position, start)

    async def _read_event_class_name(self, feature: FeatureClient, number: int) -> str | None:
        """Return the class name of an event, even a broken one, or None if the cluster has dropped it."""
        request = rpc.EventsRequest(machine=self.machine_name, after=number - 1)
        response = await expect_ok(feature, "Events", request)
        if not response.events:
            return None
        return str(response.events[0].type)

    async def _compare_stored_rows(self, feature: FeatureClient) -> None:
        """Check that the leader's background rewrite converts the stored items and timers.

        A query would convert a value as it reads it. So this uses ``Inspect``, which shows the stored one.
        """
        await self._wait_for_background_conversion(feature)
        await self._compare_stored_items(feature)
        await self._compare_timers(feature)

    async def _compare_stored_items(self, feature: FeatureClient) -> None:
        """Check that the table has exactly the model's items, each stored in its converted form."""
        stored_items = await inspect_all_pages(
            feature, "items", page_size=100, machine=self.machine_name, field="items"
        )
        if len(stored_items) != len(self.items):
            counts = f"{len(stored_items)} stored items instead of {len(self.items)}"
            raise Anomaly(f"{self.machine_name} has {counts}")
        for stored, item in zip(stored_items, self.items, strict=True):
            what = f"the stored item {stored.key} of {self.machine_name}"
            feature.check_equal(what, json.loads(stored.value), self._stored_json(item))

    async def _wait_for_background_conversion(self, feature: FeatureClient) -> None:
        """Wait until the leader has converted every row that it can. Meanwhile, check the hidden fields."""
        await feature.clock.sleep(0.1)  # it is unlikely to be complete earlier
        async for _ in poll_until_timeout(feature, waiting_for="the rewrite"):
            summary = await expect_ok(feature, "Inspect", rpc.InspectRequest(machine=self.machine_name))
            self._compare_hidden_fields(feature, summary.fields)
            # ``rewrites`` lists the unfinished conversions, so it is normally empty in the end.
            if all(_has_ended_with_failures(rewrite) for rewrite in summary.rewrites):
                return

    def _compare_hidden_fields(self, feature: FeatureClient, fields: Any) -> None:
        """Check which fields are hidden, which means that they are stored but the current class lacks them.

        Only the releases with colors have the field ``edits``. After a rollback from one of them to a release
        without colors, that field must be hidden. No other field ever is.
        """
        hidden = [field.name for field in fields if field.is_hidden]
        is_rolled_back = self._has_had_colors and not self.release.has_color
        feature.check_equal("the hidden fields", hidden, ["edits"] if is_rolled_back else [])

    async def _compare_timers(self, feature: FeatureClient) -> None:
        """Check that no timer was lost: each is still stored, with converted arguments, or has fired."""
        timers = await inspect_all_pages(
            feature, "timers", page_size=100, machine=self.machine_name, part=rpc.InspectRequest.TIMERS
        )
        for timer in timers:
            self._compare_timer(feature, timer)
        stored_keys = {int(timer.name) for timer in timers}

        # A timer that is due soon and has not failed must fire under this release, so wait for it.
        keys_without_failures = [int(timer.name) for timer in timers if not timer.failures]
        if any(self._is_due_soon(key) for key in keys_without_failures):
            await self._wait_for_due_timers(feature)
        # This call also updates ``fired_timer_keys``, so it must come after the read of the stored timers. In
        # the opposite order, a timer that fires between the two reads would be in neither set.
        await self.compare_queried_fields(feature)
        all_keys = set(range(_TIMER_COUNT))
        feature.check_equal(
            "the timers that are set or have fired", stored_keys | self.fired_timer_keys, all_keys
        )

    def _compare_timer(self, feature: FeatureClient, timer: Any) -> None:
        """Check that a stored timer has not failed and has the right item, unless that item is broken."""
        key = int(timer.name)
        price = self.initial_prices[key]
        if price in BROKEN_PRICES:
            return
        feature.check(not timer.failures, f"a timer of {self.machine_name} has failed: {timer.error}")
        is_another_item_broken = any(other_price in BROKEN_PRICES for other_price in self.initial_prices)
        if is_another_item_broken:
            # The background conversion then never completes, so the caller has waited only until it reported
            # all rows as visited. That count includes timers that have fired since, so it can reach the total
            # early. This timer may therefore still be unconverted.
            return
        # The timer's command is ``ship(key, item)``. Some timers pass these by name, others by position.
        arguments = json.loads(timer.arguments)
        item = arguments["item"] if isinstance(arguments, dict) else arguments[1]
        self._compare_copy_of_item(feature, "a timer", item, price)

    def _is_due_soon(self, key: int) -> bool:
        """Return whether the timer with this key has a delay that is short enough to wait for."""
        return self.timer_delays[key] < _SHORT_DELAY_LIMIT_SECONDS

    async def _wait_for_due_timers(self, feature: FeatureClient) -> None:
        """Wait until all timers have fired that have a short delay and an item that can be converted.

        This tests that a timer still fires after its state has moved to another release.
        """
        due_keys = {
            key for key in range(_TIMER_COUNT) if self._is_due_soon(key) and not self._was_created_broken(key)
        }
        await feature.clock.sleep(0.2)  # the longest delay for which ``_is_due_soon`` is true
        async for _ in poll_until_timeout(feature, waiting_for="the imported timers"):
            await self.compare_queried_fields(feature)  # updates ``fired_timer_keys``
            if due_keys.issubset(self.fired_timer_keys):
                return
            # An import keeps a timer's due time as a Unix time. If another workload has set the replicated
            # time back with ``ResetTime``, that time may now be far in the future, so stop waiting.
            if was_time_reset(feature):
                return
