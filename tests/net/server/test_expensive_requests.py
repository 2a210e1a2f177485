"""Expensive and numerous requests are spread over scheduler iterations, and what waits is bounded."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest
import trio
import trio.testing

from tercet.core import rpc_errors
from tercet.core.mvcc.incremental import PAGE_KEYS
from tercet.core.wire.grpc import frame_message
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import BATCH_RESPONSE_BYTES, PARTIAL_RESULTS
from tercet.net.client.rpc.reads import BATCH_READS_MAX
from tercet.net.common.call import Methods, StreamCall, UnaryCall
from tercet.net.server import read_scheduler
from tercet.net.server.gateway.gateway import PARSE_INLINE_BYTES, Gateway
from tercet.net.server.mux import ClientServer
from tercet.net.server.services.snapshots import VIEWS_MAX
from tercet.net.world import Connection, InlineCompute, World
from tercet.sim.faults.knobs import override_knobs

from tests.support.net.server.auth.harness import AuthHarness, with_auth_harness
from tests.support.net.server.service_harness import ServiceHarness
from tests.support.net.server.stub_server import Services
from tests.support.simulated_host import run_in_world
from tests.tools.fuzz.cost_inputs import grpc_session

CALLS, STEPS = 400, 20


async def serve_client_connection(world: World, transport: Connection, methods: Methods) -> None:
    """Serve a single connection with a dedicated ``ClientServer`` until it ends."""
    server = ClientServer(world, methods)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        await server.serve(transport)
        nursery.cancel_scope.cancel()


def status_of(error: rpc_errors.RpcError) -> tuple[int, str]:
    return error.code, error.message


def with_services(test: Callable[[ServiceHarness, trio.Nursery], Awaitable[None]]) -> None:
    async def run(world: World) -> None:
        harness = ServiceHarness(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.services.read_scheduler.run)
            await test(harness, nursery)
            nursery.cancel_scope.cancel()

    run_in_world(run)


def large_txn(key_of: Callable[[int], bytes]) -> rpc.TxnRequest:
    puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=key_of(number))) for number in range(2 * PAGE_KEYS)]
    groups = [rpc.TxnRequest(success=puts[first : first + 50]) for first in range(0, len(puts), 50)]
    return rpc.TxnRequest(success=[rpc.RequestOp(request_txn=group) for group in groups])


class OneRead:
    """A connection that delivers its input in one read, and then EOF once ``hang_up`` is set."""

    remote = "client:1"

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.hang_up = trio.Event()

    async def receive(self, max_bytes: int) -> bytes:
        return self._data

    async def receive_each(self, on_data: Callable[[bytes], bool]) -> None:
        await self.hang_up.wait()
        on_data(b"")

    def try_send(self, data: bytes) -> int:
        return len(data)

    def close(self) -> None:
        pass


@pytest.mark.parametrize(("path", "total"), [("/unary", CALLS), ("/stream", 2 * CALLS)])
def test_calls_of_one_read_start_and_end_over_many_iterations(path: str, total: int) -> None:
    counts = [0]  # of starts and cancellations, per iteration

    def unary(call: UnaryCall) -> None:
        counts[-1] += 1

    async def stream(call: StreamCall) -> None:
        counts[-1] += 1
        try:
            await trio.sleep_forever()
        finally:
            counts[-1] += 1

    async def run(world: World) -> None:
        client: Any = OneRead(grpc_session(path, [frame_message(b"")] * CALLS))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                serve_client_connection, world, client, Services({"/unary": unary}, {"/stream": stream})
            )
            for _ in range(CALLS):
                await trio.lowlevel.checkpoint()
                counts.append(0)
                if sum(counts) == CALLS:
                    client.hang_up.set()

    with override_knobs({"work_budget.steps_max": STEPS}):
        run_in_world(run)
    assert sum(counts) == total and max(counts) < CALLS / 3


@pytest.mark.parametrize("path", ["/unary", "/stream"])
def test_calls_of_one_read_do_not_wait_behind_tasks_that_share_the_world_budget(path: str) -> None:
    """The connection is not read meanwhile, so its lease renewals would wait too."""
    started: list[object] = []

    async def stream(call: StreamCall) -> None:
        started.append(call)

    async def send_events(world: World) -> None:
        while True:
            await world.budget.reserve(1.0)

    async def run(world: World) -> None:
        client: Any = OneRead(grpc_session(path, [frame_message(b"")] * 2 * STEPS))
        services = Services({"/unary": started.append}, {"/stream": stream})
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(send_events, world)
            await trio.lowlevel.checkpoint()
            nursery.start_soon(serve_client_connection, world, client, services)
            for _ in range(20):
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()

    with override_knobs({"work_budget.steps_max": STEPS}):
        run_in_world(run)
    assert len(started) == 2 * STEPS


def test_large_transaction_is_authenticated_before_it_is_validated() -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        invalid = large_txn(lambda number: b"a/same")
        assert harness.call("KV/Txn", invalid).status == status_of(rpc_errors.USER_EMPTY)
        token = harness.tokens["alice"]
        assert (await harness.complete("KV/Txn", invalid, token=token)).status == status_of(
            rpc_errors.DUPLICATE_KEY
        )
        assert (
            await harness.wait("KV/Txn", large_txn(lambda number: b"a/%d" % number), token=token)
        ).succeeded

    with_auth_harness(test)


def test_full_queue_rejects_requests_until_it_has_drained(monkeypatch: pytest.MonkeyPatch) -> None:
    request = large_txn(lambda number: b"%d" % number)
    monkeypatch.setattr(read_scheduler, "QUEUED_BYTES_MAX", request.ByteSize() + 1)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for _ in range(2):
            calls = [harness.call("KV/Txn", request)]
            calls += [harness.call("KV/Txn", request, calls[0].client) for _ in range(2)]
            calls.append(harness.call("KV/Txn", request))  # of another client
            small = harness.call("KV/Range", rpc.RangeRequest(key=b"0", range_end=b"\0"))
            await trio.testing.wait_all_tasks_blocked()
            assert [call.status for call in calls] == [
                (0, ""),
                (0, ""),
                status_of(rpc_errors.TOO_MANY_REQUESTS),
                (0, ""),
            ]
            assert small.status == (0, ""), "one client's large requests must not fail everyone's reads"

    with_services(test)


def test_lock_is_acquired_if_the_predecessor_leaves_during_a_search_in_steps() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        harness.request("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=0xFF, TTL=60))
        for number in range(20):
            harness.put(b"l/%02d" % number)
        stream = harness.open(nursery, "/v3lockpb.Lock/Lock")
        stream.request(lockpb.LockRequest(name=b"l", lease=0xFF))
        while harness.member.machine.store.latest(b"l/ff") is None:
            await trio.lowlevel.checkpoint()
        for _ in range(5):
            await trio.lowlevel.checkpoint()
        harness.request("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"l/00", range_end=b"l/20"))
        await trio.testing.wait_all_tasks_blocked()
        assert stream.status == (0, "")

    with override_knobs({"work_budget.steps_max": 1, "range.page_keys": 1}):
        with_services(test)


def test_lock_is_not_acquired_if_its_key_is_deleted_before_the_search() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        harness.request("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=0xFF, TTL=60))
        harness.put(b"l/holder")
        harness.member.held = []
        stream = harness.open(nursery, "/v3lockpb.Lock/Lock")
        stream.request(lockpb.LockRequest(name=b"l", lease=0xFF))
        await trio.testing.wait_all_tasks_blocked()
        await harness.member.apply_held()
        harness.request("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=0xFF))
        harness.request("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"l/holder"))
        await stream.finished.wait()
        assert stream.status is not None and stream.status[1] == rpc_errors.MUTEX_SESSION_EXPIRED.message

    with_services(test)


def test_snapshot_beyond_the_limit_is_rejected_until_another_has_ended() -> None:
    """Each holds one of the backend's readers, and a member stops if a commit finds none."""

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        harness.put(b"k")
        nursery.start_soon(harness.committer.run)
        for _ in range(2):
            async with trio.open_nursery() as readers:
                streams = [
                    harness.open(readers, "Maintenance/Snapshot", window=0) for _ in range(VIEWS_MAX + 1)
                ]
                for stream in streams:
                    stream.request(rpc.SnapshotRequest())
                await harness.world.clock.sleep(1)  # until the views are open
                assert [one.status for one in streams if one.status] == [
                    status_of(rpc_errors.TOO_MANY_REQUESTS)
                ]
                readers.cancel_scope.cancel()

    with_services(test)


