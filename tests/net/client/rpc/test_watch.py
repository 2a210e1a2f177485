"""How a ``Watch`` resumes, also after responses that only a lagging, restored or older server sends."""

from __future__ import annotations

from math import inf
from typing import Any

import pytest
import trio
import trio.testing

import tercet
from tercet.core.errors import TercetError
from tercet.core.rpc_errors import (
    INVALID_AUTH_TOKEN,
    NO_LEADER,
    NOT_SUPPORTED_FOR_LEARNER,
    PERMISSION_DENIED,
    RpcError,
)
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.errors import (
    ClusterRestored,
    Compacted,
    ConnectionLost,
    Unreachable,
    WatchCancelled,
)
from tercet.net.client.rpc.values import Put
from tercet.net.client.rpc.watch import PROGRESS_SECONDS, Watch, orders_requested_progress

from tests.support.net.client.proxy import (
    Fault,
    Proxy,
    Request,
    disconnect,
    end_without_response,
    forward,
    hang,
    overwrite,
    proxied,
    respond,
    takes,
)
from tests.support.net.membership import LOGIN, enable_auth


def progress(revision: int, cluster_id: int = 0, **fields: Any) -> rpc.WatchResponse:
    return rpc.WatchResponse(header=rpc.ResponseHeader(revision=revision, cluster_id=cluster_id), **fields)


def created(revision: int, cluster_id: int = 0) -> rpc.WatchResponse:
    return progress(revision, cluster_id, created=True)


def events(
    *revisions: int, key: bytes = b"k", kind: Any = "PUT", fragment: bool = False
) -> rpc.WatchResponse:
    response = progress(99, fragment=fragment)
    for revision in revisions:
        event = response.events.add(type=kind)
        event.kv.key = key
        event.kv.mod_revision = revision
    return response


def cancelled(reason: str = "", compact_revision: int = 0) -> rpc.WatchResponse:
    return rpc.WatchResponse(canceled=True, cancel_reason=reason, compact_revision=compact_revision)


def stream(*responses: rpc.WatchResponse) -> Fault:
    """Send ``responses``, and end the stream."""

    async def handle(request: Request) -> None:
        for response in responses:
            request.respond(response)
        request.end()

    return handle


def reads_at(revision: int) -> Fault:
    return overwrite(rpc.RangeResponse(header=rpc.ResponseHeader(revision=revision)))


def create_requests(proxy: Proxy) -> list[rpc.WatchCreateRequest]:
    return [
        rpc.WatchRequest.FromString(request.messages[0]).create_request for request in proxy.requests["Watch"]
    ]


async def drain(watch: Watch) -> list[object]:
    """Return each batch's revisions, each progress notification's revision, and the type of a final error."""
    received: list[object] = []
    with trio.move_on_after(0.5):
        try:
            async for batch in watch:
                received.append([event.kv.mod_revision for event in batch.events] or batch.revision)
        except TercetError as error:
            received.append(type(error))
    return received


NO_QUORUM = cancelled("rpc error: code = Unavailable desc = etcdserver: request timed out")
EXPIRED_TOKEN = cancelled(INVALID_AUTH_TOKEN.message)

#: A watch is created at revision 4. Each case has the responses of its streams, what the caller receives, and
#: the start revision of each stream after the first.
HISTORIES: dict[str, tuple[list[list[rpc.WatchResponse]], list[object], list[int]]] = {
    "nothing delivered": ([[], [events(5)]], [[5]], [5]),
    "replay alone": ([[events(5, 6, 7)], [events(7), events(8)]], [[5, 6, 7], [8]], [7]),
    "replay with news": ([[events(5)], [events(5, 6)], [events(6, 7)]], [[5], [6], [7]], [5, 6]),
    "progress": ([[events(5), progress(8)], [events(5), events(9)]], [[5], 8, [9]], [5]),
    "lagging progress": ([[events(5)], [progress(4), events(5), progress(5)]], [[5], 5], [5]),
    "fragments": ([[events(5, fragment=True), events(5, key=b"l"), events(6)]], [[5, 5], [6]], []),
    "lost fragment": ([[events(5, fragment=True)], [events(5)]], [[5]], [5]),
    "duplicate after the replay": ([[events(5, 6)], [events(6), events(5, 7)]], [[5, 6], [7]], [6]),
    "dropped deletion": ([[events(5, kind="DELETE")], [events(6)]], [[5], [6]], [5]),
    "changed event": ([[events(5)], [events(5, key=b"l")]], [[5], ClusterRestored], [5]),
    "missing put": ([[events(5)], [progress(4), progress(5)]], [[5], ClusterRestored], [5]),
    "additional event": ([[events(5), progress(6)], [events(5), events(6)]], [[5], 6, ClusterRestored], [5]),
    "compacted replay": ([[events(5)], [cancelled(compact_revision=6)], [events(6)]], [[5], [6]], [5, 6]),
    "compacted news": ([[events(5)], [cancelled(compact_revision=7)]], [[5], Compacted], [5]),
    "compacted at the start": ([[cancelled(compact_revision=5)]], [Compacted], []),
    "cancelled": ([[cancelled()]], [WatchCancelled], []),
    "no credentials": ([[EXPIRED_TOKEN]], [WatchCancelled], []),
    "no quorum": ([[NO_QUORUM], [events(5)]], [[5]], [5]),
    "cluster ID": (
        [[progress(4, 2), progress(5), progress(6, 2), progress(7, 1)]],
        [4, 5, 6, ClusterRestored],
        [],
    ),
}


