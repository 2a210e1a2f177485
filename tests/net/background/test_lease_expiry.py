"""Tests that a lease expires on time, and only if its client failed to renew it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from tercet.core import rpc_errors
from tercet.core.auth.commands import wrap
from tercet.core.auth.values import Identity
from tercet.core.command import ApplyResult, Command, encode_command
from tercet.core.errors import TercetError
from tercet.core.lease.lessor import Lessor
from tercet.core.raft.log import log_of
from tercet.core.raft.types import Entry, EntryKind
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.background.lease_expiry import LeaseExpirer
from tercet.sim.simulation import Simulation

from tests.support.net.membership import leader_of
from tests.support.simulated_cluster import run_checked


@pytest.mark.parametrize("ends", [True, False])
@pytest.mark.parametrize("is_known", [True, False])
def test_renewal_reports_a_lease_as_gone_only_after_it_is_deleted(ends: bool, is_known: bool) -> None:
    """While the expiry is in flight, a new leader may take over and restart the lease."""
    lessor, now, proposed = Lessor(), [0.0], []
    lessor.grant(7, 2, term=1)
    node: Any = SimpleNamespace(
        machine=SimpleNamespace(lessor=lessor, applied_term=1), term=1, leader_id=1, is_leader=True,
        on_soft_state=[], register=lambda *_: None, read_index=lambda done: done(None),
        propose=lambda *proposal: proposed.append(proposal),
    )  # fmt: skip
    world: Any = SimpleNamespace(clock=SimpleNamespace(monotonic=lambda: now[0]))
    expirer = LeaseExpirer(world, node, node, election_timeout=1.0)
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
            node.is_leader = False
            node.on_soft_state[0](None)

    trio.run(step_down)
    assert results == [0 if ends else rpc_errors.NOT_LEADER]


class Leader:
    """A leader with lease 7 of 3 s. The test decides when its reads and proposals complete."""

    term = leader_id = 1
    is_leader = True

    def __init__(self, clock: MockClock, checkpoint_interval: float | None) -> None:
        self.pause = clock.jump
        self.lessor = Lessor()
        self.lessor.grant(7, 3, term=1)
        self.machine = SimpleNamespace(lessor=self.lessor, applied_term=1)
        self.on_soft_state: list[Any] = []
        self.calls: dict[str, Any] = {}
        self.register = self.calls.__setitem__
        self.applied_index = self.commit_index = 0
        self.state = SimpleNamespace(log=log_of(()))
        self.has_quorum = True
        self.reads: list[Any] = []
        self.checkpoints: list[Any] = []
        self.expired_at: dict[int, float] = {}
        world: Any = SimpleNamespace(clock=SimpleNamespace(monotonic=trio.current_time, sleep=trio.sleep))
        member: Any = self
        self.expirer = LeaseExpirer(
            world, member, member, election_timeout=1.0, checkpoint_interval=checkpoint_interval
        )

    def commit(self, kind: Command, payload: bytes) -> None:
        """Commit an entry without applying it."""
        self.commit_index += 1
        data = encode_command(kind, 1, 1, payload)
        entry = Entry(term=1, index=self.commit_index, kind=EntryKind.NORMAL, data=data)
        self.state.log = self.state.log.append((entry,))

    def read_index(self, done: Any) -> None:
        if self.applied_index == self.commit_index:
            self.confirm_leadership(done)
        else:
            self.reads.append(done)

    def confirm_leadership(self, done: Any) -> None:
        if self.has_quorum:
            done(None)
        else:
            self.reads.append(done)

    def propose(self, kind: int, payload: bytes, done: Any) -> None:
        if kind == Command.LEASE_CHECKPOINT:
            self.checkpoints.append(done)
            return
        lease_id = internal.LeaseExpire.FromString(payload).ID
        self.expired_at[lease_id] = trio.current_time()
        self.lessor.remove(lease_id)
        done(ApplyResult(1, 1, 1))


def on_leader(test: Callable[[Leader, trio.Nursery], Awaitable[None]], interval: float | None = None) -> None:
    clock = MockClock(autojump_threshold=0)

    async def main() -> None:
        leader = Leader(clock, interval)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leader.expirer.run)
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
        leader.has_quorum = False
        nursery.start_soon(renew, leader)
        await trio.sleep_until(8.9)
        leader.reads.pop()(error)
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
        leader.applied_index = leader.commit_index
        leader.reads.pop()(None)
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

    monkeypatch.setattr(Leader, "propose", fail_once)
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
        leader = cluster.nodes[await leader_of(sim, cluster)]
        successor = next(node for node in cluster.nodes.values() if node is not leader)
        leader.transfer_leadership(successor.member_id)
        leader.propose(Command.LEASE_CHECKPOINT, request.SerializeToString(), outcomes.append)
        await sim.sleep(0.5)
        assert successor.is_leader
        assert [lease.remaining for lease in successor.machine.lessor] == [0]
        assert outcomes == [rpc_errors.NOT_LEADER]

    run_checked(simulation, test)
