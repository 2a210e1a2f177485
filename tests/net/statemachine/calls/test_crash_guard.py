"""A member gives up the calls that keep stopping it, and no others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
import trio

import tercet
from tercet.net.statemachine.calls.crash_guard import CALLS_PER_WRITE, GIVEN_UP, REJECTION_SECONDS
from tercet.net.statemachine.calls.requests import Action, Calls
from tercet.net.statemachine.calls.transaction import Transaction
from tercet.net.statemachine.deployment.rewrite import rewrite_position
from tercet.net.statemachine.rows.timers import suspended_count
from tercet.sim.world.host import CURRENT_PROCESS
from tercet.sim.world.user_code import simulate_harm

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.operations import export, importing, send_rows

#: The names of the work during which the process ends.
fatal: set[str] = set()


class ProcessEnded(BaseException):
    """Stands for the end of the leader's process inside a call."""


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> Harness:
    monkeypatch.setattr(Transaction, "run", lambda call: call.execute())  # lets ``ProcessEnded`` through
    fatal.clear()
    return Harness(Jobs)


def end_process_if_fatal(name: str) -> None:
    if name in fatal:
        raise ProcessEnded


@dataclass
class Item:
    name: str


class Jobs(tercet.StateMachine):
    done: list[str]
    items: tercet.Table[int, Item]

    @tercet.command
    def work(self, name: str) -> None:
        end_process_if_fatal(name)
        self.items[len(self.done)] = Item(name)
        self.done.append(name)

    @tercet.command
    def later(self, name: str) -> None:
        self.set_timer(name, 1, self.work, name)

    @tercet.command
    def repeat(self) -> None:
        self.work(str(len(self.done)))
        self.set_timer("repeat", 0, self.repeat)

    @tercet.query
    def read(self) -> list[str]:
        return self.done


def count_stops(harness: Harness, step: Callable[[], object]) -> int:
    """Restart the member until it survives ``step``, and return how often it has stopped."""
    for stops in range(20):
        with suppress(ProcessEnded):
            step()
            return stops
        harness.time += 1
        harness.restart()
    raise AssertionError("the member keeps stopping")


def batch_of(count: int) -> Calls:
    return Calls("jobs", "work", [f'["{number}"]' for number in range(count)])


def suspended(harness: Harness) -> int:
    return suspended_count(harness.member.custom.groups, "jobs")


@pytest.mark.parametrize("position", [0, 5, CALLS_PER_WRITE, 139])
def test_call_is_rejected_after_two_stops_and_the_rest_of_its_batch_runs(
    harness: Harness, position: int
) -> None:
    fatal.add(str(position))
    outcomes: list[Any] = []
    assert count_stops(harness, lambda: outcomes.extend(harness.request(batch_of(140)))) == 2
    assert GIVEN_UP.reason in outcomes.pop(position).message
    assert outcomes == [None] * 139


def test_rejected_call_gets_one_attempt_after_a_while_and_new_ones_after_a_release(harness: Harness) -> None:
    class Changed(Jobs, name="jobs"):
        def helper(self) -> None:
            pass

    fatal.add("a")
    assert [count_stops(harness, lambda: harness.call("work", "a")) for _ in range(2)] == [2, 0]
    harness.time += REJECTION_SECONDS
    assert count_stops(harness, lambda: harness.call("work", "a")) == 1
    harness.deploy(Changed)
    assert count_stops(harness, lambda: harness.call("work", "a")) == 2


def test_repeated_kills_in_equal_calls_reject_none(harness: Harness) -> None:
    for _ in range(5):
        fatal.add("3")
        with pytest.raises(ProcessEnded):
            harness.request(batch_of(20))
        fatal.clear()
        harness.restart()
        harness.restart()  # a process that runs no call adds no stop
        assert harness.request(batch_of(20)) == [None] * 20