@proxied()
async def test_watch_delivers_each_event_once_or_ends(proxy: Proxy) -> None:
    for name, (streams, expected, start_revisions) in HISTORIES.items():
        async with proxy.client() as client:
            for number, responses in enumerate(streams, 1):
                send = respond if number == len(streams) else stream
                proxy.inject("Watch", send(created(4 if number == 1 else 99), *responses))
            watch = client.watch(b"k")
            assert await drain(watch) == expected, name
            if expected[-1] is ClusterRestored:
                assert await drain(watch) == [ClusterRestored]
            assert [request.start_revision for request in create_requests(proxy)] == [0, *start_revisions], (
                name
            )
            assert proxy.open_methods() == ([] if isinstance(expected[-1], type) else ["Watch"]), name


@proxied()
async def test_member_below_a_seen_revision_must_reach_it_in_a_linearizable_read(proxy: Proxy) -> None:
    cases: list[tuple[dict[str, Any], Fault]] = [  # in each, the watch has seen revision 7
        ({}, stream(created(7))),
        ({}, stream(created(4), progress(7))),
        ({"start_revision": 8}, stream(created(20))),
        ({"start_revision": 20}, stream(created(7))),
        ({"start_revision": 3, "seen_revision": 7}, stream(created(20))),
    ]
    for options, first in cases:
        async with proxy.client() as client:
            proxy.inject(
                "Watch", first, stream(created(6)), stream(created(7)), stream(created(6), events(30))
            )
            proxy.inject("Range", reads_at(7), reads_at(6))
            watch = client.watch(b"k", **options)
            assert await drain(watch) in ([ClusterRestored], [7, ClusterRestored]), options
            assert (proxy.hosts("Range"), watch.reconnects) == ("ba", 3), options
            read = rpc.RangeRequest.FromString(proxy.requests["Range"][0].messages[0])
            assert read == rpc.RangeRequest(key=b"k", count_only=True)


@proxied()
async def test_watch_leaves_a_lagging_member_that_does_not_serve_the_read(proxy: Proxy) -> None:
    for fault in (NO_LEADER, end_without_response, None):
        async with proxy.client() as client:
            await client.status()
            if fault is None:
                proxy.links[0].limit_streams(1)
            else:
                proxy.inject("Range", fault)
            proxy.always("Range", reads_at(7))
            proxy.inject("Watch", respond(created(6), events(8)), respond(created(6), events(9), events(10)))
            assert await drain(client.watch(b"", start_revision=8, seen_revision=7)) == [[9], [10]]
            assert (proxy.hosts("Watch"), proxy.open_methods()) == ("ab", ["Watch"])


