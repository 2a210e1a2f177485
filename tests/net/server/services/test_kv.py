"""Tests for KV, Cluster and Maintenance on a fake member: headers, ReadIndex and validation."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from tercet.core import rpc_errors
from tercet.core.machine import Command
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.net.common.tasks import in_background
from tercet.net.world import World

from tests.support.net.server.service_harness import ServiceHarness
from tests.support.simulated_host import run_in_world


def with_harness(test: Callable[[ServiceHarness], Awaitable[None]]) -> None:
    async def run(world: World) -> None:
        harness = ServiceHarness(world)
        async with in_background(harness.services.read_scheduler.run):
            await test(harness)

    run_in_world(run)


def test_response_header_has_ids_revision_and_term() -> None:
    async def test(harness: ServiceHarness) -> None:
        header = harness.put(b"k").header
        assert (header.cluster_id, header.member_id, header.revision, header.raft_term) == (202, 101, 2, 3)
        harness.member.change_leader(101)
        assert harness.request("KV/Range", rpc.RangeRequest(key=b"k")).header.raft_term == 4

    with_harness(test)


def test_invalid_requests_are_rejected_without_a_proposal() -> None:
    async def test(harness: ServiceHarness) -> None:
        for method, request, error in [
            ("KV/Put", rpc.PutRequest(), rpc_errors.EMPTY_KEY),
            ("KV/DeleteRange", rpc.DeleteRangeRequest(), rpc_errors.EMPTY_KEY),
            ("KV/Range", rpc.RangeRequest(), rpc_errors.EMPTY_KEY),
            ("KV/Txn", rpc.TxnRequest(success=[rpc.RequestOp()]), rpc_errors.KEY_NOT_FOUND),
            ("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=9_000_000_001), rpc_errors.LEASE_TTL_TOO_LARGE),
        ]:
            assert (await harness.complete(method, request)).status == (error.code, error.message)
        assert harness.member.proposed == []

    with_harness(test)


def test_undecodable_request_fails_with_internal() -> None:
    async def test(harness: ServiceHarness) -> None:
        for path in harness.services.unary:
            call = await harness.complete(path, b"\xff\xff\xff")
            assert call.status == (13, rpc_errors.UNREADABLE_TEXT), path
        assert harness.member.proposed == []

    with_harness(test)


def test_only_linearizable_reads_need_read_index() -> None:
    async def test(harness: ServiceHarness) -> None:
        harness.put(b"k")
        harness.member.read_error = rpc_errors.TIMEOUT
        assert harness.request("KV/Range", rpc.RangeRequest(key=b"k", serializable=True)).count == 1
        call = harness.call("KV/Range", rpc.RangeRequest(key=b"k"))
        assert call.status == (14, "etcdserver: request timed out")
        local = rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k", serializable=True))
        point = rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k"))
        assert harness.request("KV/Txn", rpc.TxnRequest(success=[local])).succeeded
        assert harness.call("KV/Txn", rpc.TxnRequest(success=[local, point])).status == call.status

    with_harness(test)


def test_read_only_transactions_bypass_the_log() -> None:
    async def test(harness: ServiceHarness) -> None:
        harness.put(b"k")
        operation = rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k"))
        response = harness.request("KV/Txn", rpc.TxnRequest(success=[operation]))
        assert response.responses[0].response_range.kvs[0].value == b"v"
        assert harness.member.proposed == [Command.PUT]

    with_harness(test)


def test_state_machine_errors_reach_the_client() -> None:
    async def test(harness: ServiceHarness) -> None:
        call = harness.call("KV/Put", rpc.PutRequest(key=b"k", lease=9))
        assert call.status == (5, "etcdserver: requested lease not found")
        call = harness.call("KV/Range", rpc.RangeRequest(key=b"k", revision=99))
        assert call.status == (11, "etcdserver: mvcc: required revision is a future revision")
        call = await harness.complete("KV/Compact", rpc.CompactionRequest(revision=99))
        assert call.status == (11, "etcdserver: mvcc: required revision is a future revision")

    with_harness(test)


def test_hasleader_call_fails_immediately_without_a_leader() -> None:
    async def test(harness: ServiceHarness) -> None:
        harness.member.change_leader(0)
        for method, request in [
            ("KV/Put", rpc.PutRequest(key=b"k")),
            ("KV/Range", rpc.RangeRequest(key=b"k", serializable=True)),
            ("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=5)),
        ]:
            call = await harness.complete(method, request, hasleader="true")
            assert call.status == (14, "etcdserver: no leader")
        assert harness.request("KV/Range", rpc.RangeRequest(key=b"k", serializable=True)).count == 0

    with_harness(test)


def test_member_list_has_no_revision_and_shows_published_names() -> None:
    async def test(harness: ServiceHarness) -> None:
        response = harness.request("Cluster/MemberList", rpc.MemberListRequest())
        assert response.header.revision == 0 and response.header.raft_term == 3
        member = response.members[0]
        assert (member.name, list(member.peerURLs)) == ("", ["http://localhost:2380"])
        attributes = internal.MemberAttributes(member_id=member.ID, name="n1", client_urls=["http://c"])
        harness.member.requests.propose(
            Command.MEMBER_ATTRIBUTES, attributes.SerializeToString(), lambda outcome: None
        )
        member = harness.request("Cluster/MemberList", rpc.MemberListRequest(linearizable=True)).members[0]
        assert (member.name, list(member.clientURLs)) == ("n1", ["http://c"])

    with_harness(test)


def test_status_reports_the_leader_and_errors() -> None:
    async def test(harness: ServiceHarness) -> None:
        harness.put(b"k")
        status = harness.request("Maintenance/Status", rpc.StatusRequest())
        assert (status.version, status.leader, status.raftTerm, status.raftIndex) == ("3.7.5", 101, 3, 1)
        assert status.dbSize >= status.dbSizeInUse > 0 and not status.errors
        raised = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=101, alarm=rpc.NOSPACE)
        assert harness.request("Maintenance/Alarm", raised).header.revision == 2
        harness.member.change_leader(0)
        status = harness.request("Maintenance/Status", rpc.StatusRequest())
        assert list(status.errors) == ["etcdserver: no leader", "memberID:101 alarm:NOSPACE"]

    with_harness(test)


def test_hash_kv_matches_etcd() -> None:
    async def test(harness: ServiceHarness) -> None:
        response = await harness.wait("Maintenance/HashKV", rpc.HashKVRequest())
        assert (response.hash, response.compact_revision, response.header.revision) == (1084519789, -1, 1)
        call = await harness.complete("Maintenance/HashKV", rpc.HashKVRequest(revision=100))
        assert call.status == (11, "etcdserver: mvcc: required revision is a future revision")

    with_harness(test)


def test_every_method_has_a_handler() -> None:
    """The Auth service is not covered here."""

    async def test(harness: ServiceHarness) -> None:
        for path, method in METHODS.items():
            if path.startswith("/etcdserverpb.Auth/"):
                continue
            streaming = method.client_streaming or method.server_streaming
            in_task = path in harness.services.stream  # blocking unary methods also run as tasks
            assert in_task if streaming else in_task or path in harness.services.unary

    with_harness(test)
