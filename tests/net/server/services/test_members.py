"""Tests for membership changes: validation before and at apply, and learner promotion."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
from google.protobuf.message import Message

from tercet.core.members import MemberCommand, MemberView
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.safeguards import VARIABLE
from tercet.net.world import World

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.server.service_harness import FakeCall, ServiceHarness
from tests.support.plugins.tiers import nightly
from tests.support.simulated_host import run_in_world

OWN, N2, N3, LEARNER = 101, 102, 103, 104
BAD_URLS = (3, "etcdserver: given member URLs are invalid")
EXISTS = (9, "etcdserver: Peer URLs already exists")
NOT_FOUND = (5, "etcdserver: member not found")
VOTES = (9, "etcdserver: can only promote a learner member")
NOT_STARTED = (9, "etcdserver: re-configuration failed due to not enough started members")
UNHEALTHY = (14, "etcdserver: unhealthy cluster")
NOT_READY = (9, "etcdserver: can only promote a learner member which is in sync with leader")
FOR_LEARNER = (9, "etcdserver: rpc not supported for learner")


def view(member_id: int, name: str = "n", *, learner: bool = False) -> MemberView:
    return MemberView(member_id, name, (f"http://n{member_id}:2380",), (), learner)


def with_harness(test: Callable[[ServiceHarness], Awaitable[None]], **options: Any) -> None:
    """Run ``test`` on the leader of 3 started voters that have been connected for 10 seconds."""

    async def run(world: World) -> None:
        await world.clock.sleep(20)
        harness = ServiceHarness(world, **options)
        harness.member.machine.members.load([view(OWN), view(N2), view(N3)], [])
        harness.member.connected = dict.fromkeys((N2, N3), world.clock.monotonic() - 10)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.services.run)
            await world.clock.sleep(0.01)
            await test(harness)
            nursery.cancel_scope.cancel()

    run_in_world(run)


async def call(harness: ServiceHarness, method: str, request: Message) -> FakeCall:
    """Make a call and wait for it to complete."""
    found = harness.call(f"Cluster/{method}", request)
    while found.status is None:
        await harness.world.clock.sleep(0.01)
    return found


async def status(harness: ServiceHarness, method: str, request: Message) -> tuple[int, str]:
    try:
        found = await call(harness, method, request)
    except RpcError as error:
        return int(error.code), error.message
    assert found.status is not None
    return found.status


def add(url: str = "http://new:2380", *, learner: bool = False) -> rpc.MemberAddRequest:
    return rpc.MemberAddRequest(peerURLs=[url], isLearner=learner)


@pytest.mark.parametrize(("most", "added"), [(0, 0), (1, 1), (2, 2)])
def test_max_learners_limits_the_number_of_learners(most: int, added: int) -> None:
    async def test(harness: ServiceHarness) -> None:
        statuses = [
            await status(harness, "MemberAdd", add(f"http://l{i}:2380", learner=True)) for i in range(3)
        ]
        rejected = (9, "etcdserver: too many learner members in cluster")
        assert statuses == [(0, "")] * added + [rejected] * (3 - added)

    with_harness(test, max_learners=most)


@pytest.mark.parametrize(
    ("method", "request_message", "expected"),
    [
        ("MemberAdd", rpc.MemberAddRequest(), BAD_URLS),
        ("MemberAdd", rpc.MemberAddRequest(peerURLs=["http://c:1", "127.0.0.1:1"]), BAD_URLS),
        ("MemberAdd", rpc.MemberAddRequest(peerURLs=["http://c:1", "http://n102:2380"]), EXISTS),
        ("MemberAdd", rpc.MemberAddRequest(peerURLs=["http://c:99999"]), BAD_URLS),
        ("MemberRemove", rpc.MemberRemoveRequest(ID=1234), NOT_FOUND),
        ("MemberRemove", rpc.MemberRemoveRequest(), NOT_FOUND),
        ("MemberPromote", rpc.MemberPromoteRequest(), NOT_FOUND),
        ("MemberUpdate", rpc.MemberUpdateRequest(ID=1234, peerURLs=["http://c:1"]), NOT_FOUND),
        ("MemberUpdate", rpc.MemberUpdateRequest(ID=OWN, peerURLs=["http://n102:2380"]), EXISTS),
        ("MemberUpdate", rpc.MemberUpdateRequest(ID=N2), BAD_URLS),
        ("MemberUpdate", rpc.MemberUpdateRequest(ID=N2, peerURLs=["http://c:1", "c"]), BAD_URLS),
        ("MemberUpdate", rpc.MemberUpdateRequest(ID=1234, peerURLs=["c"]), NOT_FOUND),
        ("MemberPromote", rpc.MemberPromoteRequest(ID=1234), NOT_FOUND),
        ("MemberPromote", rpc.MemberPromoteRequest(ID=N2), VOTES),
        ("MemberUpdate", rpc.MemberUpdateRequest(ID=OWN, peerURLs=["http://n101:2380"]), (0, "")),
    ],
)
def test_invalid_membership_changes_are_rejected(
    method: str, request_message: Message, expected: tuple[int, str]
) -> None:
    async def test(harness: ServiceHarness) -> None:
        assert await status(harness, method, request_message) == expected

    with_harness(test)


def test_add_and_remove_return_the_member_list_without_a_revision() -> None:
    async def test(harness: ServiceHarness) -> None:
        made = rpc.MemberAddResponse.FromString((await call(harness, "MemberAdd", add())).response)
        assert made.header.member_id == OWN and made.header.revision == 0 and made.header.raft_term == 3
        assert (list(made.member.peerURLs), made.member.name) == (["http://new:2380"], "")
        all_ids = sorted([OWN, N2, N3, made.member.ID])
        assert [member.ID for member in made.members] == all_ids
        removal = rpc.MemberRemoveRequest(ID=made.member.ID)
        gone = rpc.MemberRemoveResponse.FromString((await call(harness, "MemberRemove", removal)).response)
        assert [member.ID for member in gone.members] == [OWN, N2, N3]
        assert await status(harness, "MemberRemove", removal) == NOT_FOUND

    with_harness(test)


def test_add_requires_a_quorum_connected_for_four_seconds() -> None:
    async def test(harness: ServiceHarness) -> None:
        now = harness.world.clock.monotonic()
        for connected in ({}, {N2: now - 3.5}, {N2: now - 3.5, N3: now - 3.5}):
            harness.member.connected = connected
            for request in (add(), add(learner=True)):
                assert await status(harness, "MemberAdd", request) == UNHEALTHY
        assert harness.member.proposed == []
        harness.member.connected = {N2: now - 10}
        for request in (add(), add(learner=True)):
            assert await status(harness, "MemberAdd", request) == UNHEALTHY  # 2 of 4 is not a quorum
        harness.member.connected[N3] = now - 10
        assert await status(harness, "MemberAdd", add(learner=True)) == (0, "")

    with_harness(test)


def test_sixth_member_can_be_added_while_one_of_five_is_down() -> None:
    async def test(harness: ServiceHarness) -> None:
        harness.member.machine.members.load([view(id_) for id_ in (OWN, N2, N3, 104, 105)], [])
        now = harness.world.clock.monotonic()
        harness.member.connected = dict.fromkeys((N2, N3, 104), now - 10)
        assert await status(harness, "MemberAdd", add()) == (0, "")

    with_harness(test)


def test_unstarted_voter_blocks_an_addition_unless_the_safeguard_is_disabled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(harness: ServiceHarness) -> None:
        harness.member.machine.members.load([view(OWN), view(N2), view(N3), view(104, "")], [])
        harness.member.connected = dict.fromkeys((N2, N3), harness.world.clock.monotonic() - 10)
        assert await status(harness, "MemberAdd", add()) == UNHEALTHY
        monkeypatch.setitem(harness.world.environment, VARIABLE, "unstarted-voter")
        assert await status(harness, "MemberAdd", add()) == (0, "")

    with_harness(test)


def test_add_requires_enough_started_voters_except_for_the_second() -> None:
    async def test(harness: ServiceHarness) -> None:
        members = harness.member.machine.members
        members.load([view(OWN), view(N2, "")], [])
        assert await status(harness, "MemberAdd", add()) == NOT_STARTED
        members.load([view(OWN)], [])
        assert await status(harness, "MemberAdd", add()) == (0, "")

    with_harness(test)


def test_remove_allows_a_down_member_but_protects_the_quorum() -> None:
    async def test(harness: ServiceHarness) -> None:
        members = harness.member.machine.members
        del harness.member.connected[N3]
        for live_member in (N2, OWN):  # a member has no connection to itself, but is not down
            assert await status(harness, "MemberRemove", rpc.MemberRemoveRequest(ID=live_member)) == UNHEALTHY
        assert await status(harness, "MemberRemove", rpc.MemberRemoveRequest(ID=N3)) == (0, "")
        members.load([view(OWN), view(N2, "")], [])
        assert await status(harness, "MemberRemove", rpc.MemberRemoveRequest(ID=OWN)) == NOT_STARTED
        members.load([view(OWN)], [])
        assert await status(harness, "MemberRemove", rpc.MemberRemoveRequest(ID=OWN)) == NOT_STARTED

    with_harness(test)


def test_disabling_strict_reconfig_skips_the_health_checks() -> None:
    async def test(harness: ServiceHarness) -> None:
        harness.member.connected = {}
        assert await status(harness, "MemberAdd", add()) == (0, "")
        assert await status(harness, "MemberRemove", rpc.MemberRemoveRequest(ID=N2)) == (0, "")

    with_harness(test, strict_reconfig_check=False)


def test_learner_is_promoted_once_it_has_90_percent_of_the_log() -> None:
    async def test(harness: ServiceHarness) -> None:
        members, promotion = harness.member.machine.members, rpc.MemberPromoteRequest(ID=LEARNER)
        members.load([view(OWN), view(N2), view(N3), view(LEARNER, learner=True)], [])
        harness.member.matches = {OWN: 100, LEARNER: 89}
        assert await status(harness, "MemberPromote", promotion) == NOT_READY
        harness.member.matches[LEARNER] = 90
        assert await status(harness, "MemberPromote", promotion) == (0, "")
        promoted = members.get(LEARNER)
        assert promoted is not None and not promoted.is_learner
        assert await status(harness, "MemberPromote", promotion) == VOTES

    with_harness(test)


@pytest.mark.parametrize(
    ("names", "is_strict", "is_unfit", "expected"),
    [
        (["n", ""], True, False, (0, "")),  # with the learner, 3 of 4 voters have started
        (["", ""], True, False, NOT_STARTED),
        (["", ""], False, False, (0, "")),
        (["n", "", ""], True, False, (0, "")),
        (["n", "n"], True, True, NOT_READY),
        (["n", "n"], False, True, NOT_READY),
    ],
)
def test_promotion_needs_a_fit_learner_and_a_quorum_of_started_voters(
    names: list[str], is_strict: bool, is_unfit: bool, expected: tuple[int, str]
) -> None:
    async def test(harness: ServiceHarness) -> None:
        others = [view(200 + number, name) for number, name in enumerate(names)]
        harness.member.machine.members.load([view(OWN), *others, view(LEARNER, learner=True)], [])
        harness.member.fitness.has_reported_unfit = lambda member_id: is_unfit and member_id == LEARNER
        assert await status(harness, "MemberPromote", rpc.MemberPromoteRequest(ID=LEARNER)) == expected

    with_harness(test, strict_reconfig_check=is_strict)


def test_learner_can_be_removed_from_an_unhealthy_cluster() -> None:
    async def test(harness: ServiceHarness) -> None:
        harness.member.machine.members.load([view(OWN), view(N2, ""), view(LEARNER, learner=True)], [])
        assert await status(harness, "MemberRemove", rpc.MemberRemoveRequest(ID=LEARNER)) == (0, "")

    with_harness(test)


def test_promotion_times_out_without_a_leader() -> None:
    async def test(harness: ServiceHarness) -> None:
        harness.member.change_leader(0)
        found = await status(harness, "MemberPromote", rpc.MemberPromoteRequest(ID=N2))
        assert found == (14, "etcdserver: request timed out")

    with_harness(test)


def test_learner_serves_status_defragment_and_serializable_reads() -> None:
    async def test(harness: ServiceHarness) -> None:
        harness.member.is_learner = True
        for method, request in [
            ("Cluster/MemberList", rpc.MemberListRequest()), ("Cluster/MemberAdd", add()),
            ("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=5)),
            ("KV/Txn", rpc.TxnRequest(compare=[rpc.Compare(key=b"k")])),
            ("KV/Compact", rpc.CompactionRequest()), ("Maintenance/HashKV", rpc.HashKVRequest()),
        ]:  # fmt: skip
            assert (await harness.complete(method, request)).status == FOR_LEARNER
        assert harness.request("Maintenance/Status", rpc.StatusRequest()).isLearner
        assert harness.request("KV/Txn", rpc.TxnRequest()).succeeded
        assert harness.request("KV/Range", rpc.RangeRequest(key=b"k", serializable=True)).count == 0
        assert harness.call("KV/Range", rpc.RangeRequest(key=b"k")).status == FOR_LEARNER
        async with trio.open_nursery() as nursery:
            stream = harness.open(nursery, "Watch/Watch")
            await stream.finished.wait()
            assert stream.status == FOR_LEARNER
            stream = harness.open(nursery, "Maintenance/Defragment")
            stream.request(rpc.DefragmentRequest())
            await stream.finished.wait()
            assert stream.status == (0, "")

    with_harness(test)


def test_move_leader_requires_the_leader_and_a_voting_target() -> None:
    async def test(harness: ServiceHarness) -> None:
        members = harness.member.machine.members
        members.load([view(OWN), view(N2), view(LEARNER, learner=True)], [])

        async def move(target: int) -> tuple[int, str] | None:
            async with trio.open_nursery() as nursery:
                stream = harness.open(nursery, "Maintenance/MoveLeader")
                stream.request(rpc.MoveLeaderRequest(targetID=target))
                await stream.finished.wait()
            return stream.status

        bad = (9, "etcdserver: bad leader transferee")
        assert await move(1234) == await move(LEARNER) == bad
        assert await move(OWN) == (0, "") and harness.member.moved_to == []
        assert await move(N2) == (0, "") and harness.member.moved_to == [N2]
        assert await move(OWN) == (9, "etcdserver: not leader")

    with_harness(test)


def test_member_command_numbers_are_stable() -> None:
    assert [int(command) for command in MemberCommand] == [10, 45, 46, 47, 48]


@pytest.mark.costly
@pytest.mark.parametrize("downtime_seconds", [nightly(3.0), 3.25, 4.6, nightly(5.3)])
def test_change_is_accepted_5_seconds_after_a_member_has_become_ready(downtime_seconds: float) -> None:
    """Scripts for etcd wait that long, as its TestRuntimeReconfigRollingUpgrade does."""

    async def test(env: ClusterEnv) -> None:
        await env.sim.sleep(1)
        restarted, follower = sorted({"n1", "n2", "n3"} - {env.cluster.leader()})
        env.sim.kill(restarted)
        await env.sim.sleep(downtime_seconds)
        env.cluster.start_one(restarted)
        async with env.cluster.client("app", (env.cluster.client_url(restarted),)) as client:
            await client.get(b"key")
        await env.sim.sleep(5)
        # The follower may have redialed later than the leader. This change needs all three voters.
        async with env.cluster.client("app", (env.cluster.client_url(follower),)) as client:
            with trio.fail_after(0.1):  # unlike etcdctl, this client retries a rejected change
                await client.add_member(["http://n4:2380"], learner=True)

    with_cluster(test, members=3, options={"strict_reconfig_check": True})
