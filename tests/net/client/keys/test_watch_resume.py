"""Watches and views across compaction, lagging members, cancellation and a restore from a backup."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import Any, TypeVar

import pytest
import trio

import tercet
from tercet.core import rpc_errors
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.watch import PROGRESS_SECONDS, orders_requested_progress
from tercet.net.server.services import watch as watch_service

from tests.support.net.client.interruptions import SAME_TOKEN, disconnect, restore_snapshot, save_snapshot
from tests.support.net.client.watch_bugs import IGNORES_RESTORE, NO_PROGRESS
from tests.support.net.client.world import ClusterEnv, with_cluster

Item = TypeVar("Item")
OLD_ETCD = {"reported_version": "3.4.23"}


@pytest.fixture
def without_incarnations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the members reject the request for their incarnation, as etcd does."""
    monkeypatch.setattr(
        "tercet.net.client.rpc.cluster_connector.INCARNATION_PATH", "/tercetpb.ClusterHealth/Unknown"
    )


async def next_within(setting: ClusterEnv, items: AsyncIterator[Item], seconds: float = 15) -> Item | None:
    with setting.sim.world_for("app").clock.timeout(seconds):
        return await anext(items)
    return None


async def write_elsewhere(db: tercet.Client, count: int) -> int:
    return [await db.put("elsewhere", "", idempotent=True) for _ in range(count)][-1]


# Compaction.


async def idle_watch_survives_compaction(setting: ClusterEnv) -> None:
    async with setting.connect() as db, db.watch("a") as changes:
        await db.put("a", "1")
        assert (await anext(changes)).value == "1"
        revision = await write_elsewhere(db, 5)
        for _ in range(int(PROGRESS_SECONDS) + 2):  # each wait is shorter than the interval
            assert await next_within(setting, changes, 1) is None
        await db._client.compact(revision)
        disconnect(setting)
        await db.put("a", "2", idempotent=True)
        assert (await anext(changes)).value == "2"


@pytest.mark.costly
@pytest.mark.parametrize(
    "options", [{}, {**OLD_ETCD, "watch_progress_notify_interval": 1.0}], ids=["requested", "periodic"]
)
def test_idle_watch_survives_compaction_and_reconnect(options: dict[str, Any]) -> None:
    with_cluster(idle_watch_survives_compaction, options=options)


def test_planted_watch_without_progress_is_detected() -> None:
    with NO_PROGRESS.apply(), pytest.raises(tercet.Compacted):
        with_cluster(idle_watch_survives_compaction)


def test_watch_requests_no_progress_from_a_server_that_may_send_it_early() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db, db.watch("a") as changes:
            before = changes._watch.next_revision
            await write_elsewhere(db, 3)
            assert await next_within(setting, changes, 2 * PROGRESS_SECONDS) is None
            assert changes._watch.next_revision == before

    with_cluster(test, options=OLD_ETCD)


def test_requested_progress_is_trusted_only_from_fixed_versions() -> None:
    assert all(map(orders_requested_progress, ("3.4.31", "3.5.13", "3.6.0-rc.1", "3.7.5", "4.0.0")))
    assert not any(map(orders_requested_progress, ("3.3.99", "3.4.30", "3.5.0", "3.5.12", "3.6", "")))


def test_watch_raises_compacted_when_an_undelivered_event_is_gone() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db, db.watch("a") as changes:
            disconnect(setting)
            await db.put("a", "1", idempotent=True)
            await db._client.compact(await write_elsewhere(db, 2))
            with pytest.raises(tercet.Compacted, match="have been compacted"):
                await next_within(setting, changes)

    with_cluster(test)


# Restore.


def restored_watch(token: str, later_writes: int, evidence: str, *, delivered: bool, missed: bool) -> None:
    """Restore under a watch, which must raise.

    Args:
        token: The restored cluster's token.
        later_writes: Writes to the restored cluster before the watch reconnects; 10 overtake the old one.
        evidence: Expected in the error message.
        delivered: The watch has delivered an event that the restore undoes.
        missed: The restored cluster changes the watched key below the watch's resume revision.
    """

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect(timeout=20) as db, db.watch("a") as changes:
            await db.put("a", "saved")
            assert (await anext(changes)).value == "saved"
            snapshot = await save_snapshot(db)
            await write_elsewhere(db, 5)
            if delivered:
                await db.put("a", "undone")
                assert (await anext(changes)).value == "undone"
            assert await next_within(setting, changes, PROGRESS_SECONDS + 1) is None
            await restore_snapshot(setting, snapshot, token)
            if missed:
                await db.delete("a", idempotent=True)
            await write_elsewhere(db, later_writes)
            for _ in range(2):  # the error is permanent
                with pytest.raises(tercet.ClusterRestored, match=evidence):
                    event = await next_within(setting, changes)
                    raise AssertionError(f"no error, but {event}")
                await write_elsewhere(db, 10)

    with_cluster(test)


