"""Tests that commit notifications piggyback on the next append, or are sent shortly after."""

from __future__ import annotations

from tercet.core.machine import ApplyResult, Command
from tercet.core.raft.types import AppendRequest, HeartbeatRequest, Message
from tercet.core.rpc_errors import RpcError
from tercet.net.replica.commit_notify import DELAY_ITERATIONS, CommitNotifier

from tests.support.net.replica_bench import Bench, on_bench, put


def notice(commit: int, *, to: int = 2, quiet: bool = True, lost: bool = False) -> HeartbeatRequest:
    return HeartbeatRequest(sender=1, to=to, term=1, leader_commit=commit, quiet=quiet, lost=lost)


def append(commit: int, *, to: int = 2) -> AppendRequest:
    return AppendRequest(
        sender=1, to=to, term=1, prev_log_index=9, prev_log_term=1, entries=(), leader_commit=commit
    )


def test_append_replaces_a_pending_commit_notification() -> None:
    notifier = CommitNotifier()
    assert notifier.hold([notice(5), notice(5, to=3)]) == []
    assert notifier.hold([append(5)]) == [append(5)]
    assert [notifier.end_iteration(is_busy=True) for _ in range(DELAY_ITERATIONS)] == [
        *[[]] * (DELAY_ITERATIONS - 1),
        [notice(5, to=3)],
    ]
    assert not notifier


def test_stale_append_leaves_the_newest_notification_pending() -> None:
    notifier = CommitNotifier()
    assert notifier.hold([notice(5), notice(6), append(5)]) == [append(5)]
    assert [notifier.end_iteration(is_busy=True) for _ in range(DELAY_ITERATIONS)][-1] == [notice(6)]


def test_a_leader_without_other_proposals_notifies_in_the_same_iteration() -> None:
    notifier = CommitNotifier()
    assert notifier.hold([notice(5)]) == []
    assert notifier.end_iteration(is_busy=False) == [notice(5)]


def test_regular_and_lost_heartbeats_are_not_delayed() -> None:
    beats: list[Message] = [notice(5, quiet=False), notice(5, lost=True)]
    notifier = CommitNotifier()
    assert notifier.hold(beats) == beats
    assert not notifier


def test_followers_learn_of_a_commit_without_a_following_append() -> None:
    async def test(bench: Bench) -> None:
        await bench.lead()
        bench.sent.messages.clear()
        bench.put(b"a")
        await bench.settle()
        bench.acknowledge(2)
        await bench.settle()
        notifications = [beat for beat in bench.sent.take(HeartbeatRequest) if beat.quiet]
        assert [(beat.to, beat.leader_commit) for beat in notifications] == [(2, 2)]

    on_bench(test, 3)


def test_notification_queued_during_a_tick_is_sent_promptly() -> None:
    """The tick runs an iteration while the loop is asleep."""

    async def test(bench: Bench) -> None:
        await bench.lead()
        bench.sent.messages.clear()
        bench.loop._outgoing.append(notice(2))
        while not (beats := bench.sent.take(HeartbeatRequest)):  # sent by a tick
            await bench.settle()
        await bench.settle()
        assert notice(2) in beats + bench.sent.take(HeartbeatRequest)

    on_bench(test, 3)


def test_immediate_next_write_carries_the_commit_index() -> None:
    async def test(bench: Bench) -> None:
        def again(outcome: ApplyResult | RpcError) -> None:
            assert isinstance(outcome, ApplyResult)
            bench.put(b"b")

        await bench.lead()
        bench.replica.requests.propose(Command.PUT, put(b"a"), again)
        await bench.settle()
        bench.sent.messages.clear()
        bench.acknowledge(2)
        await bench.settle()
        assert [beat for beat in bench.sent.take(HeartbeatRequest) if beat.quiet] == []
        appends = [one for one in bench.sent.take(AppendRequest) if one.to == 2]
        assert [(one.entries[0].index, one.leader_commit) for one in appends] == [(3, 2)]

    on_bench(test, 3)
