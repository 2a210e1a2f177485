"""Every async call of the public API is a checkpoint, and has no effect if it starts in a cancelled scope.

Concurrent steps of an iterator take turns.

Each member needs a row in ``CALLS``, ``BLOCKS`` or ``ITERATORS``. Words after its name label a variant.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import assert_checkpoints

import tercet
from tercet import UNFENCED
from tercet.net.client.keys.pages import Pages

from tests.support.net.client.blocks.member import Ticked, Ticker
from tests.support.net.client.mirror import Flags
from tests.support.net.statemachine.jobs import Queue

#: Takes the result of ``open_objects``.
Row = Callable[[Any], Any]
MACHINES = [Ticker, Queue, Flags]
PEER = "http://10.9.9.9:2380"


async def append(effects: list[str], *_: object) -> None:
    """Stand for user code, which a cancelled call must not start. It is not a checkpoint."""
    effects.append("ran")


async def append_and_yield(effects: list[str]) -> None:
    await append(effects)
    await trio.lowlevel.checkpoint()


class Hub:
    def __init__(self, effects: list[str]) -> None:
        self.effects = effects

    @tercet.remote
    async def run(self) -> None:
        await append(self.effects)

    @tercet.remote
    async def follow(self) -> AsyncIterator[int]:
        await append(self.effects)
        yield 1


#: The rows run inside a campaign, so each write needs a ``held``.
CALLS: dict[str, Row] = {
    "Client.put": lambda env: env.db.put("key", "", held=UNFENCED),
    "Client.put ttl": lambda env: env.db.put("key", "", ttl=60, held=UNFENCED),
    "Client.put held": lambda env: env.db.put("key", "", held=env.leader),
    "Client.get": lambda env: env.db.get("key"),
    "Client.get serializable": lambda env: env.db.get("key", serializable=True),
    "Client.entry": lambda env: env.db.entry("key"),
    "Client.range": lambda env: env.db.range(prefix="data/"),
    "Client.range serializable": lambda env: env.db.range(prefix="data/", serializable=True),
    "Client.delete": lambda env: env.db.delete("data/1", held=UNFENCED),
    "Client.txn": lambda env: env.db.txn(then=[tercet.Key("key").put("")], held=UNFENCED),
    "Client.transaction": lambda env: env.db.transaction(lambda _: append(env.effects)),
    "Client.call": lambda env: env.db.call(Ticker.tick, held=UNFENCED),
    "Client.call keyed": lambda env: env.db.call(Ticker.tick, idempotency_key="key", held=UNFENCED),
    "Client.call held": lambda env: env.db.call(Ticker.tick, held=env.leader),
    "Client.members": lambda env: env.db.members(),
    "Client.add_member": lambda env: env.db.add_member(PEER, learner=True),
    "Client.promote_member": lambda env: env.db.promote_member(1),
    "Client.update_member": lambda env: env.db.update_member(1, PEER),
    "Client.remove_member": lambda env: env.db.remove_member(1),
    "Client.status": lambda env: env.db.status(),
    "Client.health": lambda env: env.db.health(),
    "Client.metrics": lambda env: env.db.metrics(),
    "Client.transfer_leadership": lambda env: env.db.transfer_leadership(1),
    "Client.save_snapshot": lambda env: env.db.save_snapshot("backup.db"),
    "Client.served": lambda env: env.db.served(Hub),
    "Target.call": lambda env: env.db.at("hub").call(Hub.run),
    "Election.leader": lambda env: env.db.election("primary").leader(),
    "LeaderHandle.proclaim": lambda env: env.leader.proclaim("busy"),
    "Mirror.latest": lambda env: env.mirror.latest(),
    "NamedSubscription.acknowledge": lambda env: env.named.acknowledge(1),
    "Queue.put": lambda env: env.db.queue("jobs").put("", held=UNFENCED),
    "Queue.size": lambda env: env.db.queue("jobs").size(),
    "Registry.instances": lambda env: env.db.registry("web").instances(),
    "Spread.placement": lambda env: env.spread.placement(),
    "Transaction.get": lambda env: env.txn.get("key"),
    "Transaction.get cached": lambda env: env.txn.get("data/1"),
    "Transaction.range cached": lambda env: env.txn.range(prefix="data/"),
    "Transaction.commit read-only": lambda env: env.txn.commit(),
    "History.record": lambda env: tercet.History().record(append_and_yield, env.effects),
    "Program.stop": lambda env: env.program.stop(),
    "Program.wait": lambda env: env.program.wait(),
    "SimulatedHost.run": lambda env: env.world.clients[0].run(append, env.effects),
    "SimulatedWorld.run_clients": lambda env: env.world.run_clients(append, env.effects),
    "SimulatedWorld.deploy": lambda env: env.world.deploy(Ticker),
    "SimulatedWorld.wait_for_leader": lambda env: env.world.wait_for_leader(),
    "SimulatedWorld.wait_until_healed": lambda env: env.world.wait_until_healed(),
}
BLOCKS: dict[str, Row] = {
    "connect": lambda env: tercet.connect(),
    "member": lambda env: tercet.member(
        "other", data_dir="other", initial_cluster="other=http://127.0.0.1:2390", listen_client_urls=""
    ),
    "Client.lease": lambda env: env.db.lease(),
    "Client.lock": lambda env: env.db.lock("x"),
    "Client.semaphore": lambda env: env.db.semaphore("x", 2),
    "Client.barrier": lambda env: env.db.barrier("x", 1),
    "Client.spread": lambda env: env.db.spread("x", ["a"], append, env.effects),
    "Client.work": lambda env: env.db.work(Queue.jobs, append, env.effects, slots=1),
    "Client.serve": lambda env: env.db.serve(Hub(env.effects), "x", held=UNFENCED),
    "Client.serve without a key": lambda env: env.db.serve(Hub(env.effects)),
    "Target.stream": lambda env: env.db.at("hub").stream(Hub.follow),
    "Client.mirror": lambda env: env.db.mirror(Flags.users),
    "Client.watch block": lambda env: env.db.watch("key"),
    "Client.subscribe block": lambda env: env.db.subscribe(Ticker, Ticked, since=0),
    "Client.subscribe named block": lambda env: env.db.subscribe(Ticker, Ticked, name="x"),
    "Election.campaign": lambda env: env.db.election("x").campaign("me"),
    "Queue.take": lambda env: env.db.queue("jobs").take(),
    "Registry.register": lambda env: env.db.registry("web").register("a"),
    "Registry.register check": lambda env: env.db.registry("x").register(
        "a", check=lambda: append(env.effects)
    ),
}
#: Each with the number of its items. Those of a watch or a subscription arrive in one response.
ITERATORS: dict[str, tuple[Row, int]] = {
    "Client.pages": (lambda env: env.db.pages(prefix="data/", size=1), 2),
    "Client.watch": (lambda env: env.db.watch(prefix="data/", since=1), 2),
    "Client.views": (lambda env: env.db.views(prefix="data/"), 1),
    "Client.subscribe": (lambda env: env.db.subscribe(Ticker, Ticked, since=0), 2),
    "Client.subscribe named": (lambda env: env.named, 1),
    "Client.leadership": (lambda env: env.db.leadership(), 1),
    "Election.leaders": (lambda env: env.db.election("primary").leaders(), 1),
    "Mirror.changes": (lambda env: env.mirror.changes(), 1),
    "Registry.changes": (lambda env: env.db.registry("web").changes(), 1),
    "Spread.changes": (lambda env: env.spread.changes(), 1),
}
ROWS = [*CALLS, *BLOCKS, *ITERATORS]
#: One row for each kind of request. An embedded member runs them all, since it may respond without a wait.
CONNECTED_IN_CI = {
    "Client.put", "Client.get", "Client.call", "Client.status", "Client.health", "Client.metrics",
    "Client.save_snapshot", "Client.lock", "Client.watch", "Client.subscribe",
}  # fmt: skip


def async_members() -> set[str]:
    """Return the public functions and methods that return a coroutine, a block or an async iterator."""
    public = {name: getattr(tercet, name) for name in tercet.__all__}
    classes = list(filter(inspect.isclass, public.values()))
    for kind in classes:
        members = inspect.getmembers(kind) if kind is tercet.Client else vars(kind).items()
        public |= {f"{kind.__name__}.{name}": value for name, value in members if name[0] != "_"}
    kinds = [kind.__name__ for kind in classes if hasattr(kind, "__aenter__") or hasattr(kind, "__anext__")]
    async_type = re.compile(rf"(\w*Async\w+|Awaitable|Coroutine|{'|'.join(kinds)})\b")
    return {
        name
        for name, value in public.items()
        if inspect.isfunction(value)
        and (inspect.iscoroutinefunction(value) or async_type.match(str(value.__annotations__.get("return"))))
    }


def test_every_async_member_has_a_row() -> None:
    exempt = {
        "Attempt.fenced_call",  # as for ``LockHandle``
        "CommandProgram.wait",  # it awaits ``Program.wait``
        "LockHandle.fenced_call",  # only the writes of the client call it
        "connect_sync",  # ``async with`` only raises a usage error
    }
    assert async_members() - exempt == {row.split()[0] for row in ROWS}


@asynccontextmanager
async def open_objects(world: tercet.SimulatedWorld, db: tercet.Client) -> AsyncIterator[Any]:
    """Yield the objects that the rows use. The connection and the session are open, so no call must wait."""
    env = SimpleNamespace(world=world, db=db, effects=[], txn=tercet.Transaction(db._client, None))
    env.program = world.clients[0].start(append, [])
    await db.txn(then=[tercet.Key("data/1").put(""), tercet.Key("data/2").put("")])
    await db.queue("jobs").put("")
    await db.call(Ticker.tick)
    await db.call(Ticker.tick)
    await env.txn.get("data/1")
    await env.txn.range(prefix="data/")
    async with (
        db.election("primary").campaign("me", ttl=60) as env.leader,
        db.subscribe(Ticker, Ticked, name="reader", ttl=60) as env.named,
        db.spread("work", [], append, env.effects, ttl=60) as env.spread,
        db.mirror(Flags.users) as env.mirror,
        db.serve(Hub(env.effects), "hub", held=UNFENCED, ttl=60),
    ):
        await db.at("hub").call(Hub.run)
        env.effects.clear()
        await anext(env.named)
        await trio.sleep(0.1)
        yield env


async def assert_cancelled_without_effect(env: Any, call: Callable[[], Awaitable[object]]) -> None:
    before = await env.db.status()
    with trio.CancelScope() as scope:
        scope.cancel()
        await call()
    assert scope.cancelled_caught
    await trio.sleep(0.1)
    assert (await env.db.status()).raft_index == before.raft_index
    assert env.effects == []


async def check(env: Any, call: Callable[[], Awaitable[object]]) -> None:
    await assert_cancelled_without_effect(env, call)
    with trio.fail_after(30), assert_checkpoints():
        await call()


async def check_row(env: Any, row: str) -> None:
    if row in CALLS:

        async def call() -> None:
            with suppress(tercet.Rejected):  # there is no member with the ID 1
                await CALLS[row](env)

        await check(env, call)
    elif row in BLOCKS:

        async def enter_and_leave() -> None:
            async with BLOCKS[row](env):
                env.effects.append("entered")

        await assert_cancelled_without_effect(env, enter_and_leave)
        async with AsyncExitStack() as stack:
            with assert_checkpoints():
                await stack.enter_async_context(BLOCKS[row](env))
    else:
        create, count = ITERATORS[row]
        items = create(env)
        for _ in range(count):  # if a cancelled step lost an item, the last one would time out
            await check(env, lambda: anext(items))
        await assert_cancelled_without_effect(env, lambda: anext(items))
        if isinstance(items, Pages):
            with assert_checkpoints(), pytest.raises(StopAsyncIteration):
                await anext(items)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("row", "client"),
    [
        *((row, "embedded") for row in ROWS),
        *(
            pytest.param(row, "connected", marks=() if row in CONNECTED_IN_CI else pytest.mark.nightly)
            for row in ROWS
            if row != "Client.leadership"
        ),
    ],
)
def test_call_is_a_checkpoint_and_has_no_effect_if_cancelled(row: str, client: str) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        scope: Any = tercet.connect()
        if client == "embedded":
            scope = tercet.member("own", data_dir="own", machines=MACHINES)
        async with scope as db, open_objects(world, db) as env:
            await check_row(env, row)

    tercet.SimulatedWorld(1, members=1, clients=1, machines=MACHINES).run(test)


async def enter_briefly(block: Any) -> None:
    """Stay in ``block`` until the consumers of ``check_concurrent_steps`` have ended."""
    async with block:
        await trio.sleep(1.5)


#: Makes each iterator yield one more item. None: it has no further items.
CHANGES: dict[str, Row | None] = {
    "Client.pages": None,
    "Client.watch": lambda env: env.db.put("data/3", "", held=UNFENCED),
    "Client.views": lambda env: env.db.put("data/3", "", held=UNFENCED),
    "Client.subscribe": lambda env: env.db.call(Ticker.tick, held=UNFENCED),
    "Client.subscribe named": lambda env: env.db.call(Ticker.tick, held=UNFENCED),
    "Client.leadership": None,
    "Election.leaders": lambda env: env.leader.proclaim("busy"),
    "Mirror.changes": lambda env: env.db.call(Flags.put, "a", 0, 1, held=UNFENCED),
    "Registry.changes": lambda env: enter_briefly(env.db.registry("web").register("a")),
    "Spread.changes": lambda env: enter_briefly(env.db.spread("work", [], append, env.effects)),
}


async def check_concurrent_steps(env: Any, row: str) -> None:
    create, count = ITERATORS[row]
    items = create(env)
    received = []

    async def consume(seconds: float) -> None:
        with trio.move_on_after(seconds):
            async for item in items:
                received.append(repr(item))

    async with trio.open_nursery() as nursery:
        for seconds in (0.5, 0.5, 3, 3, 3):  # the other steps must outlive a cancelled one
            nursery.start_soon(consume, seconds)
        await trio.sleep(2)
        assert len(received) == count
        if change := CHANGES[row]:
            await change(env)
            count += 1
    assert len(received) == len(set(received)) == count


@pytest.mark.costly
@pytest.mark.parametrize("row", ITERATORS)
def test_concurrent_steps_get_each_item_once(row: str) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        scope: Any = tercet.connect(timeout=1)  # a step must be able to wait for longer than that
        if row == "Client.leadership":
            scope = tercet.member("own", data_dir="own", machines=MACHINES)
        async with scope as db, open_objects(world, db) as env:
            await check_concurrent_steps(env, row)

    tercet.SimulatedWorld(1, members=1, clients=1, machines=MACHINES).run(test)
