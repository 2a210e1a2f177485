"""The search finds the same bugs in callers, whether their members are standalone or embedded."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
import trio
from hypothesis import Phase, settings

import tercet
from tercet.sim.search.baselines import BaselinePool
from tercet.sim.search.budget import Shard
from tercet.sim.search.fault_lengths import choose_fault_lengths
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.search.summary import Summary

from tests.support.plugins.tiers import nightly
from tests.support.sim.embedded import embed

pytestmark = pytest.mark.costly

#: Takes a client, and a list that stands for an outside system. Returns whether its invariant holds.
Caller = Callable[[tercet.Client, list[str]], Awaitable[bool]]


class Orders(tercet.StateMachine):
    state: str = "new"
    payments: int = 0

    @tercet.command
    def claim(self) -> str:
        old = self.state
        if old == "new":
            self.state = "claimed"
        return old

    @tercet.command
    def ship(self) -> None:
        self.state = "shipped"

    @tercet.command
    def pay(self) -> int:
        self.payments += 1
        return self.payments


async def two_commands_for_one_change(db: tercet.Client, outside: list[str]) -> bool:
    old = await db.call(Orders.claim)
    await db.call(Orders.ship)
    return old != "claimed"


async def command_repeated_after_restart(db: tercet.Client, outside: list[str]) -> bool:
    return await db.call(Orders.pay) == 1


async def effect_only_after_first_claim(db: tercet.Client, outside: list[str]) -> bool:
    if await db.call(Orders.claim) == "new":
        outside.append("mail")
    return bool(outside)


async def unknown_outcome_taken_for_failure(db: tercet.Client, outside: list[str]) -> bool:
    try:
        await db.call(Orders.pay)
    except tercet.OutcomeUnknown:
        while True:
            with suppress(tercet.TercetError):
                return await db.call(Orders.pay) == 1
            await trio.sleep(1)
    return True


async def lock_taken_for_transaction(db: tercet.Client, outside: list[str]) -> bool:
    async with db.lock("books", ttl=2):
        is_balanced = await db.get("debit") == await db.get("credit")
        await db.put("debit", "1", held=tercet.UNFENCED)
        await db.put("credit", "1", held=tercet.UNFENCED)
    return is_balanced


async def write_under_lock_without_fencing(db: tercet.Client, outside: list[str]) -> bool:
    with suppress(tercet.TercetError):
        async with db.lock("report", ttl=2):
            await db.put("report", "done", held=tercet.UNFENCED)
            return True
    for _ in range(20):
        await trio.sleep(1)
        with suppress(tercet.TercetError):
            return await db.get("report") is None  # assumes that a lost lock has prevented the write
    return True


def runs_until_found(caller: Caller, members: int) -> int:
    runs: list[bool] = []

    @settings(phases=[Phase.generate], database=None, derandomize=True, max_examples=100)
    @tercet.simulate(members=members, machines=[Orders] if members else [], clients=3, longest_fault=8)
    async def test(world: tercet.SimulatedWorld) -> None:
        runs.append(True)
        outside: list[str] = []
        finished = trio.Event()

        async def serve(name: str) -> None:
            async with tercet.connect() if members else embed(name, machines=[Orders]) as db:
                if name == "c2" and not finished.is_set():
                    await trio.sleep(0.5)
                    with suppress(tercet.TercetError):
                        runs[-1] = await caller(db, outside)
                    finished.set()
                await trio.sleep_forever()

        for host in world.clients:
            host.start(serve, host.name)
        await finished.wait()
        assert runs[-1], "the planted bug"

    with pytest.raises(AssertionError, match="the planted bug"):
        test()
    return runs.index(False) + 1


@pytest.mark.parametrize(
    "caller",
    [
        nightly(two_commands_for_one_change),
        command_repeated_after_restart,
        nightly(effect_only_after_first_claim),
        unknown_outcome_taken_for_failure,
        nightly(lock_taken_for_transaction),
        nightly(write_under_lock_without_fencing),
    ],
)
def test_bug_in_a_caller_is_found_in_at_most_twice_as_many_runs(caller: Caller) -> None:
    standalone = runs_until_found(caller, members=3)
    embedded = runs_until_found(caller, members=0)
    print(f"{caller.__name__}: run {standalone} with standalone members, run {embedded} with embedded ones")
    assert embedded <= 2 * standalone


def test_simultaneous_calls_from_one_line_share_the_runs_that_lose_their_replies() -> None:
    async def put(db: tercet.Client, key: str) -> None:
        await db.put(key, "value")

    async def serve() -> None:
        async with tercet.member("a", peers={"a": "a"}) as db, trio.open_nursery() as nursery:
            await db.get("ready")
            for key in ("driver", "guide"):
                nursery.start_soon(put, db, key)

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("a").run(serve)

    baseline = run_test(test, WorldConfig(members=0, clients=0, limit=60), TestPlan())
    pool = BaselinePool(("kill", "deaf"), choose_fault_lengths(baseline, None), Summary().points)
    pool.add(baseline, Shard())
    at_puts = [attempt for attempt in pool.at_requests if "Put" in str(attempt.points[0].request)]
    for name, runs in {"kill": 1, "lost reply": 1, "crash before": 2}.items():
        faults = [attempt.faults for attempt in at_puts if attempt.name == name]
        assert (len(faults), len(set(faults))) == (2, runs), name