def test_calls_of_a_batch_share_the_writes_of_the_record(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.run()
    writes = []
    monkeypatch.setattr(harness.user_code, "write_record", lambda name, data: writes.append(data))
    harness.request(batch_of(2 * CALLS_PER_WRITE))
    assert len(writes) == 2 + 1
    assert not any(writes[-1])


def test_timers_are_suspended_after_two_stops_each_until_an_operator_retries(harness: Harness) -> None:
    fatal.update("bc")
    for name in "abcd":
        harness.call("later", name)
    assert count_stops(harness, harness.rewrite) == 4
    assert (harness.call("read"), suspended(harness)) == (["a", "d"], 2)
    fatal.remove("b")
    harness.request(Calls("jobs", "", ["b", "c"]), action=Action.RETRY_TIMERS)
    assert count_stops(harness, harness.rewrite) == 2
    assert (harness.call("read"), suspended(harness)) == (["a", "d", "b"], 1)


def test_timer_that_stops_its_member_in_its_third_run_of_an_entry_is_suspended(harness: Harness) -> None:
    fatal.add("3")
    harness.call("repeat")
    assert count_stops(harness, harness.rewrite) == 2
    assert suspended(harness) == 1


def test_upgrade_is_given_up_until_its_code_changes(harness: Harness) -> None:
    class Second(Jobs, name="jobs", version=2):
        def upgrade(self, version: int) -> None:
            end_process_if_fatal("first")

    class Corrected(Jobs, name="jobs", version=2):
        def upgrade(self, version: int) -> None:
            end_process_if_fatal("second")

    fatal.add("first")
    assert count_stops(harness, lambda: harness.deploy(Second)) == 2
    harness.time += 10_000
    assert GIVEN_UP.reason in harness.run(activations=[harness.definition]).problems["jobs"]
    assert not harness.deploy(Corrected)


def test_conversion_is_given_up_until_its_code_changes_although_its_batches_differ(harness: Harness) -> None:
    class Second(Jobs, name="jobs", version=2):
        @tercet.convert(Item, to_version=2)
        @staticmethod
        def keep(old: dict[str, Any]) -> dict[str, Any]:
            end_process_if_fatal(old["name"])
            return old

    class Corrected(Jobs, name="jobs", version=2):
        @tercet.convert(Item, to_version=2)
        @staticmethod
        def keep(old: dict[str, Any]) -> dict[str, Any]:
            return old

    harness.request(batch_of(120))
    fatal.add("111")
    harness.deploy(Second)
    assert count_stops(harness, harness.rewrite) == 2
    assert GIVEN_UP.reason in rewrite_position(harness.member.custom.groups, "jobs", "items").error
    harness.deploy(Corrected)
    harness.rewrite()
    assert not harness.evaluator.schemas["jobs"].stored["items"].migrations


def test_attempt_rows_of_an_earlier_build_delay_nothing(harness: Harness) -> None:
    row = msgspec.msgpack.encode([1, 1, 7, 1000.0, False, b""])
    harness.evaluator._rows.write("jobs/attempts", bytes(16), row)
    harness.call("later", "a")
    harness.restart()
    harness.rewrite()
    assert harness.call("read") == ["a"]


#: How often ``Simulated.block`` has run on each host.
blocks: Counter[str] = Counter()


class Simulated(tercet.StateMachine):
    ticks: int = 0

    @tercet.command
    def schedule(self, method: str, count: int) -> None:
        for number in range(count):
            self.set_timer(str(number), 1 + number / 30, getattr(self, method))

    @tercet.command
    def tick(self) -> None:
        self.ticks += 1

    @tercet.command
    def block(self) -> None:
        host = CURRENT_PROCESS.get().host
        blocks[host.name] += 1
        host.stall(4 * 10**9)
        simulate_harm("timeout", 0)

    @tercet.query
    def read(self, exits: bool = False) -> int:
        if exits:
            simulate_harm("exit", 0)
        return self.ticks


@pytest.mark.costly
def test_query_stops_each_member_at_most_twice() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        harmful_calls = world._sim.harmful_calls
        harmful_calls.is_active = True
        async with tercet.connect(timeout=60) as db:
            await db.call(Simulated.tick)
            with pytest.raises(tercet.StateMachineError, match=GIVEN_UP.reason):
                await db.call(Simulated.read, True)
            assert await db.call(Simulated.read) == 1
        assert max(harmful_calls.exits.values()) == 2

    tercet.SimulatedWorld(1, members=3, machines=[Simulated]).run(scenario)


@pytest.mark.costly
def test_timer_that_blocks_each_leader_until_it_is_deposed_is_suspended() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        world._sim.harmful_calls.is_active = True
        async with tercet.connect() as db:
            await db.call(Simulated.schedule, "block", 1)
        await trio.sleep(45)
        assert max(blocks.values()) == 2
        for replica in world._cluster.replicas.values():
            assert suspended_count(replica.machine.custom.groups, "simulated") == 1

    blocks.clear()
    tercet.SimulatedWorld(1, members=3, machines=[Simulated]).run(scenario)


@pytest.mark.costly
def test_import_gives_an_upgrade_new_attempts() -> None:
    class Upgraded(Simulated, version=2, name="upgraded"):
        def upgrade(self, version: int) -> None:
            if self.ticks == 1:
                simulate_harm("exit", 0)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        harmful_calls = world._sim.harmful_calls
        harmful_calls.is_active = True
        async with tercet.connect(timeout=30) as db:
            for operation_id in (1, 2):
                await db.call(Simulated.tick)
                header, rows = await export(db, "simulated")
                await send_rows(db, importing(header, "upgraded", operation_id, replace=True), rows)
                await trio.sleep(15)
                assert harmful_calls.exits.total() == 2
            assert await db.call("upgraded.read") == 2

    tercet.SimulatedWorld(1, members=1, machines=[Simulated, Upgraded]).run(scenario)


@pytest.mark.costly
def test_timers_do_not_wait_for_a_new_leader_that_stays_down() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.inflict("wan-latency", amount=25)
        async with tercet.connect(f"{world.leader}:2379") as db:
            await db.call(Simulated.schedule, "tick", 120)
            await trio.sleep(1)
            await db.transfer_leadership()
            await trio.sleep(2)
            assert world.leader is not None
            world.crash(world.leader)
            await trio.sleep(8)
            assert await db.call(Simulated.read) == 120

    tercet.SimulatedWorld(1, members=3, machines=[Simulated]).run(scenario)
