"""Tests of the Raft loop under pauses and clock jumps, with and without leader leases."""

from __future__ import annotations

import pytest

from tercet.core.raft.types import (
    HeartbeatReply,
    HeartbeatRequest,
    Tick,
    VoteReply,
    VoteRequest,
)
from tercet.core.rpc_errors import RpcError

from tests.support.net.replica_bench import Bench, on_bench


def test_ticks_missed_during_pause_are_not_replayed() -> None:
    async def test(bench: Bench) -> None:
        def ticks() -> int:
            return sum(isinstance(event, Tick) for event in bench.steps.events)

        bench.steps.events.clear()
        await bench.world.clock.sleep(1.0)
        before = ticks()
        bench.clock.ahead += 60.0
        await bench.world.clock.sleep(1.0)
        assert before in (9, 10, 11)
        assert 9 <= ticks() - before <= 12

    on_bench(test)


async def lead_with_a_lease(bench: Bench, promise_ms: int = 1000) -> None:
    """Become leader and have a quorum acknowledge a heartbeat."""
    await bench.lead()
    await bench.world.clock.sleep(0.15)
    for beat in bench.sent.take(HeartbeatRequest):
        bench.receive(HeartbeatReply(sender=2, to=1, term=1, context=beat.context, promise_ms=promise_ms))
    await bench.settle()


@pytest.mark.parametrize("promise_ms", [1000, 50_000])
def test_leader_lease_expires_after_pause_before_next_read(promise_ms: int) -> None:
    """The other members may have elected a new leader during the pause."""

    async def test(bench: Bench) -> None:
        await lead_with_a_lease(bench, promise_ms)
        reads: list[RpcError | None] = []
        bench.replica.requests.read_index(reads.append)
        await bench.settle()
        assert reads == [None], "a lease read needs no round trip"
        bench.clock.ahead += 60.0
        bench.replica.requests.read_index(reads.append)
        await bench.settle()
        assert None not in reads[1:]

    on_bench(test, members=3, lease=1)


@pytest.mark.parametrize(("stall", "times"), [(60.0, 1), (0.19, 4)], ids=["paused once", "always late"])
def test_leader_lease_expires_during_slow_loop_iterations(stall: float, times: int) -> None:
    """The lease expires after 0.5 s regardless of how the loop stalls."""

    async def test(bench: Bench) -> None:
        await lead_with_a_lease(bench)
        reads: list[RpcError | None] = []
        left = times
        note = bench.steps.step

        def stall_on_tick(event: object, effects: object, state: object) -> None:
            nonlocal left
            note(event, effects, state)
            if isinstance(event, Tick) and left:
                left -= 1
                bench.clock.ahead += stall

        bench.steps.step = stall_on_tick  # type: ignore[method-assign]
        while left:
            bench.replica.requests.read_index(lambda _: None)
            await bench.world.clock.sleep(0.01)
        bench.replica.requests.read_index(reads.append)
        await bench.settle()
        assert None not in reads

    on_bench(test, members=3, lease=1)


def test_busy_lease_leader_ticks_at_normal_rate() -> None:
    async def test(bench: Bench) -> None:
        bench.steps.events.clear()
        for number in range(200):
            bench.put(b"%d" % number)
            await bench.world.clock.sleep(0.01)
        assert bench.replica.is_leader and len(bench.outcomes) == 200
        assert 19 <= sum(isinstance(event, Tick) for event in bench.steps.events) <= 21

    on_bench(test, lease=1)


def test_follower_honors_leader_lease_after_clock_jump() -> None:
    async def test(bench: Bench) -> None:
        bench.receive(HeartbeatRequest(sender=2, to=1, term=1, leader_commit=0))
        await bench.settle()
        bench.clock.ahead += 60.0
        await bench.world.clock.sleep(0.15)
        bench.receive(VoteRequest(sender=3, to=1, term=2, last_log_index=9, last_log_term=1))
        await bench.settle()
        [reply] = bench.sent.take(VoteReply)
        assert (reply.vote_granted, reply.rejection) == (False, "vote/leader-alive")
        await bench.world.clock.sleep(0.9)
        bench.receive(VoteRequest(sender=3, to=1, term=3, last_log_index=9, last_log_term=1))
        await bench.settle()
        [reply] = bench.sent.take(VoteReply)
        assert reply.vote_granted

    on_bench(test, members=3, lease=1)
