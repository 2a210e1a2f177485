"""Tests of quota admission and the NOSPACE alarm."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.machine import Alarm, Command
from tercet.core.mvcc.incremental import PAGE_KEYS, Pace, finish
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.connections.channel import Identity
from tercet.net.replica.pending import Done
from tercet.net.replica.verdict import Verdict
from tercet.net.storage.quota import DEFAULT_QUOTA_BYTES, Quota, put_cost, txn_cost
from tercet.net.world import World

from tests.support.net.idle_replica import (
    Responder,
    idle_replica,
)
from tests.support.net.server.service_harness import ServiceHarness
from tests.support.simulated_host import run_in_world


class Member:
    """A member with a configurable database size."""

    def __init__(self) -> None:
        self.replica = idle_replica(identity=Identity(1, 7))
        self.responder = Responder(self.replica, self.on_proposal)
        self.size = 20_000
        self.database_size: Callable[[], tuple[int, int]] = lambda: (self.size, self.size)
        self.proposed: list[rpc.AlarmRequest] = []

    def on_proposal(self, kind: int, payload: bytes, done: Done) -> None:
        assert kind == Command.ALARM
        self.proposed.append(rpc.AlarmRequest.FromString(payload))
        done(self.responder.apply(kind, payload))


def test_accounting_is_off_far_from_limit_or_without_quota() -> None:
    member = Member()
    assert (
        not Quota(member.replica, member.database_size, 0).near_limit
        and Quota(member.replica, member.database_size, 0).limit == DEFAULT_QUOTA_BYTES
    )
    assert not Quota(member.replica, member.database_size, -1).near_limit
    assert Quota(member.replica, member.database_size, 100_000).near_limit
    member.size = DEFAULT_QUOTA_BYTES - 1_000_000
    assert Quota(member.replica, member.database_size, 0).near_limit


def test_request_over_quota_is_rejected_and_raises_alarm_once() -> None:
    member, errors = Member(), list[RpcError]()
    quota = Quota(member.replica, member.database_size, 22_000)
    assert not quota.reject_if_full(1_000, errors.append)
    assert quota.reject_if_full(1_000, errors.append)  # admitted bytes count toward the size
    assert [(a.memberID, a.alarm, a.action) for a in member.proposed] == [
        (7, rpc.NOSPACE, rpc.AlarmRequest.ACTIVATE)
    ]
    assert quota.reject_if_full(1_000, errors.append)
    assert len(member.proposed) == 1 and errors == [rpc_errors.NO_SPACE] * 2
    quota.refresh()  # a commit resets the admitted bytes
    assert not quota.reject_if_full(1_000, errors.append)


def test_free_pages_count_only_when_the_file_cannot_grow() -> None:
    member = Member()
    errors: list[RpcError] = []
    file_room = 1_500
    quota = Quota(member.replica, lambda: (500_000, 20_000), 100_000, lambda: file_room)
    assert not quota.reject_if_full(1_000, errors.append)
    assert quota.reject_if_full(1_000, errors.append)
    assert not quota.admit_v2(1_000)
    file_room = 1 << 40
    quota.refresh()
    assert quota.room() == 80_000
    assert not quota.reject_if_full(70_000, errors.append)


def test_request_costs_match_etcd() -> None:
    put = rpc.PutRequest(key=b"key", value=b"value")
    assert put_cost(put) == 256 + 8
    nested = rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)] * 3)
    request = rpc.TxnRequest(
        success=[rpc.RequestOp(request_put=put), rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k"))],
        failure=[rpc.RequestOp(request_txn=nested)],
    )
    assert finish(txn_cost(request, Pace())) == 3 * 264


def test_full_backend_rejects_growth_but_allows_deletes_and_reads() -> None:
    async def run(world: World) -> None:
        desk = ServiceHarness(world, quota_backend_bytes=4_000)  # below the initial size in use
        put = rpc.PutRequest(key=b"k", value=b"v")
        no_space = (rpc_errors.NO_SPACE.code, rpc_errors.NO_SPACE.message)
        assert desk.call("KV/Put", put).status == no_space
        txn = rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)])
        assert desk.call("KV/Txn", txn).status == no_space
        async with trio.open_nursery():
            assert (await desk.complete("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=10))).status == no_space
        assert desk.call("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"k")).status == (0, "")
        assert desk.call("KV/Range", rpc.RangeRequest(key=b"k")).status == (0, "")
        assert Alarm(desk.member.member_id, rpc.NOSPACE) in desk.member.machine.alarms

    run_in_world(run)


def test_v2_write_counts_twice_and_until_a_commit_must_have_included_it() -> None:
    member = Member()
    member.database_size = lambda: (0, 0)
    quota = Quota(member.replica, member.database_size, 100_000)
    assert quota.admit_v2(30_000) and not quota.admit_v2(10_000)
    quota.refresh()  # this commit may have started before the write was applied
    assert not quota.admit_v2(10_000)
    quota.refresh()
    assert quota.admit_v2(10_000)


def test_cost_of_a_transaction_adds_up_a_branch_in_pages() -> None:
    put = rpc.RequestOp(request_put=rpc.PutRequest())
    nested = rpc.RequestOp(request_txn=rpc.TxnRequest(failure=[put]))
    request = rpc.TxnRequest(success=[*[put] * PAGE_KEYS, nested])
    assert finish(txn_cost(request, Pace())) == 256 * (PAGE_KEYS + 1)
    assert len(list(txn_cost(request, Pace()))) == 1
    assert finish(txn_cost(rpc.TxnRequest(), Pace())) == 0


@pytest.mark.parametrize("limit", [100_000, DEFAULT_QUOTA_BYTES])
def test_room_counts_all_admitted_bytes_until_the_next_commit(limit: int) -> None:
    member = Member()
    quota = Quota(member.replica, member.database_size, limit)
    quota.count(1)
    assert not quota.reject_if_full(20, lambda _: None)
    assert quota.admit_v2(22)
    quota.count(4_000)
    assert quota.room() == limit - 24_321
    member.size = 30_000
    assert quota.room() == limit - (34_321 if quota.near_limit else 24_321)
    quota.refresh()
    assert quota.room() == limit - 30_000


def test_only_a_negative_limit_disables_the_quota() -> None:
    member = Member()
    unlimited = Quota(member.replica, member.database_size, -1)
    assert unlimited.room() == inf and unlimited.admit_v2(1 << 40)
    smallest = Quota(member.replica, member.database_size, 1)
    assert not smallest.admit_v2(1)
    assert not smallest.reject_if_full(0, lambda _: None)
    assert smallest.reject_if_full(1, lambda _: None)


def test_full_cluster_rejects_growth_without_an_alarm() -> None:
    member = Member()
    errors: list[RpcError] = []
    quota = Quota(member.replica, member.database_size, 0)
    for reserve_room_bytes, room in ((-5, 0), (5, 5)):
        member.replica.fitness.reserve_room_bytes = reserve_room_bytes
        assert quota.disk_room() == room
    member.replica.fitness.verdict = Verdict(is_cluster_full=True)
    quota.refresh()
    assert quota.near_limit and quota.disk_room() == 0
    assert not quota.admit_v2(1)
    assert not quota.reject_if_full(0, errors.append)
    assert quota.reject_if_full(1, errors.append)
    assert errors == [rpc_errors.NO_SPACE] and not member.proposed


@pytest.mark.parametrize(("kind", "is_full"), [(rpc.NOSPACE, True), (rpc.CORRUPT, False)])
def test_space_alarm_of_another_member_stops_v2_writes(kind: int, is_full: bool) -> None:
    member = Member()
    member.replica.machine.alarms = (Alarm(9, kind),)
    quota = Quota(member.replica, member.database_size, 0)
    assert quota.near_limit == is_full
    assert quota.admit_v2(1) != is_full


@pytest.mark.parametrize("bound", ["quota", "disk"])
def test_v2_writes_stop_at_three_quarters(bound: str) -> None:
    member = Member()
    if bound == "disk":
        member.replica.fitness.room_bytes = 20_000
    quota = Quota(member.replica, member.database_size, 40_000 if bound == "quota" else 0)
    largest = (30_000 - member.size - 256) // 2
    assert not quota.admit_v2(largest + 1)
    assert quota.admit_v2(largest)


@pytest.mark.parametrize(("size", "can_disarm"), [(90_000, True), (90_001, False)])
def test_member_raises_no_alarm_that_it_would_disarm(size: int, can_disarm: bool) -> None:
    member = Member()
    member.size = size
    errors: list[RpcError] = []
    assert not Quota(member.replica, member.database_size, 100_000).can_disarm()
    quota = Quota(member.replica, member.database_size, 100_000, auto_disarm=True)
    assert quota.can_disarm() == can_disarm and quota.can_disarm(freed_bytes=1)
    assert quota.reject_if_full(50_000, errors.append)
    assert errors == [rpc_errors.NO_SPACE] and bool(member.proposed) != can_disarm
