"""Tests for the gRPC health service."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from tercet.core.wire.proto import health_pb2 as healthpb
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.world import World

from tests.support.net.server.service_harness import FakeCall, FakeStream, ServiceHarness
from tests.support.simulated_host import run_in_world

CHECK, WATCH = "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"


def with_harness(test: Callable[[ServiceHarness, trio.Nursery], Awaitable[None]], **options: object) -> None:
    async def run(world: World) -> None:
        harness = ServiceHarness(world, **options)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.services.run)
            await test(harness, nursery)
            nursery.cancel_scope.cancel()

    run_in_world(run)


async def check(harness: ServiceHarness, service: str) -> FakeCall:
    return await harness.complete(CHECK, healthpb.HealthCheckRequest(service=service))


def watch(harness: ServiceHarness, nursery: trio.Nursery, service: str) -> FakeStream:
    stream = harness.open(nursery, WATCH)
    stream.request(healthpb.HealthCheckRequest(service=service))
    return stream


def test_list_reports_the_server_as_a_whole() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        statuses = (await harness.wait("/grpc.health.v1.Health/List", healthpb.HealthListRequest())).statuses
        assert dict(statuses) == {"": healthpb.HealthCheckResponse(status="SERVING")}

    with_harness(test)


def test_server_is_serving_and_named_services_are_unknown() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        call = await check(harness, "")
        assert call.status == (0, "")
        assert healthpb.HealthCheckResponse.FromString(call.response).status == 1
        assert (await check(harness, "etcdserverpb.KV")).status == (5, "unknown service")

    with_harness(test)


def test_status_is_not_serving_during_defragmentation_if_configured() -> None:
    finish = trio.Event()

    async def defragment(*, spare_bytes: int) -> None:
        await finish.wait()

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        harness.committer.defragment = defragment
        known, unknown = watch(harness, nursery, ""), watch(harness, nursery, "x")
        assert (await known.response()).status == healthpb.HealthCheckResponse.SERVING
        assert (await unknown.response()).status == healthpb.HealthCheckResponse.SERVICE_UNKNOWN
        job = harness.open(nursery, "/etcdserverpb.Maintenance/Defragment")
        job.request(rpc.DefragmentRequest())
        assert (await known.response()).status == healthpb.HealthCheckResponse.NOT_SERVING
        assert healthpb.HealthCheckResponse.FromString((await check(harness, "")).response).status == 2
        finish.set()
        assert (await known.response()).status == healthpb.HealthCheckResponse.SERVING
        assert unknown.unread() == 0

    with_harness(test, stop_grpc_service_on_defrag=True)


def test_health_watch_reports_shutdown() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        known, unknown = watch(harness, nursery, ""), watch(harness, nursery, "x")
        assert (await known.response()).status == healthpb.HealthCheckResponse.SERVING
        assert (await unknown.response()).status == healthpb.HealthCheckResponse.SERVICE_UNKNOWN
        assert known.status is None
        harness.services.shutdown()
        assert (await known.response()).status == healthpb.HealthCheckResponse.NOT_SERVING
        for stream in (known, unknown):
            await stream.finished.wait()
            assert (stream.status, stream.unread()) == ((0, ""), 0)

    with_harness(test)
