"""Generated releases, rollbacks, canaries, imports and faults on a simulated cluster, compared with a model.

``RELEASE_EXAMPLES=500 pytest tests/sim/testbed/test_release_model.py`` searches longer, with fresh examples.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass, field, replace
from itertools import count
from types import ModuleType
from typing import Any, TypeVar

import pytest
import trio
from hypothesis import Phase
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

import tercet
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.deployment import rewrite
from tercet.sim.cluster import Cluster
from tercet.strategies import ClusterMachine

from tests.support.model_search import search_model
from tests.support.net.statemachine.operations import export, importing, send_rows
from tests.support.plugins.tiers import nightly

T = TypeVar("T")

MODULE = "generated_release"
RECORDS = {
    "dataclass": "@dataclasses.dataclass\nclass Item:",
    "struct": "class Item(msgspec.Struct):",
    "pydantic": "class Item(pydantic.BaseModel):",
}
SOURCE = """
import dataclasses, json, msgspec, pydantic, tercet, typing

{record}
    {amount}: int
{attributes}

@dataclasses.dataclass
class {event}:
    timer: int
    item: Item
    channel: typing.Literal[{channels}] = 0

class Store(tercet.StateMachine, version={version}):
    {table}: tercet.Table[int, Item]{formerly}
    shelf: list[Item]
    delivered: tercet.Table[int, tuple[int, Item]]
    was_early: bool = False
{counters}
{conversions}

    @tercet.command
    def change(self, kind: str, key: int, number: int) -> tuple[int, int | None]:
        table, result = self.{table}, None
        if kind == "put":
            table[key] = Item({amount}=number)
        elif kind == "shelve":
            self.shelf.append(Item({amount}=number))
        elif kind == "count":
            for name in {counter_names}:
                setattr(self, name, getattr(self, name) + number)
        elif kind == "schedule":
            delay = {delays}[key % 3]
            self.set_timer(str(number), delay, self.deliver, number, Item({amount}=key), self.now() + delay)
        elif kind == "park":
            self.set_timer("parked", 1e9, self.deliver, 0, Item({amount}=0), 0.0)
            self.emit({event}(0, Item({amount}=0)))
        elif key not in table:
            pass
        elif kind == "add":
            table[key].{amount} += number
            result = table[key].{amount}
        elif kind == "mark":
            for name in {attribute_names}:
                setattr(table[key], name, number)
        elif kind == "move":
            table[100 + number] = table.pop(key)
        elif kind == "delete":
            result = table.pop(key).{amount}
        return {number}, result

    @tercet.command
    def deliver(self, {parameters}) -> None:
        self.was_early |= self.now() < due
        self.delivered[timer] = (self.delivered.get(timer, (0,))[0] + 1, item)
        self.emit({event}(timer, item))

    @tercet.query
    def dump(self) -> str:
        def plain(item):
            return {{name: getattr(item, name) for name in ["{amount}", *{attribute_names}]}}

        return json.dumps([
            {number},
            {{key: plain(item) for key, item in self.{table}.items()}},
            [plain(item) for item in self.shelf],
            {{name: getattr(self, name) for name in {counter_names}}},
            {{timer: [times, item.{amount}] for timer, (times, item) in self.delivered.items()}},
            self.was_early,
        ])
"""
CONVERSION = """
    @tercet.convert(Item, to_version={new})
    @staticmethod
    def to_{new}(old):
        old = dict(old)
        old["amount{new}"] = 2 * old.pop("amount{old}") + {new}
        return old