@pytest.mark.costly
@pytest.mark.parametrize("planted", [False, True], ids=["shipped", "planted"])
@pytest.mark.parametrize(
    ("token", "later_writes", "evidence", "delivered", "missed"),
    [
        pytest.param(SAME_TOKEN, 1, "revision went back from 7 to 3", False, False, id="lower-revision"),
        pytest.param(SAME_TOKEN, 10, "events before revision 9", True, False, id="overtaken-undone"),
        pytest.param(SAME_TOKEN, 10, "events before revision 8", False, True, id="overtaken-missed"),
    ],
)
@pytest.mark.usefixtures("without_incarnations")
def test_watch_raises_after_a_restore(
    token: str, later_writes: int, evidence: str, delivered: bool, missed: bool, planted: bool
) -> None:
    run = partial(restored_watch, token, later_writes, evidence, delivered=delivered, missed=missed)
    if planted:
        with IGNORES_RESTORE.apply(), pytest.raises(AssertionError, match="no error"):
            run()
    else:
        run()


def test_watch_since_a_revision_that_the_cluster_has_not_reached_raises() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            revision = await db.put("a", "1")
            with pytest.raises(tercet.ClusterRestored):
                await next_within(setting, db.watch("a", since=revision + 1))

    with_cluster(test)


def restored_views(later_writes: int, *, waiting: bool) -> None:
    """Restore under a view; ``waiting``: a task waits for the next state meanwhile."""

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect(timeout=20) as db, trio.open_nursery() as nursery:
            await db.put("s/a", "saved")
            snapshot = await save_snapshot(db)
            await write_elsewhere(db, 5)
            await db.put("s/a", "undone")
            views = db.views(prefix="s/")
            seen: list[dict[str, str] | None] = [await anext(views)]

            async def follow() -> None:
                seen.append(await next_within(setting, views))

            if waiting:
                nursery.start_soon(follow)
                await setting.sim.sleep(1)
            await restore_snapshot(setting, snapshot)
            await write_elsewhere(db, later_writes)
            if not waiting:
                await follow()
        assert seen == [{"s/a": "undone"}, {"s/a": "saved"}]

    with_cluster(test)


@pytest.mark.costly
@pytest.mark.parametrize("waiting", [False, True], ids=["between-calls", "waiting"])
@pytest.mark.parametrize("later_writes", [1, 10], ids=["lower-revision", "overtaken"])
def test_views_follow_a_restored_cluster(later_writes: int, waiting: bool) -> None:
    restored_views(later_writes, waiting=waiting)


@pytest.mark.usefixtures("without_incarnations")
def test_planted_views_that_ignore_a_restore_are_detected() -> None:
    with IGNORES_RESTORE.apply(), pytest.raises(AssertionError):
        restored_views(1, waiting=True)


@pytest.mark.costly
def test_watch_does_not_mistake_a_lagging_member_for_a_restore() -> None:
    async def test(setting: ClusterEnv) -> None:
        sim, cluster = setting.sim, setting.cluster
        async with setting.connect() as db:
            await db.put("a", "0")
        await sim.sleep(1)
        leader = cluster.leader()
        assert leader is not None
        lagging = next(name for name in cluster.names if name != leader)
        endpoints = cluster.client_url(leader), cluster.client_url(lagging)
        async with tercet.connect(*endpoints) as db, db.watch("a") as changes:
            [link] = sim.network.links([leader], [lagging])
            link.extra_latency = 600_000_000  # ns
            revision = await db.put("a", "1")
            assert (await anext(changes)).value == "1"
            disconnect(setting, leader)
            assert await next_within(setting, changes, 0.3) is None
            assert cluster.replicas[lagging].machine.revision < revision
            assert changes._watch._revision_call is not None
            link.extra_latency = 0
            await db.put("a", "2")
            assert (await anext(changes)).value == "2"

    with_cluster(test, members=3)


# Cancellation.


def test_short_timeouts_and_reconnects_lose_no_event_and_no_view() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db, db.watch(prefix="s/") as changes:
            views, values, view = db.views(prefix="s/"), list[str | None](), None
            for number in range(20):
                await db.put("s/a", str(number), idempotent=True)
                if number % 3 == 0:
                    disconnect(setting)
                    await db.get("s/a")
                if event := await next_within(setting, changes, number * 0.0004):
                    values.append(event.value)
                view = await next_within(setting, views, number * 0.0004) or view
            while event := await next_within(setting, changes, 1):
                values.append(event.value)
            assert values == [str(number) for number in range(20)]
            assert (await next_within(setting, views, 1) or view) == {"s/a": "19"}

    with_cluster(test)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_watch_continues_if_a_member_times_out_while_it_checks_the_token(
    is_cancelled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member rejects the watch in a response, not with a status. A cancelled read receives it later."""
    create = watch_service._Stream._create
    reasons = [watch_service._as_reason(rpc_errors.TIMEOUT)]

    def time_out_once(stream: Any, request: rpc.WatchCreateRequest, reason: str) -> None:
        create(stream, request, reasons.pop() if reasons else reason)

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db, db.watch("key") as changes:
            monkeypatch.setattr(watch_service._Stream, "_create", time_out_once)
            disconnect(setting)
            await db.put("key", "new", idempotent=True)
            while is_cancelled and reasons:
                assert await next_within(setting, changes, 0.1001) is None
            event = await next_within(setting, changes)
            assert event is not None and event.value == "new" and not reasons

    with_cluster(test)
