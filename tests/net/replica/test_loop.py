"""Tests of the Raft loop in a simulated world with a fake disk and fake peers."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.errors import Corruption
from tercet.core.machine import ApplyResult, Command, encode_command
from tercet.core.members import MemberCommand, MemberView
from tercet.core.raft.types import (
    AppendRequest,
    HeartbeatReply,
    HeartbeatRequest,
    ProposeRequest,
    ReadIndex,
    ReadIndexRequest,
    TransferLeader,
)
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.replica.peer_calls import PeerCalls
from tercet.net.world import World

from tests.support.net.replica_bench import TIMEOUT, Bench, on_bench, put
from tests.support.simulated_host import run_in_world


def test_single_member_leads_immediately_and_applies_proposal() -> None:
    async def test(bench: Bench) -> None:
        assert bench.replica.is_leader
        bench.put(b"a")
        await bench.settle()
        [outcome] = bench.outcomes
        assert isinstance(outcome, ApplyResult) and (outcome.revision, outcome.error) == (2, None)

    on_bench(test)


def test_proposals_queued_together_share_one_wal_record() -> None:
    async def test(bench: Bench) -> None:
        bench.storage.written.clear()
        for _ in range(5):
            bench.put(b"a")
        await bench.settle()
        assert len(bench.outcomes) == 5
        assert [len(entries) for _, entries in bench.storage.written] == [5]

    on_bench(test)


def test_error_stops_node_even_if_callback_proposed_again() -> None:
    async def main(world: World) -> None:
        bench = Bench(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bench.loop.run)
            await bench.settle()

            def fail() -> None:
                raise Corruption("the machine cannot go on")

            bench.replica.on_applied.append(fail)
            bench.replica.requests.propose(Command.PUT, put(b"a"), lambda _: bench.put(b"b"))
            await bench.settle()
            nursery.cancel_scope.cancel()

    with pytest.raises(BaseExceptionGroup) as group:
        run_in_world(main)
    assert group.value.subgroup(Corruption) is not None


def test_internal_proposal_is_not_limited_like_a_client_request() -> None:
    """An entry of a state machine holds the writes of many calls."""

    async def test(bench: Bench) -> None:
        outcomes: list[Any] = []
        bench.replica.requests.propose_internal(Command.PUT, put(b"a", bytes(1000)), outcomes.append)
        await bench.settle()
        assert [one.revision for one in outcomes] == [2] and bench.replica.requests.pending.total_bytes == 0

    on_bench(test)


def test_oversized_request_is_rejected_immediately() -> None:
    async def test(bench: Bench) -> None:
        bench.put(b"a", bytes(1000))
        assert bench.outcomes == [rpc_errors.REQUEST_TOO_LARGE]

    on_bench(test)


def test_proposal_and_read_time_out_without_leader() -> None:
    async def test(bench: Bench) -> None:
        reads: list[RpcError | None] = []
        bench.put(b"a")
        bench.replica.requests.read_index(reads.append)
        await bench.world.clock.sleep(TIMEOUT - 0.2)
        assert (bench.outcomes, reads) == ([], [])
        await bench.world.clock.sleep(0.4)
        assert (bench.outcomes, reads) == ([rpc_errors.NOT_PROPOSED], [rpc_errors.TIMEOUT])
        assert rpc_errors.NOT_PROPOSED.code == rpc_errors.Status.DEADLINE_EXCEEDED  # as in etcd 3.7

    on_bench(test, members=3)


def test_proposal_queued_without_leader_is_sent_after_election() -> None:
    async def test(bench: Bench) -> None:
        bench.put(b"a")
        await bench.lead()
        [append] = [m for m in bench.sent.take(AppendRequest) if m.to == 2 and len(m.entries) == 1][-1:]
        assert append.entries[0].data.endswith(put(b"a"))
        bench.acknowledge(append.entries[0].index)
        await bench.settle()
        assert len(bench.outcomes) == 1 and isinstance(bench.outcomes[0], ApplyResult)

    on_bench(test, members=3)


def test_forwarding_is_retried_once_leader_is_reachable() -> None:
    async def test(bench: Bench) -> None:
        bench.receive(HeartbeatRequest(sender=2, to=1, term=1, leader_commit=0))
        await bench.settle()
        bench.sent.cut = True
        bench.put(b"a")
        bench.replica.requests.read_index(lambda error: None)
        await bench.world.clock.sleep(0.5)
        bench.sent.cut = False
        await bench.world.clock.sleep(0.25)
        [forwarded] = bench.sent.take(ProposeRequest)
        assert (forwarded.to, len(forwarded.entries)) == (2, 1)
        assert len(bench.sent.take(ReadIndexRequest)) == 1

    on_bench(test, members=3)


def test_earlier_client_deadline_is_honored() -> None:
    async def test(bench: Bench) -> None:
        deadline = bench.world.clock.monotonic() + 1.0
        bench.replica.requests.propose(Command.PUT, put(b"a"), bench.outcomes.append, deadline)
        await bench.world.clock.sleep(1.2)
        assert bench.outcomes == [rpc_errors.NOT_PROPOSED]

    on_bench(test, members=3)


@pytest.mark.parametrize(("redialled", "error"), [
    (None, rpc_errors.TIMEOUT_CONNECTION_LOST),  # never reconnected
    (0.5, rpc_errors.TIMEOUT_CONNECTION_LOST),
    (-60.0, rpc_errors.TIMEOUT),  # reconnected long before the proposal
])  # fmt: skip
def test_proposal_lost_with_connection_reports_connection_lost(
    redialled: float | None, error: RpcError
) -> None:
    async def test(bench: Bench) -> None:
        bench.receive(HeartbeatRequest(sender=2, to=1, term=1, leader_commit=0))
        await bench.settle()
        began = bench.world.clock.monotonic()
        bench.put(b"a")
        bench.replica.links.connected_at.clear()
        if redialled is not None:
            bench.replica.links.connected_at[2] = began + redialled
        while not bench.outcomes:
            bench.receive(HeartbeatRequest(sender=2, to=1, term=1, leader_commit=0))
            await bench.world.clock.sleep(0.5)
        assert bench.outcomes == [error]

    on_bench(test, members=3)


@pytest.mark.parametrize(("lost", "error"), [
    ((2, 3), rpc_errors.TIMEOUT_CONNECTION_LOST),
    ((2,), rpc_errors.TIMEOUT),  # a quorum stayed connected
])  # fmt: skip
def test_leader_without_connected_quorum_reports_connection_lost(
    lost: tuple[int, ...], error: RpcError
) -> None:
    async def test(bench: Bench) -> None:
        await bench.lead()
        for member_id in lost:
            del bench.replica.links.connected_at[member_id]
        bench.put(b"a")
        while not bench.outcomes:
            bench.replica.links.slow_transfer_at = bench.world.clock.monotonic()  # so that it keeps leading
            for heartbeat in bench.sent.take(HeartbeatRequest):
                bench.receive(HeartbeatReply(sender=heartbeat.to, to=1, term=heartbeat.term))
            await bench.world.clock.sleep(0.1)
        assert bench.outcomes == [error]

    on_bench(test, members=3)


def test_proposal_lost_with_leader_reports_leader_failure() -> None:
    async def test(bench: Bench) -> None:
        bench.receive(HeartbeatRequest(sender=2, to=1, term=1, leader_commit=0))
        await bench.settle()
        bench.put(b"a")
        await bench.world.clock.sleep(1.0)
        bench.receive(HeartbeatRequest(sender=3, to=1, term=2, leader_commit=0))
        await bench.world.clock.sleep(TIMEOUT)
        assert bench.outcomes == [rpc_errors.TIMEOUT_LEADER_FAIL]
        assert (bench.replica.leader_changes, bench.replica.requests.failed_proposals) == (2, 1)
        assert bench.replica.requests.pending_proposals == 0

    on_bench(test, members=3)


def test_reads_in_one_iteration_share_a_read_index_round() -> None:
    async def test(bench: Bench) -> None:
        await bench.lead()
        bench.sent.messages.clear()
        served: list[RpcError | None] = []
        for _ in range(100):
            bench.replica.requests.read_index(served.append)
        await bench.settle()
        contexts = {m.context for m in bench.sent.take(HeartbeatRequest) if m.to == 2 and m.context}
        assert len(contexts) == 1 and served == []
        bench.receive(HeartbeatReply(sender=2, to=1, term=bench.replica.term, context=contexts.pop()))
        await bench.settle()
        assert served == [None] * 100

    on_bench(test, members=3)


def test_unconfirmed_read_index_is_retried_with_new_context() -> None:
    async def test(bench: Bench) -> None:
        await bench.lead()
        bench.replica.requests.read_index(lambda error: None)
        await bench.world.clock.sleep(1.3)
        contexts = [event.context for event in bench.steps.events if isinstance(event, ReadIndex)]
        assert len(contexts) >= 2 and len(set(contexts)) == len(contexts)
        assert all(context > 3 << 40 for context in contexts)

    on_bench(test, members=3)


def test_slow_apply_is_logged_and_counted() -> None:
    async def test(bench: Bench) -> None:
        def slowly(*_: object) -> None:
            bench.clock.ahead += 0.2

        bench.replica.subscribe(slowly)
        bench.put(b"a")
        await bench.settle()
        assert ("etcd_server_slow_apply_total", 1.0) in bench.steps.counted
        assert "apply batch took too long" in bench.steps.logged

    on_bench(test)


def test_subscribers_are_notified_per_batch_until_unsubscribed() -> None:
    async def test(bench: Bench) -> None:
        notified: list[tuple[int, int]] = []
        unsubscribe = bench.replica.subscribe(
            lambda events, revision: notified.append((len(events), revision))
        )
        for key in (b"a", b"b", b"c"):
            bench.put(key)
        await bench.settle()
        assert notified == [(3, 4)]
        unsubscribe()
        bench.put(b"d")
        await bench.settle()
        assert notified == [(3, 4)]

    on_bench(test)


def test_peer_messages_beyond_inbox_limit_are_dropped() -> None:
    async def main(world: World) -> None:
        bench = Bench(world, 3)
        bench.replica.inbox._messages_max = 10
        heartbeat = HeartbeatRequest(sender=2, to=1, term=1, leader_commit=0)
        for _ in range(20):
            bench.receive(heartbeat)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bench.loop.run)
            await bench.settle()
            assert len(bench.sent.take(HeartbeatReply)) == 10
            nursery.cancel_scope.cancel()

    run_in_world(main)


def test_call_leader_forwards_runs_locally_or_reports_no_leader() -> None:
    async def echo(payload: bytes) -> bytes:
        return b"here " + payload

    async def test(bench: Bench) -> None:
        calls = PeerCalls(bench.world.probe, bench.replica, bench.sent.call)
        calls.register("echo", echo)
        with pytest.raises(RpcError) as error:
            await calls.call_leader("echo", b"x")
        assert error.value == rpc_errors.NO_LEADER
        bench.receive(HeartbeatRequest(sender=2, to=1, term=1, leader_commit=0))
        await bench.settle()
        assert await calls.call_leader("echo", b"x") == b"called 2 echo"

    async def alone(bench: Bench) -> None:
        calls = PeerCalls(bench.world.probe, bench.replica, bench.sent.call)
        calls.register("echo", echo)
        assert await calls.call_leader("echo", b"x") == b"here x"
        with pytest.raises(RpcError):
            await calls.call_leader("other", b"x")

    on_bench(test, members=3)
    on_bench(alone)


def test_propose_and_wait_raises_apply_error() -> None:
    async def test(bench: Bench) -> None:
        with pytest.raises(RpcError) as error:
            revoke = rpc.LeaseRevokeRequest(ID=5).SerializeToString()
            await bench.replica.requests.propose_and_wait(Command.LEASE_REVOKE, revoke)
        assert error.value == rpc_errors.LEASE_NOT_FOUND

    on_bench(test)


def test_proposals_forwarded_during_transfer_reach_new_leader() -> None:
    async def test(bench: Bench) -> None:
        await bench.lead()
        bench.replica.inbox.post(TransferLeader(2))
        await bench.settle()
        theirs = encode_command(Command.PUT, 3, 77, put(b"theirs"))
        bench.put(b"ours")
        bench.receive(ProposeRequest(sender=3, to=1, term=1, entries=(theirs,)))
        await bench.settle()
        assert bench.sent.take(ProposeRequest) == []
        bench.receive(HeartbeatRequest(sender=2, to=1, term=bench.replica.term + 1, leader_commit=0))
        await bench.settle()
        passed_on = [data for message in bench.sent.take(ProposeRequest) for data in message.entries]
        assert theirs in passed_on and len(passed_on) == 2

    on_bench(test, members=3)


def test_membership_change_rejected_by_state_machine_skips_raft() -> None:
    async def test(bench: Bench) -> None:
        outcomes: list[ApplyResult | RpcError] = []
        unknown = rpc.MemberRemoveRequest(ID=9).SerializeToString()
        bench.replica.requests.propose_change(MemberCommand.REMOVE, unknown, outcomes.append)
        await bench.settle()
        [outcome] = outcomes
        assert isinstance(outcome, ApplyResult) and outcome.error == rpc_errors.MEMBER_NOT_FOUND
        assert bench.replica.state.configuration.voters == (1,)
        added = rpc.Member(ID=7, peerURLs=["http://n7:2380"], isLearner=True).SerializeToString()
        bench.replica.requests.propose_change(MemberCommand.ADD, added, outcomes.append)
        await bench.settle()
        assert bench.replica.state.configuration.learners == (7,)

    on_bench(test)


def test_learner_rejects_client_proposals_but_publishes_attributes() -> None:
    async def test(bench: Bench) -> None:
        bench.replica.machine.members.load([MemberView(1, "", ("http://n1:2380",), (), True)], [])
        bench.put(b"a")
        await bench.settle()  # the membership is rechecked on the next entry
        bench.put(b"b")
        assert bench.outcomes[1:] == [rpc_errors.NOT_SUPPORTED_FOR_LEARNER]
        attributes = internal.MemberAttributes(member_id=1, name="n1").SerializeToString()
        await bench.replica.requests.propose_and_wait(Command.MEMBER_ATTRIBUTES, attributes)
        assert [member.name for member in bench.replica.members()] == ["n1"]

    on_bench(test)
