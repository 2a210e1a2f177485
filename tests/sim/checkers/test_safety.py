"""The safety checker: stale reads, durability, and steps that a blocked member takes ahead of time."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from tercet.core import raft
from tercet.core.raft import leader_lease, read_index
from tercet.net.world import World
from tercet.sim.checkers.safety import SafetyChecker
from tercet.sim.world.world import SimWorld


async def idle(world: World) -> None:
    await trio.sleep_forever()


def _found(checker: SafetyChecker) -> list[str]:
    return [str(violation)] if (violation := checker.finish()) else []


def run_blocked_member(*, killed: bool) -> tuple[list[str], list[str]]:
    """Block a member for 10 ms before an invalid step. Return the violations after 5 ms and after 15 ms."""
    sim = SimWorld(1, ("a",))
    checker = SafetyChecker(sim)
    right = raft.restart(raft.Config(node_id=1, voters=(1,), election_ticks=10, seed=1), raft.HardState())
    wrong = replace(right, commit_index=9)
    found: list[list[str]] = []

    async def main() -> None:
        sim.start("a", idle)
        checker("a", None, raft.NO_EFFECTS, right)
        sim.host("a").stall(10_000_000)
        checker("a", raft.Tick(), raft.NO_EFFECTS, wrong)
        await sim.sleep(0.005)
        found.append(_found(checker))
        if killed:
            sim.kill("a")
        await sim.sleep(0.01)
        found.append(_found(checker))

    sim.run(main)
    return found[0], found[1]


def test_step_is_checked_when_virtual_time_reaches_it() -> None:
    before, after = run_blocked_member(killed=False)
    assert before == []
    assert len(after) == 1 and after[0].startswith("commit")


def test_step_is_discarded_if_member_dies_first() -> None:
    assert run_blocked_member(killed=True) == ([], [])


def test_stale_read_index_is_detected() -> None:
    found = []
    for forged in (False, True):
        sim = SimWorld(1, ("a",))
        checker = SafetyChecker(sim)
        state = raft.restart(raft.Config(node_id=1, voters=(1,), election_ticks=3, seed=1), raft.HardState())
        checker("a", None, raft.NO_EFFECTS, state)
        reads: list[raft.ReadState] = []
        events: list[raft.Event] = [*[raft.Tick()] * 6, raft.Propose((b"x",)), raft.ReadIndex(7)]
        while events:
            event = events.pop(0)
            state, effects = raft.step(state, event)
            if effects.entries:
                last = effects.entries[-1]
                events.insert(0, raft.Persisted(last.index, last.term, state.current_term))
            reads += effects.reads
            if forged and effects.reads:
                effects = replace(effects, reads=(raft.ReadState(7, effects.reads[0].read_index - 1),))
            checker("a", event, effects, state)
        assert [read.context for read in reads] == [7]
        found.append(_found(checker))
    assert found[0] == []
    assert "member 1 got read index 1, but 2 was committed before the request" in found[1][0]


def test_unwritten_entry_marked_durable_is_detected() -> None:
    """A follower has persisted one of three entries when a new leader overwrites the last."""
    found = []
    for forged in (False, True):
        checker = SafetyChecker(SimWorld(1, ("a",)))
        config = raft.Config(node_id=1, voters=(1, 2, 3), election_ticks=10, seed=1)
        state = raft.restart(config, raft.HardState())
        checker("a", None, raft.NO_EFFECTS, state)
        old, new = tuple(raft.Entry(1, index) for index in (1, 2, 3)), (raft.Entry(2, 3),)
        first = raft.AppendRequest(
            sender=2, to=1, term=1, prev_log_index=0, prev_log_term=0, entries=old, leader_commit=0
        )
        second = raft.AppendRequest(
            sender=3, to=1, term=2, prev_log_index=2, prev_log_term=1, entries=new, leader_commit=0
        )
        for event in (raft.Receive(first), raft.Persisted(1, 1, 1), raft.Receive(second)):
            state, effects = raft.step(state, event)
            if forged and state.log.last_term == 2:
                state = replace(state, persisted_index=2)
            checker("a", event, effects, state)
        found.append(_found(checker))
    assert found[0] == []
    assert "as durable up to 2, but persisted 1 and must still write from 3" in found[1][0]


def test_probe_read_detects_new_leader_serving_too_early(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The leader's lease is valid, but it does not yet know that its predecessor's entry is committed."""
    entry = raft.Entry(1, 1, b"x")
    found = []
    for planted in (False, True):
        if planted:
            monkeypatch.setattr(read_index, "leader_is_ready", lambda _: True)
        checker = SafetyChecker(SimWorld(1, ("a", "b")))
        config = raft.Config(node_id=1, voters=(1, 2, 3), election_ticks=4, seed=1, read_only_lease=True)
        state = raft.restart(config, raft.HardState(1, 2, 0), (entry,))
        checker("a", None, raft.NO_EFFECTS, state)
        other = raft.restart(replace(config, node_id=2), raft.HardState(1, 2, 1), (entry,))
        checker("b", None, raft.NO_EFFECTS, other)
        events: list[raft.Event] = [raft.Tick()] * 20
        while events:
            event = events.pop(0)
            state, effects = raft.step(state, event)
            checker("a", event, effects, state)
            replies = map(_response_from_3, (*effects.send, *effects.send_after_persist))
            events[:0] = [raft.Receive(reply) for reply in replies if reply is not None]
        assert state.role == raft.Role.LEADER and leader_lease.valid(state) and state.commit_index == 0
        found.append(_found(checker))
    assert found[0] == []
    assert "member 1 would serve reads at index 0 in term 2, but 1 is committed" in found[1][0]


def _response_from_3(message: raft.Message) -> raft.Message | None:
    """Respond as node 3, which votes and acknowledges heartbeats but never acknowledges entries."""
    match message:
        case raft.VoteRequest(to=3, term=term, pre_vote=pre_vote):
            return raft.VoteReply(sender=3, to=1, term=term, vote_granted=True, pre_vote=pre_vote)
        case raft.HeartbeatRequest(to=3, term=term, context=context):
            return raft.HeartbeatReply(sender=3, to=1, term=term, context=context, promise_ms=400)
    return None