def test_only_a_large_json_body_is_parsed_outside_the_event_loop() -> None:
    offloaded: list[object] = []

    class Recording(InlineCompute):
        async def run(self, function: Callable[[], Any]) -> Any:
            offloaded.append(function)
            return await super().run(function)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        gateway, world = (
            Gateway(harness.services, harness.config.behavior),
            replace(harness.world, compute=Recording()),
        )
        for padding, expected in ((0, 0), (PARSE_INLINE_BYTES, 1)):
            await gateway.call(world, "/v3/kv/put", b'{"key":"aw=="}' + b" " * padding, {})
            assert len(offloaded) == expected
        assert harness.member.machine.revision == 3

    with_services(test)


@pytest.mark.parametrize(
    ("method", "keys"), [("KV/Range", 1), ("KV/Txn", 1), ("KV/Txn", 5), ("KV/Txn", BATCH_READS_MAX)]
)
def test_queued_gets_and_the_scans_of_their_client_take_turns(method: str, keys: int) -> None:
    scan = rpc.RangeRequest(key=b"0", range_end=b"\0")
    get = rpc.RangeRequest(key=b"0")
    txn = rpc.TxnRequest(success=[rpc.RequestOp(request_range=get)] * keys)
    request = get if method == "KV/Range" else txn

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for number in range(10):
            harness.put(b"%d" % number)
        scans = [harness.call("KV/Range", scan)]
        client = scans[0].client
        scans += [harness.call("KV/Range", scan, client) for _ in range(4)]
        for turns in range(1, len(scans) + 1):
            gets = [harness.call(method, request, client) for _ in range(max(1, 20 // keys))]
            assert not gets[-1].responded  # the work budget is spent
            await gets[-1].finished.wait()
            assert sum(call.responded for call in scans) == turns

    with override_knobs({"work_budget.steps_max": 1, "range.page_keys": 1}):
        with_services(test)


@pytest.mark.parametrize("serializable", [False, True])
@pytest.mark.parametrize(("metadata", "expected_results"), [({}, 8), ({PARTIAL_RESULTS: "true"}, 3)])
def test_inline_and_queued_gets_omit_results_only_if_the_client_accepts_that(
    metadata: dict[str, str], expected_results: int, serializable: bool
) -> None:
    get = rpc.RangeRequest(key=b"large", serializable=serializable)
    txn = rpc.TxnRequest(success=[rpc.RequestOp(request_range=get)] * 8)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        harness.put(b"large", bytes(BATCH_RESPONSE_BYTES // 3))
        calls = [harness.call("KV/Txn", txn, None, **metadata) for _ in range(20)]
        assert not calls[-1].responded  # the work budget is spent
        for call in calls:
            await call.finished.wait()
            assert len(rpc.TxnResponse.FromString(call.response).responses) == expected_results

    with_services(test)
