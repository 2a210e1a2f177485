"""What delays the automatic promotion of a learner, against scripted voters.

``test_auto_promote.py`` has the same rules in whole clusters, which are costly.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.members import Members, MemberView
from tercet.core.wire.proto.cluster_health_pb2 import ReportsResponse
from tercet.net.common.tasks import in_background
from tercet.net.membership.auto_promote import AutoPromoter
from tercet.net.replica.verdict import FIT, Problem, Verdict
from tercet.net.world import World

from tests.support.simulated_host import run_in_world

VOTERS = (1, 2, 3)
LEARNER = 9
#: In seconds, with an election timeout of 1.
PERIOD = 10


def members_with(voters: tuple[int, ...]) -> Members:
    members = Members()
    views = [
        MemberView(one, f"n{one}", (f"http://n{one}:2380",), (), one == LEARNER) for one in (*voters, LEARNER)
    ]
    members.load(views, [])
    return members


class Script:
    """The replica and the peer calls of a learner and of its leader. All are healthy at first."""

    def __init__(self, world: World) -> None:
        self.member_id = LEARNER
        self.is_learner = True
        self.applied_index = 5
        self.fitness = SimpleNamespace(verdict=FIT)
        self.machine = SimpleNamespace(members=members_with(VOTERS))
        self.requests = SimpleNamespace(read_index=lambda done: done(None))
        self.commit_index = 5  # of the voters
        self.silent: set[int] = set()  # the voters that do not respond
        self.down: set[int] = set()  # those to which nobody is connected
        self.missing_links: set[tuple[int, int]] = set()  # each from a member to another
        self.connected_at = 0  # all connections
        self.leadership = SimpleNamespace(pending_conf_index=0)
        self.leader = SimpleNamespace(
            state=SimpleNamespace(leadership=self.leadership, applied_index=5),
            machine=SimpleNamespace(members=members_with(VOTERS)),
        )
        self._handlers: dict[str, Any] = {}
        leader: Any = self.leader
        calls: Any = SimpleNamespace(register=self._handlers.__setitem__, serve=self._promote)
        AutoPromoter(world, leader, calls, 1.0, has_peers=False)

    def members(self) -> tuple[MemberView, ...]:
        return tuple(self.machine.members.all())

    def connected_since(self, voter: int) -> float | None:
        return self.connected_at if self._is_connected(LEARNER, voter) else None

    def register(self, method: str, handler: object) -> None:
        """Nobody calls the learner."""

    async def call_member(self, voter: int, method: str, payload: bytes, timeout: float) -> bytes:
        await trio.lowlevel.checkpoint()
        if voter in self.silent | self.down:
            raise rpc_errors.TIMEOUT.fresh()
        response = ReportsResponse()
        report = response.reports.add(member_id=voter, commit_index=self.commit_index)
        for other in (*VOTERS, LEARNER):
            if other != voter and self._is_connected(voter, other):
                report.internals.connections.add(member_id=other, since_ns=self.connected_at)
        return response.SerializeToString()

    async def call_leader(self, method: str, payload: bytes) -> Any:
        return await self._handlers[method](payload)

    async def _promote(self, method: str, payload: bytes) -> bytes:
        self.is_learner = False
        return b""

    def _is_connected(self, source: int, target: int) -> bool:
        return target not in self.down and (source, target) not in self.missing_links


def seconds_until_promotion(part: str, name: str, value: object, *, start: float, end: float) -> float:
    """Run a learner while an attribute of its script, or of a ``part`` of that, has another value."""

    async def test(world: World) -> float:
        script: Any = Script(world)
        owner = getattr(script, part) if part else script
        change: Callable[[object], None] = partial(setattr, owner, name)

        async def disturb() -> None:
            original = getattr(owner, name)
            await world.clock.sleep(start)
            change(value)
            await world.clock.sleep(end - start)
            change(original)

        started_at = world.clock.monotonic()
        with trio.fail_after(end + 2 * PERIOD):
            async with in_background(disturb):
                await AutoPromoter(world, script, script, 1.0, has_peers=False).become_voter()
        return world.clock.monotonic() - started_at

    return run_in_world(test)


#: Each is the ``part``, the ``name`` and the ``value``.
ILLNESSES = {
    "it is unfit": ("fitness", "verdict", Verdict(problem=Problem.NO_SPACE)),
    "it lags": ("", "commit_index", 6),
    "it does not reach a voter": ("", "missing_links", {(LEARNER, 3)}),
    "a voter does not reach it": ("", "missing_links", {(3, LEARNER)}),
    "only the voters reach a voter": ("", "missing_links", {(LEARNER, 3), (3, LEARNER)}),
    "a voter does not respond": ("", "silent", {3}),
    "a majority seems to be down": ("", "down", {2, 3}),
}
CHANGES = {"a voter is down": ("", "down", {3}), "its connections are new": ("", "connected_at", 1)}
OBJECTIONS_OF_THE_LEADER = {
    "a change is pending": ("leadership", "pending_conf_index", 6),
    "a voter was added": ("leader", "machine", SimpleNamespace(members=members_with((1, 2, 3, 4)))),
    "a voter was replaced": ("leader", "machine", SimpleNamespace(members=members_with((1, 2, 4)))),
}


@pytest.mark.parametrize("end", [8, 20])
@pytest.mark.parametrize("illness", ILLNESSES)
def test_learner_needs_a_whole_period_after_an_illness(illness: str, end: int) -> None:
    seconds = seconds_until_promotion(*ILLNESSES[illness], start=5, end=end)
    assert end + PERIOD <= seconds <= end + PERIOD + 2


@pytest.mark.parametrize("change", CHANGES)
def test_lasting_change_restarts_the_period_but_does_not_prevent_the_promotion(change: str) -> None:
    assert 5 + PERIOD <= seconds_until_promotion(*CHANGES[change], start=5, end=60) <= 5 + PERIOD + 1


@pytest.mark.parametrize("objection", OBJECTIONS_OF_THE_LEADER)
def test_leader_promotes_only_among_the_voters_that_the_learner_has_polled(objection: str) -> None:
    assert 15 <= seconds_until_promotion(*OBJECTIONS_OF_THE_LEADER[objection], start=5, end=15) <= 16
