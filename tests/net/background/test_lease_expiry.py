"""Tests that a lease expires on time, and only if its client failed to renew it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from tercet.core import rpc_errors
from tercet.core.auth.commands import wrap
from tercet.core.auth.values import Identity
from tercet.core.command import ApplyResult, Command, encode_command
from tercet.core.errors import TercetError
from tercet.core.mvcc.incremental import finish
from tercet.core.raft.types import Entry, EntryKind
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.background import lease_expiry
from tercet.net.background.lease_expiry import LeaseExpirer
from tercet.net.common.work import DEADLINE_SECONDS
from tercet.net.replica.pending import PendingProposals
from tercet.net.replica.replica import Replica
from tercet.sim.simulation import Simulation

from tests.support.net.idle_replica import (
    Responder,
    idle_replica,
    set_leading,
    set_state,
)
from tests.support.net.membership import leader_of
from tests.support.net.work_report import RecordedWork
from tests.support.simulated_cluster import run_checked


def first_leader() -> Replica:
    """Return the leader of term 1, which has applied an entry of that term."""
    replica = idle_replica(is_leader=True)
    replica.term = replica.machine.applied_term = 1
    return replica


@pytest.mark.parametrize("ends", [True, False])
@pytest.mark.parametrize("is_known", [True, False])
def test_renewal_reports_a_lease_as_gone_only_after_it_is_deleted(ends: bool, is_known: bool) -> None:
    """While the expiry is in flight, a new leader may take over and restart the lease."""
    replica = first_leader()
    lessor, now, proposed = replica.machine.lessor, [0.0], []
    lessor.grant(7, 2, term=1)
    Responder(replica, lambda *proposal: proposed.append(proposal))
    calls: Any = SimpleNamespace(register=lambda *_: None)
    world: Any = SimpleNamespace(clock=SimpleNamespace(monotonic=lambda: now[0]))
    expirer = LeaseExpirer(world, replica, calls, election_timeout=1.0)
    now[0] = 2.5
    if is_known:
        expirer._expire_overdue()
    results: list[int | TercetError] = []

    async def renew() -> None:
        try:
            results.append(await expirer.renew(7))
        except TercetError as error:
            results.append(error)

    async def step_down() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(renew)
            await wait_all_tasks_blocked()
            assert not results
            assert len(proposed) == 1
            if ends:
                lessor.remove(7)
            set_leading(replica, False)
            replica.on_soft_state[0](None)

    trio.run(step_down)
    assert results == [0 if ends else rpc_errors.NOT_LEADER]


class Leader:
    """A leader with lease 7 of 3 s. The test decides when its reads and proposals complete."""

    def __init__(self, clock: MockClock, checkpoint_interval: float | None) -> None:
        self.clock = clock
        self.replica = first_leader()
        self.responder = Responder(self.replica, lambda *proposal: self.on_proposal(*proposal))
        self.lessor = self.replica.machine.lessor
        self.lessor.grant(7, 3, term=1)
        self.calls: dict[str, Any] = {}
        self.register = self.calls.__setitem__
        self.checkpoints: list[Any] = []
        self.checkpoint_log: list[tuple[float, dict[int, int]]] = []  # time, and remaining TTL by lease
        self.holds_expiries = False
        self.expiries: list[Any] = []  # the callbacks of those that are held
        self.expired_at: dict[int, float] = {}
        world: Any = SimpleNamespace(clock=SimpleNamespace(monotonic=trio.current_time, sleep=trio.sleep))
        calls: Any = self
        self.expirer = LeaseExpirer(
            world, self.replica, calls, election_timeout=1.0, checkpoint_interval=checkpoint_interval
        )

    @property
    def now(self) -> float:
        return trio.current_time()

    def pause(self, seconds: float) -> None:
        self.clock.jump(seconds)
        self.replica.requests.now = self.now

    def grant(self, lease_id: int, ttl: int) -> None:
        self.lessor.grant(lease_id, ttl, self.replica.term)
        self.expirer.on_grant()

    def enter_next_term(self, *, is_leader: bool = True, has_caught_up: bool = True) -> None:
        self.replica.term += 1
        set_leading(self.replica, is_leader)
        if has_caught_up:
            self.replica.machine.applied_term = self.replica.term
        for listener in self.replica.on_soft_state:
            listener(None)

    async def start_renewal(self, nursery: trio.Nursery, lease_id: int = 7) -> list[object]:
        """Run a renewal until it waits. The result receives its TTL or its error."""
        outcome: list[object] = []

        async def renew() -> None:
            try:
                outcome.append(await self.expirer.renew(lease_id))
            except TercetError as error:
                outcome.append(error)

        nursery.start_soon(renew)
        await wait_all_tasks_blocked()
        return outcome

    async def time_to_live(self, lease_id: int) -> tuple[int, int]:
        request = rpc.LeaseTimeToLiveRequest(ID=lease_id).SerializeToString()
        response = rpc.LeaseTimeToLiveResponse.FromString(await self.calls["lease/time-to-live"](request))
        return response.TTL, response.grantedTTL

    async def apply_checkpoint(self) -> None:
        """Apply the oldest pending checkpoint."""
        _, remaining_ttls = self.checkpoint_log[-len(self.checkpoints)]
        for lease_id, remaining in remaining_ttls.items():
            self.lessor.checkpoint(lease_id, remaining)
        self.checkpoints.pop(0)(ApplyResult(1, 1, 1))
        await wait_all_tasks_blocked()

    def commit(self, kind: Command, payload: bytes) -> None:
        """Commit an entry without applying it."""
        self.commit_data(encode_command(kind, 1, 1, payload))

    def commit_data(self, data: bytes, kind: EntryKind = EntryKind.NORMAL) -> None:
        entry = Entry(term=1, index=self.replica.commit_index + 1, kind=kind, data=data)
        set_state(self.replica, log=self.replica.state.log.append((entry,)), commit_index=entry.index)

    def on_proposal(self, kind: int, payload: bytes, done: Any) -> None:
        if kind == Command.LEASE_CHECKPOINT:
            self.checkpoints.append(done)
            checkpoints = rpc.LeaseCheckpointRequest.FromString(payload).checkpoints
            self.checkpoint_log.append((self.now, {lease.ID: lease.remaining_TTL for lease in checkpoints}))
            return
        request = internal.LeaseExpire.FromString(payload)
        assert self.replica.is_leader and request.term == self.replica.term
        if self.holds_expiries:
            self.expiries.append(done)
            return
        lease_id = request.ID
        self.expired_at[lease_id] = trio.current_time()
        self.lessor.remove(lease_id)
        done(ApplyResult(1, 1, 1))


def on_leader(test: Callable[[Leader, trio.Nursery], Awaitable[None]], interval: float | None = None) -> None:
    clock = MockClock(autojump_threshold=0)

    async def main() -> None:
        leader = Leader(clock, interval)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leader.expirer.run)
            with trio.fail_after(100):
                await test(leader, nursery)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=clock)


def test_revoked_leases_do_not_delay_an_expiry() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        for lease_id in range(100, 20_100):
            leader.lessor.grant(lease_id, 3 if lease_id % 2 else 3600, term=1)
            leader.expirer.on_grant()
            leader.lessor.remove(lease_id)
        leader.lessor.grant(50_000, 3, term=1)
        leader.expirer.on_grant()
        await trio.sleep(4)
        assert leader.expired_at == {7: pytest.approx(3), 50_000: pytest.approx(3)}
        assert not leader.expirer._deadlines

    on_leader(test)


@pytest.mark.parametrize("error", [None, rpc_errors.TIMEOUT])
def test_lease_does_not_expire_while_its_renewal_waits(error: TercetError | None) -> None:
    async def renew(leader: Leader) -> None:
        try:
            assert await leader.expirer.renew_batch([7]) == [3]
        except TercetError as raised:
            assert raised == error

    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        await trio.sleep(2.9)
        leader.responder.holds_reads = True
        nursery.start_soon(renew, leader)
        await trio.sleep_until(8.9)
        leader.responder.complete_reads(error)
        await trio.sleep(4)
        assert leader.expired_at == {7: pytest.approx(11.9)}

    on_leader(test)


def test_renewal_that_waits_for_a_slow_entry_does_not_expire_the_other_leases_of_its_stream() -> None:
    async def keep_alive(leader: Leader) -> None:
        assert await leader.expirer.renew(9) == 0  # the slow entry revokes it
        assert await leader.expirer.renew_batch([7]) == [3]

    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        leader.lessor.grant(8, 3, term=1)
        leader.commit(Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=9).SerializeToString())
        await trio.sleep(1)
        nursery.start_soon(keep_alive, leader)
        await trio.sleep_until(7)
        leader.replica.applier.applied_index = leader.replica.commit_index
        leader.responder.complete_reads()
        await trio.sleep_until(7 + 3 + 1.1)
        assert leader.expired_at[7] == pytest.approx(10) and 8 in leader.expired_at

    on_leader(test)


@pytest.mark.parametrize("as_user", [False, True])
def test_renewal_overtakes_unapplied_entries_unless_they_may_grant_or_end_its_lease(as_user: bool) -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.lessor.grant(8, 3, term=1)
        leader.commit(Command.TXN, b"")
        assert await leader.expirer.renew_batch([7, 8, 9]) == [3, 3, None]
        revoke = rpc.LeaseRevokeRequest(ID=8).SerializeToString()
        if as_user:
            leader.commit(Command.AS_USER, wrap(Identity("ann", 1), Command.LEASE_REVOKE, revoke))
        else:
            leader.commit(Command.LEASE_REVOKE, revoke)
        for _attempt in range(2):
            assert await leader.expirer.renew_batch([7, 8]) == [3, None]

    on_leader(test)


@pytest.mark.parametrize("renews", [False, True])
def test_paused_leader_gives_time_to_renew_only_to_leases_that_need_it(renews: bool) -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.lessor.grant(8, 20, term=1)
        leader.expirer.on_grant()
        await trio.sleep(0.9)
        leader.pause(5.1)
        if renews:  # before the sweep has run
            assert await leader.expirer.renew_batch([7]) == [3]
        await trio.sleep(20)
        assert leader.expired_at == {7: pytest.approx(9 if renews else 10), 8: pytest.approx(20)}

    on_leader(test)


def test_repeated_pauses_do_not_keep_a_lease_alive() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        for _pause in range(15):
            await trio.sleep(0.1)
            leader.pause(0.9)
        assert 7 in leader.expired_at

    on_leader(test)


def test_renewal_clears_a_checkpoint_whose_proposal_timed_out() -> None:
    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        await trio.sleep(1.2)
        leader.checkpoints.pop()(rpc_errors.TIMEOUT)
        assert await leader.expirer.renew_batch([7]) == [None]
        nursery.start_soon(leader.expirer.renew, 7)
        await trio.sleep(0.1)
        leader.checkpoints.pop()(ApplyResult(1, 1, 1))
        await trio.sleep(0.1)
        assert await leader.expirer.renew_batch([7]) == [3]

    on_leader(test, interval=1.0)


@pytest.mark.parametrize(
    "failure",
    [rpc_errors.TOO_MANY_REQUESTS, rpc_errors.TIMEOUT, ApplyResult(1, 1, 1, error=rpc_errors.CORRUPT)],
    ids=["rejected", "timed out", "not applied"],
)
def test_expiry_that_fails_once_is_repeated(failure: object, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(_leader: Leader, _kind: int, _payload: bytes, done: Any) -> None:
        monkeypatch.undo()
        done(failure)

    async def test(leader: Leader, _: trio.Nursery) -> None:
        await trio.sleep(4)
        assert list(leader.expired_at) == [7]
        assert leader.expirer.expired == 1

    monkeypatch.setattr(Leader, "on_proposal", fail_once)
    on_leader(test)


def test_former_leader_does_not_forward_its_checkpoint() -> None:
    """The checkpoint could shorten a lease that the next leader has renewed."""
    simulation = Simulation(1, members=3)
    sim = simulation.sim
    cluster = simulation.cluster
    request = rpc.LeaseCheckpointRequest(checkpoints=[rpc.LeaseCheckpoint(ID=7, remaining_TTL=1)])
    outcomes: list[object] = []

    async def test() -> None:
        async with cluster.client("c1") as client:
            await client.lease_grant(60, lease_id=7)
        leader = cluster.replicas[await leader_of(sim, cluster)]
        successor = next(replica for replica in cluster.replicas.values() if replica is not leader)
        leader.transfer_leadership(successor.member_id)
        leader.requests.propose(Command.LEASE_CHECKPOINT, request.SerializeToString(), outcomes.append)
        await sim.sleep(0.5)
        assert successor.is_leader
        assert [lease.remaining for lease in successor.machine.lessor] == [0]
        assert outcomes == [rpc_errors.NOT_LEADER]

    run_checked(simulation, test)


@pytest.mark.parametrize("is_leader", [False, True])
def test_only_a_leader_that_has_applied_the_earlier_terms_serves_and_expires_leases(is_leader: bool) -> None:
    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        leader.enter_next_term(is_leader=is_leader, has_caught_up=not is_leader)
        leader.responder.holds_reads = True  # a rejection needs no ReadIndex round
        leader.grant(8, 1)
        assert await leader.start_renewal(nursery) == [rpc_errors.NOT_LEADER]
        with pytest.raises(TercetError, match="not leader"):
            await leader.expirer.renew_batch([7])
        with pytest.raises(TercetError, match="not leader"):
            await leader.time_to_live(7)
        with pytest.raises(TercetError, match="not leader"):
            leader.expirer.remaining(7)
        await trio.sleep(6)
        assert not leader.expired_at

    on_leader(test)


def test_new_leader_resumes_older_leases_from_their_checkpoints_with_a_grace_period() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.grant(8, 20)
        leader.lessor.checkpoint(8, 5)
        leader.grant(9, 20)
        await trio.sleep(2.25)
        leader.lessor.remove(9)
        leader.lessor.grant(9, 2, term=2)
        leader.enter_next_term()
        await trio.sleep(8)
        assert leader.expired_at == {7: 2.25 + 3 + 1, 8: 2.25 + 5 + 1, 9: 2.25 + 2}

    on_leader(test)


def test_new_leader_visits_leases_in_pages_and_serves_those_that_it_has_not_reached(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        for lease_id in range(8, 14):
            leader.grant(lease_id, 3)
        await trio.sleep(0.25)
        leader.enter_next_term()
        assert await leader.expirer.renew_batch([7, 99]) == [3, 0]
        await trio.sleep(5)
        assert sorted(leader.expired_at.values()) == [3.25, 4.25, 4.25, 4.5, 4.5, 4.5, 4.5]

    monkeypatch.setattr(lease_expiry, "PAGE_KEYS", 2)
    on_leader(test)


def test_leases_are_listed_by_deadline_only_on_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        for lease_id, ttl in ((8, 1), (6, 9), (5, 3)):
            leader.lessor.grant(lease_id, ttl, term=1)
        assert list(finish(leader.expirer.ids())) == [8, 5, 7, 6]
        leader.enter_next_term()
        leader.enter_next_term(is_leader=False)
        assert list(finish(leader.expirer.ids())) == [5, 6, 7, 8]

    monkeypatch.setattr(lease_expiry, "PAGE_KEYS", 1)
    on_leader(test)


def test_ttl_counts_from_the_grant_or_from_the_renewal_of_a_peer() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        await trio.sleep(0.25)
        leader.grant(8, 1)
        leader.grant(9, 4)
        await trio.sleep(2)
        response = await leader.calls["lease/renew"](rpc.LeaseKeepAliveRequest(ID=7).SerializeToString())
        assert rpc.LeaseKeepAliveResponse.FromString(response) == rpc.LeaseKeepAliveResponse(ID=7, TTL=3)
        renew_batch = leader.calls["lease/renew-batch"]
        assert msgspec.msgpack.decode(await renew_batch(msgspec.msgpack.encode([8, 9]))) == [0, 4]
        with pytest.raises(TercetError):
            await renew_batch(msgspec.msgpack.encode([7] * (lease_expiry.RENEWALS_PER_BATCH + 1)))
        await trio.sleep(5)
        assert leader.expired_at == {8: 1.25, 7: 5.25, 9: 6.25}
        assert (leader.expirer.renewals, leader.expirer.expired) == (2, 3)

    on_leader(test)


def test_time_to_live_rounds_down_and_hides_the_grace_period() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.enter_next_term()
        assert await leader.time_to_live(7) == (3, 3)
        assert await leader.time_to_live(8) == (-1, 0)
        await trio.sleep(3.875)
        assert await leader.time_to_live(7) == (0, 3)
        leader.holds_expiries = True
        leader.pause(0.125)
        assert leader.expirer.remaining(7) is None
        assert await leader.time_to_live(7) == (-1, 0)

    on_leader(test)


def test_time_to_live_waits_for_committed_entries() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.commit(Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=8, TTL=5).SerializeToString())
        with trio.move_on_after(1) as scope:
            await leader.time_to_live(8)
        assert scope.cancelled_caught

    on_leader(test)


def test_lease_is_not_reported_as_expired_while_its_renewal_waits() -> None:
    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        await trio.sleep(2.875)
        leader.responder.holds_reads = True
        await leader.start_renewal(nursery)
        leader.pause(0.125)
        assert leader.expirer.remaining(7) == 3

    on_leader(test)


def test_renewal_that_arrives_at_the_deadline_is_too_late() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        await trio.sleep(2.875)
        leader.pause(0.125)
        assert await leader.expirer.renew(7) == 0
        assert leader.expired_at == {7: 3}

    on_leader(test)


@pytest.mark.parametrize("is_elected_again", [False, True])
def test_renewal_fails_if_the_term_ends_before_leadership_is_confirmed(is_elected_again: bool) -> None:
    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        leader.responder.holds_reads = True
        outcome = await leader.start_renewal(nursery)
        leader.enter_next_term(is_leader=is_elected_again)
        leader.responder.complete_reads()
        await trio.sleep(5)
        assert outcome == [rpc_errors.NOT_LEADER]
        assert leader.expired_at == ({7: 4} if is_elected_again else {})

    on_leader(test)


def test_cancelled_renewal_restarts_the_ttl_only_if_it_was_on_time() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.grant(8, 4)
        await trio.sleep(2.875)
        leader.pause(0.125)
        leader.responder.holds_reads = True
        with trio.move_on_after(0.25):
            await leader.expirer.renew_batch([99, 7, 8])
        await trio.sleep(5)
        assert leader.expired_at == {7: 3, 8: 7.25}

    on_leader(test)


def test_renewal_reports_a_failed_read_even_if_its_lease_was_revoked_meanwhile() -> None:
    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        await trio.sleep(0.25)
        leader.responder.holds_reads = True
        outcome = await leader.start_renewal(nursery)
        leader.lessor.remove(7)
        leader.responder.complete_reads(rpc_errors.TIMEOUT)
        await wait_all_tasks_blocked()
        assert outcome == [rpc_errors.TIMEOUT]

    on_leader(test)


def test_lease_with_a_proposed_expiry_is_neither_extended_nor_expired_twice() -> None:
    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        leader.holds_expiries = True
        await trio.sleep(3.125)
        leader.pause(2)
        assert await leader.expirer.renew_batch([7]) == [None]
        outcome = await leader.start_renewal(nursery)
        await trio.sleep(0.25)
        assert len(leader.expiries) == 1 and not outcome
        leader.expiries.pop()(rpc_errors.TIMEOUT)
        await wait_all_tasks_blocked()
        assert outcome == [rpc_errors.NOT_LEADER]

    on_leader(test)


def test_expiry_of_an_earlier_term_does_not_keep_a_lease_alive() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.holds_expiries = True
        await trio.sleep(3.25)
        leader.enter_next_term()
        leader.expiries.pop()(rpc_errors.NOT_LEADER)
        leader.holds_expiries = False
        await trio.sleep(5)
        assert leader.expired_at == {7: 7.25}

    on_leader(test)


def test_rejected_expiry_is_repeated_only_at_the_sweep_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        await trio.sleep(4.25)
        assert proposed_at == [3, 3.5, 4]

    def reject(leader: Leader, _kind: int, _payload: bytes, done: Any) -> None:
        proposed_at.append(leader.now)
        done(rpc_errors.TOO_MANY_REQUESTS)

    proposed_at: list[float] = []
    monkeypatch.setattr(Leader, "on_proposal", reject)
    on_leader(test)


def test_only_an_unapplied_ending_of_its_own_lease_delays_a_renewal() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.grant(1, 5)
        leader.commit(Command.LEASE_EXPIRE, internal.LeaseExpire(ID=7, term=1).SerializeToString())
        assert await leader.expirer.renew_batch([7, 1]) == [None, 5]
        revoke = rpc.LeaseRevokeRequest(ID=1).SerializeToString()
        leader.commit(Command.LEASE_GRANT, revoke)
        leader.commit(Command.LEASE_REVOKE, b"\xff")
        leader.commit_data(b"")
        for kind in set(EntryKind) - {EntryKind.NORMAL}:
            leader.commit_data(encode_command(Command.LEASE_REVOKE, 1, 1, revoke), kind)
        assert await leader.expirer.renew_batch([7, 1]) == [None, 5]
        leader.replica.applier.applied_index = 1  # without an effect, as for the expiry of a former leader
        assert await leader.expirer.renew_batch([7, 1]) == [3, 5]
        leader.commit(Command.LEASE_REVOKE, revoke)
        leader.replica.applier.applied_index = leader.replica.commit_index
        leader.commit(Command.TXN, b"")
        assert await leader.expirer.renew_batch([7, 1]) == [3, 5]

    on_leader(test)


@pytest.mark.parametrize(
    ("late_seconds", "expired_at"), [(0.25, {7: 3, 8: 4}), (0.375, {7: 4.75, 8: 4}), (0.5, {7: 5, 8: 5})]
)
def test_short_pause_extends_a_lease_by_its_length_and_the_grace_period(
    late_seconds: float, expired_at: dict[int, float]
) -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.grant(8, 4)
        await trio.sleep(2.25)
        leader.pause(0.25 + late_seconds)
        await trio.sleep(5)
        assert leader.expired_at == expired_at

    on_leader(test)


def test_pause_extends_the_leases_behind_one_that_is_expiring() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.grant(8, 4)
        leader.holds_expiries = True
        await trio.sleep(3.25)
        leader.pause(2)
        assert await leader.expirer.renew_batch([7, 8]) == [None, 4]

    on_leader(test)


def test_lease_is_extended_for_three_pauses_after_each_renewal() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        await trio.sleep(0.25)
        for _pause in range(3):
            leader.pause(5)
            assert leader.expirer.remaining(7) == 3
        assert await leader.expirer.renew_batch([7]) == [3]
        for remaining in (3, 3, 3, None):
            leader.pause(5)
            assert leader.expirer.remaining(7) == remaining

    on_leader(test)


def test_pause_does_not_extend_a_lease_that_is_granted_after_it() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        await trio.sleep(0.25)
        leader.pause(5)
        assert leader.expirer.remaining(7) == 3
        leader.grant(8, 1)
        await trio.sleep(2)
        assert leader.expired_at == {8: 6.25}

    on_leader(test)


@pytest.mark.parametrize(("wait_seconds", "expired_at"), [(0.25, 3), (0.375, 4.375)])
def test_only_a_long_wait_of_a_renewal_extends_other_leases(wait_seconds: float, expired_at: float) -> None:
    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        await trio.sleep(3 - wait_seconds)
        leader.responder.holds_reads = True
        await leader.start_renewal(nursery, 99)
        await trio.sleep_until(3.125)
        leader.responder.complete_reads()
        await trio.sleep(3)
        assert leader.expired_at == {7: expired_at}

    on_leader(test)


def test_checkpoints_lower_the_ttl_of_long_leases_once_per_interval() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.holds_expiries = True
        await trio.sleep(0.25)
        leader.grant(8, 10)
        leader.grant(9, 2)  # too short
        await trio.sleep(1.5)
        leader.grant(10, 10)  # too new for the first checkpoint
        await trio.sleep_until(4.2)
        assert leader.checkpoint_log == [(2, {7: 1, 8: 9}), (pytest.approx(4, abs=0.1), {8: 7, 10: 8})]

    on_leader(test, interval=2)


def test_checkpoints_are_proposed_in_paced_pages_and_skip_revoked_leases(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        for lease_id in range(8, 12):
            leader.grant(lease_id, 10)
        await trio.sleep(2.01)
        leader.lessor.remove(9)
        await trio.sleep(0.5)
        assert [page for _, page in leader.checkpoint_log] == [{10: 8, 11: 8}, {8: 8}, {7: 1}]
        assert [time for time, _ in leader.checkpoint_log] == pytest.approx([2, 2.05, 2.1])

    monkeypatch.setattr(lease_expiry, "_CHECKPOINTS_PER_SWEEP", 2)
    on_leader(test, interval=2)


def test_renewal_is_acknowledged_only_after_its_checkpoint_is_cleared() -> None:
    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        await trio.sleep(2.25)
        await leader.apply_checkpoint()
        assert await leader.expirer.renew_batch([7]) == [None]
        for failure in (rpc_errors.TIMEOUT, ApplyResult(1, 1, 1, error=rpc_errors.TIMEOUT)):
            outcome = await leader.start_renewal(nursery)
            leader.checkpoints.pop()(failure)
            await wait_all_tasks_blocked()
            assert outcome == [rpc_errors.TIMEOUT]
        outcome = await leader.start_renewal(nursery)
        assert not outcome
        await leader.apply_checkpoint()
        assert outcome == [3]
        assert [lease.remaining for lease in leader.lessor] == [0]

    on_leader(test, interval=2)


def test_renewal_fails_if_another_checkpoint_follows_the_one_that_it_clears() -> None:
    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        leader.grant(8, 20)
        await trio.sleep(2.25)
        outcome = await leader.start_renewal(nursery, 8)
        await trio.sleep(2.5)
        await leader.apply_checkpoint()
        await leader.apply_checkpoint()
        assert outcome == [rpc_errors.NOT_LEADER]
        assert 8 in leader.lessor

    on_leader(test, interval=2)


@pytest.mark.parametrize("event", ["election", "reused ID", "not applied"])
def test_proposed_checkpoint_delays_no_renewal_once_it_cannot_shorten_the_lease(event: str) -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        await trio.sleep(2.25)
        if event == "election":
            leader.enter_next_term()
        elif event == "reused ID":
            leader.lessor.remove(7)
            leader.grant(7, 3)
        else:
            leader.checkpoints.pop()(ApplyResult(1, 1, 1, error=rpc_errors.CORRUPT))
        assert await leader.expirer.renew_batch([7]) == [3]

    on_leader(test, interval=2)


def test_waiting_renewal_and_late_sweep_are_reported_as_pending_work() -> None:
    async def test(leader: Leader, nursery: trio.Nursery) -> None:
        report_work = leader.expirer.report_work
        await trio.sleep(0.25)
        leader.responder.holds_reads = True
        await leader.start_renewal(nursery)
        seconds = 3 * leader.replica.limits.request_timeout + DEADLINE_SECONDS
        assert [wait.seconds for wait in RecordedWork(report_work).waits] == [seconds, seconds]
        leader.responder.complete_reads()
        await wait_all_tasks_blocked()
        for late_sweeps in (0, 1):
            leader.pause(0.25)
            assert len(RecordedWork(report_work).waits) == late_sweeps

    on_leader(test)


def test_overdue_lease_and_lost_expiry_are_reported_as_pending_work() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        report_work = leader.expirer.report_work
        leader.holds_expiries = True
        leader.grant(8, 20)
        await trio.sleep(3.25)
        leader.lessor.grant(9, 20, term=1)  # has no deadline yet
        pending = leader.replica.requests.pending
        leader.replica.requests.pending = PendingProposals()  # loses the expiry
        work = RecordedWork(report_work, is_audit=True, expects_idle=True)
        assert work.leftovers == [([7, 9], leader.lessor.get(7))]
        assert work.counter_errors == [1]
        work = RecordedWork(report_work)
        assert not work.leftovers and not work.counter_errors
        leader.replica.requests.pending = pending
        set_leading(leader.replica, False)
        work = RecordedWork(report_work, is_audit=True, expects_idle=True)
        assert not work.leftovers and not work.counter_errors

    on_leader(test)


def test_new_leader_starts_the_ttls_once_it_has_applied_the_earlier_terms() -> None:
    async def test(leader: Leader, _: trio.Nursery) -> None:
        leader.enter_next_term(has_caught_up=False)
        await trio.sleep(4.9)
        leader.replica.machine.applied_term = leader.replica.term
        await trio.sleep(5)
        assert leader.expired_at == {7: 5 + 3 + 1}

    on_leader(test)