"""
DELAYS = (0.2, 3.0, 20.0)
#: A class with one of these cannot read a retained event or a pending timer.
MISTAKES = ("renamed event", "narrowed event", "renamed parameter")


@dataclass(frozen=True)
class Release:
    """Describes one class. Each version renames the amount, and changes it in a way that shows repetition."""

    number: int = 0
    version: int = 1
    table: int = 0  # how often the table was renamed
    record: str = "dataclass"
    attributes: dict[str, int] = field(default_factory=dict)  # of an item, with their defaults
    counters: dict[str, int] = field(default_factory=dict)  # ordinary fields, with their initial values
    channels: int = 1  # the number of allowed values of an attribute of the event
    mistake: str = ""  # one of ``MISTAKES``

    @property
    def amount(self) -> str:
        return f"amount{self.version}"

    def load(self) -> Any:
        """Return a module with the classes ``Store`` and ``Delivered``."""
        first_parameter = "number" if self.mistake == "renamed parameter" else "timer"
        channels = [-1] if self.mistake == "narrowed event" else range(self.channels)
        source = SOURCE.format(
            event="Shipped" if self.mistake == "renamed event" else "Delivered",
            channels=", ".join(map(str, channels)),
            parameters=f"{first_parameter}: int, item: Item, due: float",
            number=self.number,
            version=self.version,
            amount=self.amount,
            record=RECORDS[self.record],
            table=f"items{self.table}",
            formerly=f" = tercet.field(formerly='items{self.table - 1}')" if self.table else "",
            attributes="".join(f"    {name}: int = {value}\n" for name, value in self.attributes.items()),
            attribute_names=list(self.attributes),
            counters="".join(f"    {name}: int = {value}\n" for name, value in self.counters.items()),
            counter_names=list(self.counters),
            conversions="".join(CONVERSION.format(old=old, new=old + 1) for old in range(1, self.version)),
            delays=DELAYS,
        )
        module = sys.modules[MODULE] = ModuleType(MODULE)
        exec(compile(source, MODULE, "exec", dont_inherit=True), vars(module))
        return module


class Model:
    """The rules of docs/class-changes.md. It converts all values at once, with no stored form."""

    def __init__(self) -> None:
        self.version = 1
        self.items: dict[int, dict[str, int]] = {}
        self.shelf: list[dict[str, int]] = []
        self.counters: dict[str, int] = {}
        self.first_defaults: dict[str, int] = {}
        self.timers: dict[int, int] = {}  # the amount of each timer that was ever set

    def activate(self, release: Release) -> None:
        assert release.version >= self.version, "an old version ran after a newer one"
        items = [*self.items.values(), *self.shelf]
        for version in range(self.version + 1, release.version + 1):
            for item in items:
                item["amount"] = 2 * item["amount"] + version
            self.timers = {timer: 2 * amount + version for timer, amount in self.timers.items()}
        self.version = release.version
        self.first_defaults = release.attributes | self.first_defaults
        self.counters = release.counters | self.counters
        for item in items:
            item.update(self.first_defaults | item)

    def change(self, release: Release, kind: str, key: int, number: int) -> int | None:
        self.activate(release)
        new = release.attributes | {"amount": number}
        if kind == "put":  # keeps the attributes that this release does not know
            self.items[key] = self.items.get(key, self.first_defaults) | new
        elif kind == "shelve":
            self.shelf.append(self.first_defaults | new)
        elif kind == "count":
            self.counters |= {name: self.counters[name] + number for name in release.counters}
        elif kind == "schedule":
            self.timers[number] = key
        elif kind == "park" or key not in self.items:
            return None
        elif kind == "add":
            self.items[key]["amount"] += number
            return self.items[key]["amount"]
        elif kind == "mark":
            self.items[key] |= dict.fromkeys(release.attributes, number)
        elif kind == "move":
            self.items[100 + number] = self.items.pop(key)
        elif kind == "delete":
            return self.items.pop(key)["amount"]
        return None

    def view(self, release: Release) -> list[object]:
        """Return the table, the shelf and the counters as this release sees them."""

        def plain(item: dict[str, int]) -> dict[str, int]:
            return {release.amount: item["amount"]} | {name: item[name] for name in release.attributes}

        return [
            {str(key): plain(item) for key, item in self.items.items()},
            [plain(item) for item in self.shelf],
            {name: self.counters[name] for name in release.counters},
        ]


async def retry(function: Callable[[tercet.Client], Awaitable[T]]) -> T:
    """Call an idempotent function until no fault makes it fail, for up to a minute."""
    deadline = trio.current_time() + 60
    while True:
        try:
            async with tercet.connect(timeout=10) as db:
                return await function(db)
        except tercet.TercetError:
            if trio.current_time() > deadline:
                raise
        await trio.sleep(1)


#: The number of a release that must never run a call. It is no valid index.
UNUSED = 1_000_000
Call = tuple[str, int]
KINDS = ("put", "add", "mark", "schedule", "shelve", "count", "move", "delete")
CALLS = st.lists(st.tuples(st.sampled_from(KINDS), st.integers(0, 3)), max_size=6)
EDITS = st.sets(
    st.sampled_from(("version", "attribute", "default", "rename", "counter", "event")), min_size=1
)


class Releases(ClusterMachine):
    faults = "crash,partition,pause,clock"
    kv_get = kv_put = None  # type: ignore[assignment]  # leave the steps to the rules below

    def __init__(self) -> None:
        super().__init__()
        self.reached: set[object] = set()
        self.model = Model()
        self.releases = [Release()]
        self.deployed = self.releases[0]
        self.module: Any = None
        self.numbers = count(1)
        self.answered: list[tuple[tuple[str, int, int], object]] = []
        #: The last export, and the release, the model and ``answered`` at that time.
        self.backup: tuple[Any, Release, Model, list[Any]] | None = None

    @initialize(record=st.sampled_from(list(RECORDS)))
    def first_release(self, record: str) -> None:
        self.releases = [Release(record=record)]
        self.run(self.deploy, self.releases[0], [])
        # After "park", there is always a retained event and a pending timer.
        calls = [("park", 0), ("shelve", 0), ("schedule", 2), *(("put", key) for key in range(4))]
        self.run(self.make_calls, calls)
        self.save()

    @rule(edits=EDITS, record=st.sampled_from(list(RECORDS)), calls=CALLS)
    def release(self, edits: set[str], record: str, calls: list[Call]) -> None:
        """Deploy a successor of the newest release, also if that one was rolled back."""
        last, number = self.releases[-1], len(self.releases)
        attributes = {name: value + ("default" in edits) for name, value in last.attributes.items()}
        new = replace(
            last,
            number=number,
            record=record,
            version=last.version + ("version" in edits),
            channels=last.channels + ("event" in edits),
            table=last.table + ("rename" in edits),
            attributes=attributes | ({f"extra{number}": -100 * number} if "attribute" in edits else {}),
            counters=last.counters | ({f"counter{number}": number} if "counter" in edits else {}),
        )
        self.releases.append(new)
        self.run(self.deploy, new, calls)
        self.reached.add("a conversion" if "version" in edits else "a compatible release")

    @rule(calls=CALLS, later=CALLS)
    def release_and_roll_back(self, calls: list[Call], later: list[Call]) -> None:
        """Store data that only a new release knows, and change it with the previous one."""
        previous = self.releases[-1]
        self.release({"attribute", "counter"}, previous.record, [])
        self.call([("mark", 0), ("mark", 1), ("count", 0), *calls])
        self.run(self.deploy, previous, later)
        self.call(later)
        self.reached.add("a rollback")

    def compatible(self) -> list[Release]:
        """Return the other releases that can read the stored state."""
        now = self.deployed
        return [
            one
            for one in self.releases
            if one != now and (one.version, one.table, one.channels) == (now.version, now.table, now.channels)
        ]

    @precondition(lambda self: self.compatible())
    @rule(choice=st.integers(0, 9), calls=CALLS)
    def roll_back_or_forward(self, choice: int, calls: list[Call]) -> None:
        self.run(self.deploy, self.compatible()[choice % len(self.compatible())], calls)

    def unreadable(self) -> list[Release]:
        """Return releases that cannot read the stored state."""
        readable = [self.deployed, *self.compatible()]
        mistaken = [replace(self.deployed, number=UNUSED, mistake=mistake) for mistake in MISTAKES]
        return [*mistaken, *(release for release in self.releases if release not in readable)]

    @rule(choice=st.integers(0, 9), calls=CALLS)
    def canary(self, choice: int, calls: list[Call]) -> None:
        """Make one member with other types the leader. It must run no call, and so store none of them."""
        wider = replace(self.deployed, number=UNUSED, channels=self.deployed.channels + 1)
        candidates = [wider, *self.unreadable()]
        self.run(self.lead_with, candidates[choice % len(candidates)])
        self.run(self.make_calls, [("schedule", 0), *calls])
        self.run(self.deploy, self.deployed, [])
        self.reached.add("a canary")

    @rule(choice=st.integers(0, 9))
    def restart_with_unreadable_release(self, choice: int) -> None:
        self.run(self.serve_only_keys, self.unreadable()[choice % len(self.unreadable())])
        self.run(self.deploy, self.deployed, [])

    @rule()
    def save(self) -> None:
        exported = self.run(retry, lambda db: export(db, "store"))
        self.backup = exported, self.deployed, deepcopy(self.model), list(self.answered)

    @rule()
    def restore(self) -> None:
        """Import the last export, whichever release has written it."""
        assert self.backup is not None
        (first, rows), writer, model, answered = self.backup
        number = next(self.numbers)
        # A class knows only the last former name of its table.
        is_readable = self.deployed.table - writer.table <= 1

        async def attempt(db: tercet.Client) -> bool:
            try:
                await send_rows(db, importing(first, "store", number, replace=True), rows)
            except tercet.Rejected as error:
                if is_readable or "cannot read this state" not in str(error):
                    raise  # for example after a fault
                return False
            return True

        self.run(self.wait_for_all_members)
        assert self.run(retry, attempt) == is_readable
        if is_readable:
            self.model = deepcopy(model)
            self.answered = list(answered)
            self.reached.add("an import")
        self.run(self.compare)

    async def wait_for_all_members(self) -> None:
        """Wait until the leader has the classes of the members, with which it checks an import."""
        await self.world.wait_until_healed()
        await trio.sleep(5)

    async def lead_with(self, release: Release) -> None:
        cluster = self.world._cluster
        await self.wait_for_all_members()
        cluster.reconfigure("n1", machines=(definition_of(release.load().Store),))
        self.world._sim.kill("n1")
        cluster.start_one("n1")
        await trio.sleep(4)
        if leader := self.world.leader:
            cluster.replicas[leader].transfer_leadership(cluster.replicas["n1"].member_id)

    async def serve_only_keys(self, release: Release) -> None:
        with pytest.raises(tercet.Rejected, match="cannot read"):
            await self.world.deploy(release.load().Store)
        await self.wait_for_all_members()
        for member in self.world.members:
            async with tercet.connect(Cluster.client_url(member), timeout=60) as db:
                await db.put("alive", member)
                with pytest.raises(
                    tercet.Rejected, match=r"store is unavailable: class Store .* cannot read"
                ):
                    await db.call("store.dump")

    @rule(calls=CALLS)
    def call(self, calls: list[Call]) -> None:
        self.run(self.make_calls, calls)
        self.run(self.compare)

    @rule(choice=st.integers(0, 99))
    def repeat_idempotency_key(self, choice: int) -> None:
        arguments, outcome = self.answered[choice % len(self.answered)]
        assert self.run(self.change, arguments) == outcome

    async def deploy(self, release: Release, calls: list[Call]) -> None:
        self.deployed, self.module = release, release.load()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.world.deploy, self.module.Store)
            await self.make_calls(calls, pause=0.3)
        await self.compare()

    async def make_calls(self, calls: list[Call], pause: float = 0) -> None:
        """Make one call at a time. Each says which release ran it, because a deployment may be under way."""
        for kind, key in calls:
            await trio.sleep(pause)
            arguments = (kind, key, next(self.numbers))
            number, result = outcome = await self.change(arguments)
            assert result == self.model.change(self.releases[number], *arguments)
            self.answered.append((arguments, outcome))

    async def change(self, arguments: tuple[str, int, int]) -> Any:
        async with tercet.connect(timeout=60) as db:
            return await db.call("store.change", *arguments, idempotency_key=str(arguments[2]))

    async def compare(self) -> list[int]:
        """Compare all state with the model, and return the timers that have fired."""
        async with tercet.connect(timeout=60) as db:
            number, *state, delivered, was_early = json.loads(await db.call("store.dump"))
        self.model.activate(self.deployed)
        assert number == self.deployed.number
        assert state == self.model.view(self.deployed)
        assert delivered == {timer: [1, self.model.timers[int(timer)]] for timer in delivered}
        assert not was_early
        return [int(timer) for timer in delivered]

    async def check_timers_and_events(self) -> None:
        await self.world.wait_until_healed()
        with trio.fail_after(120):
            while await self.compare() != list(self.model.timers):  # noqa: ASYNC110
                await trio.sleep(2)
            found: list[tuple[int, int]] = []
            async with tercet.connect(timeout=60) as db:
                async for _, event in db.subscribe(self.module.Store, self.module.Delivered, since=0):
                    if event.timer:  # not the one of "park"
                        found.append((event.timer, getattr(event.item, self.deployed.amount)))
                    if len(found) == len(self.model.timers):
                        break
        assert sorted(found) == list(self.model.timers.items())

    def teardown(self) -> None:
        try:
            if sys.exception() is None and self.module is not None:
                self.run(self.deploy, self.releases[-1], [])  # shows the data that a rollback has kept
                self.run(self.check_timers_and_events)
                self.run(self.serve_only_keys, self.unreadable()[-1])
        finally:
            super().teardown()


@pytest.fixture
def _slow_rewrites(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Rewrite one value every two seconds, so that calls, faults and releases meet unfinished rewrites."""
    monkeypatch.setattr(rewrite, "_BYTES_MAX", 1)
    monkeypatch.setattr(rewrite, "_BATCH_SECONDS", 2.0)
    yield
    sys.modules.pop(MODULE, None)


@pytest.mark.usefixtures("_slow_rewrites")
@pytest.mark.parametrize(
    ("seed", "examples", "steps", "wanted"),
    [
        (2, 2, 3, ["an import", "a canary"]),
        nightly(3, 5, 10, ["an import", "a compatible release", "a conversion", "a rollback"]),
    ],
)
def test_cluster_equals_the_model_through_releases_rollbacks_and_faults(
    seed: int, examples: int, steps: int, wanted: list[str]
) -> None:
    if long_search := int(os.environ.get("RELEASE_EXAMPLES", 0)):
        search_model(Releases, wanted, seed=None, examples=long_search, steps=10)
    else:
        search_model(Releases, wanted, seed=seed, examples=examples, steps=steps, phases=[Phase.generate])
