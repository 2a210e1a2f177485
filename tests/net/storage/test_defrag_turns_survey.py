"""Whose turn it is to defragment, for each state of the members and each failure of a survey."""

from __future__ import annotations

from math import inf
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from tercet.core import rpc_errors
from tercet.core.members import MemberView
from tercet.net.connections.channel import Identity
from tercet.net.replica.verdict import Problem, Verdict
from tercet.net.storage.defrag_turns import DefragTurns

from tests.support.net.idle_replica import (
    Responder,
    idle_replica,
    set_leading,
    set_state,
)


class Member:
    """The replica, the peer calls and the schedule of a member that is due. Member 1 leads."""

    def __init__(self, member_id: int, members: dict[int, Member]) -> None:
        self.id = member_id
        self.members = members
        self.replica = idle_replica(identity=Identity(1, member_id), is_leader=member_id == 1)
        self.replica.limits.request_timeout = 4
        self.replica.machine.members.load([MemberView(i, "", ()) for i in (3, 2, 1)], [])
        self.replica.applier.applied_index = 300
        set_state(self.replica, commit_index=300)
        self.responder = Responder(self.replica)
        self.is_due = True
        self.has_just_finished = False
        self.unreachable_until = 0.0
        self.handlers: dict[str, Any] = {}
        self.register = self.handlers.__setitem__
        clock: Any = SimpleNamespace(sleep=trio.sleep, timeout=trio.move_on_after)
        schedule: Any = SimpleNamespace(
            is_ready=lambda: self.is_due, is_paused=lambda: self.has_just_finished
        )
        calls: Any = self
        self.turns = DefragTurns(clock, self.replica, calls, schedule)

    async def call_leader(self, method: str, payload: bytes) -> Any:
        response = await self.members[1].handlers[method](payload)
        await trio.sleep(0.01)
        return response

    async def call_member(self, member_id: int, method: str, payload: bytes, _timeout: float) -> Any:
        if trio.current_time() < self.members[member_id].unreachable_until:
            raise rpc_errors.TIMEOUT.fresh()
        return await self.members[member_id].handlers[method](payload)


@pytest.fixture
def members() -> dict[int, Member]:
    members: dict[int, Member] = {}
    for member_id in (3, 2, 1):
        members[member_id] = Member(member_id, members)
    return members


async def whose_turn(members: dict[int, Member]) -> list[int]:
    return [member.id for member in members.values() if await member.turns.is_next()]


async def test_turns_go_by_id_with_the_leader_last(
    autojump_clock: MockClock, members: dict[int, Member]
) -> None:
    for member_id in (2, 3, 1):
        assert await whose_turn(members) == [member_id]
        with members[member_id].turns.busy():
            assert await whose_turn(members) == []
        members[member_id].is_due = False


@pytest.mark.parametrize(("seconds", "keeps_turn"), [(1.9, True), (inf, False)])
async def test_busy_member_loses_its_turn_only_if_it_stays_unreachable(
    autojump_clock: MockClock, members: dict[int, Member], seconds: float, keeps_turn: bool
) -> None:
    members[2].unreachable_until = seconds
    with members[2].turns.busy():
        assert await members[3].turns.is_next() != keeps_turn
    assert trio.current_time() < 2 * members[1].replica.limits.request_timeout


@pytest.mark.parametrize("successful_surveys", [0, 1])
async def test_member_whose_survey_fails_is_skipped_until_it_retries(
    autojump_clock: MockClock, members: dict[int, Member], successful_surveys: int
) -> None:
    members[1].responder.read_errors = [*[None] * successful_surveys, rpc_errors.TIMEOUT]
    assert not await members[2].turns.is_next()
    assert await members[3].turns.is_next()
    assert await members[2].turns.is_next()


async def test_former_leader_grants_no_turn(autojump_clock: MockClock, members: dict[int, Member]) -> None:
    set_leading(members[1].replica, False)
    assert await whose_turn(members) == []


async def test_second_survey_finds_a_member_that_has_become_busy(
    autojump_clock: MockClock, members: dict[int, Member], nursery: trio.Nursery
) -> None:
    async def become_busy() -> None:
        await trio.sleep(0.005)
        with members[3].turns.busy():
            await trio.sleep_forever()

    nursery.start_soon(become_busy)
    assert not await members[2].turns.is_next()


@pytest.mark.parametrize("has_just_finished", [False, True])
@pytest.mark.parametrize(("lag", "problem"), [(0, None), (1, None), (0, Problem.BACKEND)])
async def test_member_is_busy_while_it_recovers_from_its_defragmentation(
    autojump_clock: MockClock,
    members: dict[int, Member],
    has_just_finished: bool,
    lag: int,
    problem: Problem | None,
) -> None:
    members[3].has_just_finished = has_just_finished
    members[3].replica.applier.applied_index -= lag
    members[3].replica.fitness.verdict = Verdict(problem=problem)
    assert await members[2].turns.is_next() != bool(has_just_finished and (lag or problem))
