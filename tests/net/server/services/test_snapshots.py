"""Tests for the Maintenance service's Snapshot, Hash and Downgrade methods."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable

import pytest
import trio

from tercet.core.etcd.snapshot import Import
from tercet.core.machine import Command
from tercet.core.mvcc.record import Record
from tercet.core.rpc_errors import TIMEOUT
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.server.services.snapshots import SNAPSHOT_CHUNK_BYTES
from tercet.net.world import World

from tests.support.net.server.service_harness import ServiceHarness
from tests.support.simulated_host import run_in_world

Test = Callable[[ServiceHarness, trio.Nursery], Awaitable[None]]


def with_harness(test: Test) -> None:
    async def run(world: World) -> None:
        harness = ServiceHarness(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.committer.run)
            await test(harness, nursery)
            nursery.cancel_scope.cancel()

    run_in_world(run)


async def snapshot(
    harness: ServiceHarness, nursery: trio.Nursery, between: Callable[[], object] = list
) -> list[Record]:
    """Stream a snapshot and return its records. ``between`` is called before each chunk is read."""
    stream = harness.open(nursery, "Maintenance/Snapshot", window=0)
    stream.request(rpc.SnapshotRequest())
    data = blob = b""
    left: list[int] = []
    while not left or left[-1] or len(blob) != 32:
        between()
        response = await stream.response()
        blob = response.blob
        left.append(response.remaining_bytes)
        data += blob
        assert len(blob) == min(SNAPSHOT_CHUNK_BYTES, len(blob))
    await stream.finished.wait()
    assert stream.status == (0, "")
    assert left[0] == len(data) - 32 - min(SNAPSHOT_CHUNK_BYTES, len(data) - 32)
    assert left == sorted(left, reverse=True)
    assert data[-32:] == hashlib.sha256(data[:-32]).digest()
    source = Import(lambda offset, length: data[offset : offset + length], len(data))
    assert source.state().applied_index
    return list(source.records())


def test_snapshot_is_streamed_in_chunks_followed_by_its_hash() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for number in range(400):
            harness.put(b"key-%d" % (number % 90), b"v" * number)
        harness.request("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"key-1"))
        records = await snapshot(harness, nursery)
        assert [record.mod_revision for record in records] == list(range(2, 403))
        assert records[-1].version == 0

    with_harness(test)


def test_snapshot_excludes_concurrent_writes() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for number in range(300):
            harness.put(b"key-%d" % number, b"v" * 1000)
        first = harness.member.machine.revision

        def between() -> None:
            harness.put(b"key-0", b"later")
            harness.request("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"key-1"))

        records = await snapshot(harness, nursery, between)
        assert harness.member.machine.revision > first + 10
        assert len(records) <= 302  # writes before the first chunk may be included
        assert all(record.mod_revision <= first + 2 for record in records)

    with_harness(test)


def test_hash_depends_only_on_the_state() -> None:
    async def get_hash(harness: ServiceHarness, nursery: trio.Nursery) -> int:
        stream = harness.open(nursery, "Maintenance/Hash")
        stream.request(rpc.HashRequest())
        response = await stream.response()
        assert response.header.revision == harness.member.machine.revision
        number: int = response.hash
        return number

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        other = ServiceHarness(harness.world)
        nursery.start_soon(other.committer.run)
        for one in (harness, other):
            one.put(b"k", b"1")
        assert (
            await get_hash(harness, nursery)
            == await get_hash(other, nursery)
            == await get_hash(harness, nursery)
        )
        other.put(b"k", b"2")
        assert await get_hash(harness, nursery) != await get_hash(other, nursery)

    with_harness(test)


_INVALID = (3, "etcdserver: invalid downgrade target version")
_FORMAT = (3, "etcdserver: wrong downgrade target version format")


@pytest.mark.parametrize(
    ("action", "version", "response"),
    [
        ("VALIDATE", "3.3.0", (0, "")),
        ("VALIDATE", "3.3", (0, "")),
        ("VALIDATE", "3.4.0", _INVALID),
        ("VALIDATE", "2.3.0", _INVALID),
        ("VALIDATE", "", _FORMAT),
        ("ENABLE", "x.y", _FORMAT),
        ("ENABLE", "3.5.0", _INVALID),
        ("ENABLE", "3.3.0", (0, "")),
        ("CANCEL", "", (0, "")),
    ],
)
def test_downgrade_validation_matches_etcd(action: str, version: str, response: tuple[int, str]) -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        if action != "CANCEL" and response != _FORMAT:
            unknown = await harness.complete("Maintenance/Downgrade", rpc.DowngradeRequest(version="3.3.0"))
            assert unknown.status == (9, "etcdserver: cluster version not found during downgrade")
        set_cluster_version(harness)
        assert await downgrade(harness, action, version) == (response, "" if response[0] else "3.4")
        assert harness.member.machine.downgrade == ("3.3.0" if (action, response[0]) == ("ENABLE", 0) else "")

    with_harness(test)


def set_cluster_version(harness: ServiceHarness) -> None:
    version = internal.ClusterVersion(version="3.4.0").SerializeToString()
    harness.member.requests.propose(Command.CLUSTER_VERSION, version, lambda _: None)


async def downgrade(
    harness: ServiceHarness, action: str, version: str = ""
) -> tuple[tuple[int, str] | None, str]:
    """Return the call's status and the version in its response."""
    kind = rpc.DowngradeRequest.DowngradeAction.Value(action)
    call = await harness.complete("Maintenance/Downgrade", rpc.DowngradeRequest(action=kind, version=version))
    return call.status, rpc.DowngradeResponse.FromString(call.response or b"").version


def test_only_one_downgrade_runs_at_a_time_and_it_can_be_cancelled() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        set_cluster_version(harness)
        assert await downgrade(harness, "ENABLE", "3.3.0") == ((0, ""), "3.4")
        in_progress = (9, "etcdserver: cluster has a downgrade job in progress")
        assert await downgrade(harness, "ENABLE", "3.3.0") == (in_progress, "")
        assert await downgrade(harness, "VALIDATE", "3.3.0") == (in_progress, "")
        assert await downgrade(harness, "CANCEL") == ((0, ""), "3.4")
        assert await downgrade(harness, "ENABLE", "3.3") == ((0, ""), "3.4")

    with_harness(test)


def test_downgrade_requires_read_index() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        set_cluster_version(harness)
        harness.member.read_error = TIMEOUT
        assert await downgrade(harness, "ENABLE", "3.3.0") == ((14, "etcdserver: request timed out"), "")
        assert harness.member.machine.downgrade == ""

    with_harness(test)