@proxied()
async def test_read_does_not_keep_a_watch_on_a_silent_member(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.inject("Watch", respond(created(6)), respond(created(7), events(8)))
        proxy.inject("Range", hang)
        async with client.watch(b"k", seen_revision=7) as watch:
            proxy.links[0].silence(inf)
            await trio.sleep(0.01)
            client.rotate()
            with takes(1):
                await watch.receive()


@proxied()
async def test_opening_moves_on_after_each_transient_error(proxy: Proxy) -> None:
    async with proxy.client(request_timeout=0.5) as client:
        proxy.inject("Watch", NO_LEADER, NOT_SUPPORTED_FOR_LEARNER, disconnect, hang, respond(NO_QUORUM))
        with takes(1.27, at_most=2.05):
            watch = await client.watch(b"k").__aenter__()
        assert (proxy.hosts("Watch"), proxy.open_methods(), watch.reconnects) == ("abcabc", ["Watch"], 5)
        proxy.links[-1].close()
        await proxy.direct.put(b"k", b"")
        with takes(0):  # the pauses start anew
            await watch.receive()


@proxied()
async def test_failed_opening_leaves_no_stream(proxy: Proxy) -> None:
    cases: list[tuple[Fault, type[Exception], str | None]] = [
        (PERMISSION_DENIED, RpcError, None),
        (respond(cancelled("the reason")), WatchCancelled, "the reason"),
        (respond(events(5)), WatchCancelled, "."),
        (hang, trio.TooSlowError, None),
    ]
    async with proxy.client() as client:
        for fault, kind, pattern in cases:
            proxy.inject("Watch", fault)
            with pytest.raises(kind, match=pattern), trio.fail_after(0.1):
                await client.watch(b"k").__aenter__()
            assert not proxy.open_methods()


@proxied()
async def test_compaction_of_the_replay_may_be_the_first_response(proxy: Proxy) -> None:
    async with proxy.client() as client:
        compacted = respond(cancelled(compact_revision=6))
        proxy.inject("Watch", stream(created(4), events(5)), compacted, respond(created(6), events(6)))
        assert await drain(client.watch(b"k")) == [[5], [6]]


@proxied()
async def test_watch_renews_its_token_a_few_times(proxy: Proxy) -> None:
    await enable_auth(proxy.direct)
    async with proxy.client(login=LOGIN) as client:
        proxy.inject("Watch", respond(created(1), EXPIRED_TOKEN), forward, NO_LEADER)
        async with client.watch(b"k") as watch:
            assert await drain(watch) == []
            await client.put(b"k", b"")
            assert await drain(watch) == [[2]]
            assert (proxy.hosts("Watch"), proxy.hosts("Authenticate")) == ("abbc", "b")
        proxy.inject("Watch", respond(created(1), cancelled()))
        assert await drain(client.watch(b"k")) == [WatchCancelled]
        assert not proxy.open_methods()
        proxy.requests.clear()
        proxy.always("Watch", respond(EXPIRED_TOKEN))
        assert await drain(client.watch(b"k")) == [WatchCancelled]
        assert len(proxy.requests["Authenticate"]) == 5


@proxied()
async def test_watch_without_resume_reports_a_lost_stream_and_a_restore(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.inject("Watch", stream(created(1)))
        assert await drain(client.watch(b"k", resume=False)) == [ConnectionLost]
        assert await drain(client.watch(b"k", resume=False, seen_revision=2)) == [ClusterRestored]
        assert proxy.hosts("Watch") == "ab"


@proxied()
async def test_only_a_watch_that_tracks_progress_requests_it(proxy: Proxy) -> None:
    async with (
        proxy.client() as client,
        client.watch(b"k") as plain,
        client.watch(b"k", progress_notify=True, prev_kv=True) as notified,
        client.watch(b"k", track_progress=True) as tracking,
    ):
        assert create_requests(proxy) == [
            rpc.WatchCreateRequest(key=b"k", fragment=True),
            rpc.WatchCreateRequest(key=b"k", fragment=True, progress_notify=True, prev_kv=True),
            rpc.WatchCreateRequest(key=b"k", fragment=True, progress_notify=True),
        ]
        for _ in range(2):
            with takes(PROGRESS_SECONDS):
                assert not (await tracking.receive()).events
        assert await drain(plain) == await drain(notified) == []
        await plain.request_progress()
        assert await drain(plain) == [1]
    await plain.request_progress()  # without a stream


@proxied()
async def test_watch_requests_no_progress_without_a_safe_version(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.inject("Status", overwrite(rpc.StatusResponse(version="3.5.12")), hang)
        watches = [await client.watch(b"k", track_progress=True).__aenter__() for _ in range(2)]
        proxy.links[0].limit_streams(4)  # the third watch cannot query the version
        await trio.sleep(0.1)
        watches.append(await client.watch(b"k", track_progress=True).__aenter__())
        await trio.sleep(PROGRESS_SECONDS)
        for watch in watches:
            assert await drain(watch) == []
            watch.close_stream()
        assert not proxy.open_methods()


def test_first_versions_that_order_requested_progress() -> None:
    versions = ["", "3.4.30", "3.4.31", "3.5.0", "3.5.12", "3.5.13", "3.6.0-rc.1"]
    assert list(filter(orders_requested_progress, versions)) == ["3.4.31", "3.5.13", "3.6.0-rc.1"]


@proxied()
async def test_dropped_watch_ends_at_its_next_message(proxy: Proxy) -> None:
    async with proxy.client() as client:
        await client.watch(b"k").__aenter__()
        await client.put(b"k", b"")
        await trio.sleep(0.1)
        assert not proxy.open_methods()


@proxied()
async def test_watch_stream_keeps_buffered_events_and_can_be_entered_again(proxy: Proxy) -> None:
    async with tercet.Client(proxy.client()) as db:
        changes = db.watch(prefix="k")
        for _ in range(2):
            async with changes:
                assert "Watch" in proxy.open_methods()
                await proxy.direct.txn(success=[Put(b"k1", b""), Put(b"k2", b"")])
                assert (await anext(changes)).key == "k1"
                with trio.move_on_after(0):
                    await anext(changes)
                assert (await anext(changes)).key == "k2"
            assert not proxy.open_methods()
        proxy.always("Watch", hang)
        with takes(5), pytest.raises(Unreachable):
            await anext(changes)
