"""Tests that large reads run incrementally and release their resources when they end early."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio
import trio.testing

from tercet.core.machine import Machine
from tercet.core.mvcc.hashing import hash_history
from tercet.core.mvcc.incremental import PAGE_KEYS, Steps
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.replica.cooperative import restarting
from tercet.net.world import World
from tercet.sim.faults.knobs import override_knobs

from tests.support.net.server.service_harness import FakeCall, ServiceHarness
from tests.support.simulated_host import run_in_world

KEYS = 3 * PAGE_KEYS
EVERYTHING = rpc.RangeRequest(key=b"\0", range_end=b"\0", serializable=True)


def with_many_keys(test: Callable[[ServiceHarness], Awaitable[None]], steps_max: int = 3) -> None:
    """Run ``test`` against the services of a member with more than one page of keys."""

    async def run(world: World) -> None:
        desk = ServiceHarness(world)
        for first in range(0, KEYS, 100):
            puts = [
                rpc.RequestOp(request_put=rpc.PutRequest(key=b"%06d" % number, value=b"old"))
                for number in range(first, first + 100)
            ]
            desk.request("KV/Txn", rpc.TxnRequest(success=puts))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(desk.services.read_scheduler.run)
            await test(desk)
            nursery.cancel_scope.cancel()

    with override_knobs({"work_budget.steps_max": steps_max}):
        run_in_world(run)


async def wait_for_response(call: FakeCall) -> None:
    while not call.responded:
        await trio.lowlevel.checkpoint()


def test_large_range_sees_one_revision_despite_concurrent_writes() -> None:
    async def test(desk: ServiceHarness) -> None:
        flushed: list[bool] = []
        call = desk.call("KV/Range", EVERYTHING)
        desk.services.read_scheduler.flush = lambda: flushed.append(call.responded)
        assert not call.responded
        revision = desk.put(b"%06d" % (KEYS - 1), b"new").header.revision
        desk.request("KV/Compact", rpc.CompactionRequest(revision=revision))
        desk.member.machine.purge(10 * KEYS)
        await wait_for_response(call)
        response = rpc.RangeResponse.FromString(call.response)
        assert response.header.revision == revision - 1
        assert response.count == len(response.kvs) == KEYS
        assert {kv.value for kv in response.kvs} == {b"old"}
        assert flushed and all(flushed), "the response must be flushed immediately"

    with_many_keys(test)


def test_small_range_of_a_large_store_is_served_inline() -> None:
    async def test(desk: ServiceHarness) -> None:
        limited = rpc.RangeRequest(key=b"\0", range_end=b"\0", limit=10)
        assert len(desk.request("KV/Range", limited).kvs) == 10
        counted = rpc.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
        assert desk.request("KV/Range", counted).count == KEYS

    with_many_keys(test)


def test_hash_of_a_long_history_runs_incrementally() -> None:
    async def test(desk: ServiceHarness) -> None:
        expected = hash_history(desk.member.machine.store, desk.member.machine.revision)
        call = desk.call("Maintenance/HashKV", rpc.HashKVRequest())
        while not (desk.member.machine.store._pins or call.responded):
            await trio.lowlevel.checkpoint()
        assert not call.responded
        desk.put(b"meanwhile")
        await wait_for_response(call)
        assert rpc.HashKVResponse.FromString(call.response).hash == expected

    with_many_keys(test, steps_max=1)


class SlowClient:
    """A client whose backlog drains only when ``read`` is called."""

    def __init__(self) -> None:
        self.is_behind = False
        self.callbacks: list[Callable[[], None]] = []

    def when_drained(self, callback: Callable[[], None]) -> None:
        self.callbacks.append(callback)

    def read(self) -> None:
        self.is_behind = False
        while self.callbacks:
            self.callbacks.pop()()


def test_large_reads_of_a_slow_client_run_one_at_a_time() -> None:
    async def test(desk: ServiceHarness) -> None:
        slow = SlowClient()
        calls = [desk.call("KV/Range", EVERYTHING, client=slow) for _ in range(3)]
        await wait_for_response(calls[0])
        assert not calls[1].responded
        for number in (1, 2):
            slow.is_behind = True  # the previous response is unread
            await trio.testing.wait_all_tasks_blocked()
            assert [call.responded for call in calls] == [place < number for place in range(3)]
            await wait_for_response(desk.call("KV/Range", EVERYTHING))  # other clients are not blocked
            slow.read()
            await wait_for_response(calls[number])

    with_many_keys(test)


def test_small_reads_also_wait_while_the_client_has_a_backlog() -> None:
    async def test(desk: ServiceHarness) -> None:
        slow = SlowClient()
        slow.is_behind = True
        call = desk.call("KV/Range", rpc.RangeRequest(key=b"000000"), client=slow)
        await trio.testing.wait_all_tasks_blocked()
        assert not call.responded
        slow.read()
        await wait_for_response(call)

    with_many_keys(test)


def test_simultaneous_large_responses_are_spread_over_iterations() -> None:
    """This happens when one ReadIndex round releases many reads."""

    async def test(desk: ServiceHarness) -> None:
        desk.put(b"large", bytes(1_000_000))
        calls = [desk.call("KV/Range", rpc.RangeRequest(key=b"large")) for _ in range(30)]
        immediately = sum(call.responded for call in calls)
        assert 0 < immediately < 10
        for call in calls:
            await wait_for_response(call)

    with_many_keys(test)


def test_abandoned_read_unpins_its_revision() -> None:
    async def test(desk: ServiceHarness) -> None:
        call = desk.call("KV/Range", EVERYTHING)
        desk.request("KV/Compact", rpc.CompactionRequest(revision=desk.put(b"000000").header.revision))
        store = desk.member.machine.store
        assert not store.purge(10 * KEYS)
        call.fail(1, "gone")
        await trio.testing.wait_all_tasks_blocked()
        assert store.purge(10 * KEYS)

    with_many_keys(test)


def test_cancelling_the_scheduler_closes_pending_reads() -> None:
    async def run(world: World) -> None:
        closed: list[bool] = []

        def endless() -> Steps[None]:
            try:
                while True:
                    yield
            finally:
                closed.append(True)

        scheduler = ServiceHarness(world).services.read_scheduler
        async with trio.open_nursery() as nursery:
            nursery.start_soon(scheduler.run)
            scheduler.start(FakeCall(b"", {}), endless(), lambda _: None)
            await world.clock.sleep(0)
            nursery.cancel_scope.cancel()
        assert closed == [True]

    run_in_world(run)


def test_computation_restarts_when_a_snapshot_replaces_the_state() -> None:
    machines = [Machine(), Machine()]
    present = machines[0]
    closed: list[Machine] = []

    def begin(machine: Machine) -> Steps[Machine]:
        try:
            yield
            yield
        finally:
            closed.append(machine)
        return machine

    steps = restarting(lambda: present, begin)
    next(steps)
    present = machines[1]
    next(steps)
    assert closed == [machines[0]]
    next(steps)
    try:
        next(steps)
    except StopIteration as end:
        assert end.value is machines[1]
    assert closed == machines
