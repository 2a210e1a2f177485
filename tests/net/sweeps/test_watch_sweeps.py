"""A watch delivers each event once, in order and in whole revisions, at whichever step it is disturbed."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

import pytest
import trio

from tercet import Client
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.client import rpc_client_of
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.errors import Compacted
from tercet.net.client.rpc.values import Compare, Delete, Event, Put, event_of
from tercet.net.client.rpc.watch import PATH
from tercet.net.common.tasks import in_background

from tests.support.net.disturbances import (
    Disturbance,
    SweepEnv,
    cancel,
    crash_leader,
    lose_request,
    lose_response,
    partition_leader,
    sweep_cluster,
)
from tests.support.plugins.tiers import nightly

#: Small limits, so that a few small writes need fragments and make a watcher lag.
OPTIONS: dict[str, Any] = {
    "max_request_bytes": 1000,
    "limits": {"watcher_events": 3, "stream_queue_bytes": 1000},
    "watch_progress_notify_interval": 0.25,
}
#: By revision: the new values; None deletes a key. Watches cover the keys from "a" up to, but without, "x".
WRITES: dict[int, dict[bytes, bytes | None]] = {
    2: {b"a": b"2" * 600},
    3: {b"b": b"3" * 600, b"c": b"3"},
    4: {b"x": b"4"},
    5: {b"c": b"5" * 600},
    6: {b"d": b"6" * 600},
    7: {b"a": b"7" * 600, b"b": None},  # two fragments
    8: {b"b": b"8" * 600},
    9: {b"a": None, b"b": None, b"c": None, b"d": None},  # exceeds the queue and a chunk
    10: {b"a": b"10", b"x": None},
    11: {b"a": None, b"c": b"11"},
}
LAST = max(WRITES)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("watch", "watcher"):
        monkeypatch.setattr(f"tercet.net.server.services.{module}.CHUNK_BYTES", 2200)


class Change(NamedTuple):
    revision: int
    key: bytes
    value: bytes | None


def changes(first: int, last: int) -> list[Change]:
    return [
        Change(revision, key, value)
        for revision in range(first, last + 1)
        for key, value in WRITES[revision].items()
        if key != b"x"
    ]


def changes_of(events: Iterable[Event]) -> list[Change]:
    return [
        Change(event.kv.mod_revision, event.kv.key, event.kv.value if event.kind == "put" else None)
        for event in events
    ]


class Writer:
    """Makes each of ``WRITES`` exactly once, also across a crash."""

    def __init__(self, env: SweepEnv) -> None:
        self.env = env
        self.revision = 1
        self.compacted = 0

    async def write_through(self, last: int, pause: float = 0) -> None:
        while self.revision < last:
            revision = self.revision + 1
            writes = [
                Delete(key) if value is None else Put(key, value) for key, value in WRITES[revision].items()
            ]
            is_next = Compare.mod_revision(b"z", "<", revision)
            await self.env.rpc.txn([is_next], [*writes, Put(b"z")], idempotent=True, timeout=20)
            self.revision = max(self.revision, revision)
            await self.env.sim.sleep(pause)

    async def compact(self) -> None:
        self.compacted = self.revision
        await self.env.rpc.compact(self.compacted, physical=True)

    def check_previous_values(self, events: Iterable[Event]) -> None:
        for event in events:
            if event.kv.mod_revision > self.compacted:
                values = {change.key: change.value for change in changes(2, event.kv.mod_revision - 1)}
                assert (event.prev and event.prev.value) == values.get(event.kv.key)


def slow_down_responses(env: SweepEnv) -> None:
    """Let the fragments of a response arrive one by one."""
    for link in env.sim.network.links(env.cluster.names, ["client"]):
        link.bytes_per_second = 50_000


async def follow(disturb: Disturbance, start: int, compacts: bool, env: SweepEnv) -> None:
    """Watch from the revision ``start``, or from now on if that is 0, during the writes."""
    writer = Writer(env)
    opened = trio.Event()
    first = start or 4

    async def watch(db: Client) -> None:
        delivered: list[Change] = []
        complete = first - 1
        async with rpc_client_of(db).watch(
            b"a", range_end=b"x", start_revision=start, prev_kv=True, track_progress=True
        ) as stream:
            opened.set()
            while complete < LAST:
                with trio.CancelScope() as env.scope:
                    try:
                        batch = await stream.receive()
                    except Compacted:
                        assert writer.compacted > complete + 1
                        return
                    delivered += changes_of(batch.events)
                    complete = delivered[-1].revision if batch.events else batch.revision
                    assert delivered == changes(first, complete)
                    writer.check_previous_values(batch.events)
                    if batch.events:
                        await stream.request_progress()

    async def disturb_and_compact(env: SweepEnv) -> None:
        async with env.client_paused():
            await disturb(env)
            await writer.compact()

    await writer.write_through(9 if start else 3)
    slow_down_responses(env)
    async with env.disturbing(disturb_and_compact if compacts else disturb, at=["client receive"]):
        env.start("client", watch)
        await opened.wait()
        await writer.write_through(LAST, pause=0.03)
        await env.wait_exited("client")


@pytest.mark.costly
@pytest.mark.parametrize(
    ("disturb", "start"),
    [
        (lose_request, 3),
        (cancel, 3),
        (crash_leader, 0),
        nightly(lose_request, 0),
        nightly(cancel, 0),
        nightly(crash_leader, 3),
        *(nightly(lose_response, start) for start in (0, 3)),
    ],
)
def test_client_resumes_without_a_gap_or_a_repetition(disturb: Disturbance, start: int) -> None:
    sweep_cluster(partial(follow, disturb, start, False), steps_min=8, **OPTIONS)


@pytest.mark.costly
@pytest.mark.parametrize("start", [0, nightly(3)])
def test_compaction_ends_a_resumed_watch_only_if_it_has_missed_a_revision(start: int) -> None:
    sweep_cluster(partial(follow, lose_request, start, True), steps_min=8, **OPTIONS)


@pytest.mark.nightly
@pytest.mark.parametrize("disturb", [lose_request, crash_leader, partition_leader])
def test_client_resumes_on_a_member_that_lags(disturb: Disturbance) -> None:
    async def script(env: SweepEnv) -> None:
        env.sim.network.links([env.leader], env.followers)[0].extra_latency = 300_000_000
        await follow(disturb, 3, False, env)

    sweep_cluster(script, steps_min=8, members=3, **OPTIONS)


@pytest.mark.costly
@pytest.mark.parametrize("since", [None, 2])
def test_cancelled_iteration_of_the_public_watch_loses_no_event(since: int | None) -> None:
    async def script(env: SweepEnv) -> None:
        writer = Writer(env)
        opened = trio.Event()

        async def watch(db: Client) -> None:
            expected = [change for change in changes((since or 3) + 1, LAST) if change.key == b"b"]
            async with db.watch(b"b", since=since) as stream:
                opened.set()
                while expected:
                    with trio.CancelScope() as env.scope:
                        event = await anext(stream)
                        assert (event.revision, event.key, event.value) == expected.pop(0)

        await writer.write_through(3)
        env.start("client", watch)
        await opened.wait()
        await lose_request(env)  # the steps include those of a reconnect
        async with env.disturbing(cancel):
            await writer.write_through(LAST, pause=0.03)
            await env.wait_exited("client")

    sweep_cluster(script, steps_min=4, **OPTIONS)


class Stream:
    """Checks the responses of a raw stream. Tercet's client would hide a repeated event."""

    def __init__(self, call: Call, writer: Writer) -> None:
        self.call = call
        self.writer = writer
        self.requests: dict[int, rpc.WatchCreateRequest] = {}  # by watch ID
        self.pending: dict[int, list[Change]] = {}  # by active watch: what it has yet to deliver
        self.cancelled: set[int] = set()
        self.progress = 0  # the revision of the last requested notification

    def send(self, **request: Any) -> None:
        self.call.send(rpc.WatchRequest(**request).SerializeToString())

    def create(self, **fields: Any) -> None:
        watch_id = len(self.requests) + 1
        self.requests[watch_id] = rpc.WatchCreateRequest(watch_id=watch_id, key=b"a", **fields)
        self.send(create_request=self.requests[watch_id])

    def cancel(self, watch_id: int) -> None:
        self.cancelled.add(watch_id)
        self.send(cancel_request={"watch_id": watch_id})

    async def receive(self) -> rpc.WatchResponse:
        """Return the next response, with the events of all its fragments."""
        message = await self.call.receive()
        assert message is not None
        response = rpc.WatchResponse.FromString(message)
        if response.fragment:
            assert self.requests[response.watch_id].fragment
            rest = await self.receive()
            assert rest.watch_id == response.watch_id
            if rest.canceled:
                return rest
            response.events.extend(rest.events)
        return response

    async def check_responses(self) -> None:
        while True:
            response = await self.receive()
            watch_id = response.watch_id
            revision = response.header.revision
            if response.created:
                self.pending[watch_id] = selected_by(self.requests[watch_id], revision)
            elif response.canceled:
                self.pending.pop(watch_id)
                start = self.requests[watch_id].start_revision
                assert (
                    watch_id in self.cancelled or start < response.compact_revision == self.writer.compacted
                )
            elif response.events:
                events = list(map(event_of, response.events))
                assert changes_of(events) == self.take_through(watch_id, events[-1].kv.mod_revision)
                if self.requests[watch_id].prev_kv:
                    self.writer.check_previous_values(events)
                else:
                    assert not any(event.prev for event in events)
            elif watch_id in self.requests:
                assert not self.take_through(watch_id, revision)
            else:
                self.progress = revision
                assert not any(self.take_through(active, revision) for active in self.pending)

    def take_through(self, watch_id: int, revision: int) -> list[Change]:
        taken = [change for change in self.pending[watch_id] if change.revision <= revision]
        del self.pending[watch_id][: len(taken)]
        return taken


def selected_by(request: rpc.WatchCreateRequest, created_at: int) -> list[Change]:
    return [
        change
        for change in changes(request.start_revision or created_at + 1, LAST)
        if request.range_end or change.key == request.key
        if (request.NODELETE if change.value is None else request.NOPUT) not in request.filters
    ]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("action", "is_slow", "hub_limit"),
    [
        *((action, True, None) for action in ("create", "cancel", "compact")),
        *(nightly(action, False, None) for action in ("create", "cancel", "compact")),
        ("write", True, "_QUEUED_BYTES"),
        ("write", False, "_MANY_EVENTS"),
        ("write", False, "_MAX_DELIVERIES"),
    ],
)
def test_server_keeps_the_watches_of_a_stream_complete_during_a_competing_call(
    action: str, is_slow: bool, hub_limit: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def script(env: SweepEnv) -> None:
        writer = Writer(env)

        def create_watches() -> None:
            stream.create(range_end=b"x", start_revision=2, prev_kv=True, fragment=True)
            stream.create(range_end=b"x", prev_kv=True, fragment=True, progress_notify=True)
            stream.create(range_end=b"x", start_revision=writer.revision, progress_notify=True)
            stream.create(range_end=b"x", start_revision=min(writer.revision + 2, LAST), filters=["NOPUT"])
            stream.create(filters=["NODELETE"])
            stream.create(start_revision=3, prev_kv=True)

        async def compete(env: SweepEnv) -> None:
            if action == "cancel":
                stream.cancel(1)
                stream.cancel(5)
            elif action == "write":
                await writer.write_through(LAST)
            else:
                if action == "compact":
                    await writer.compact()
                create_watches()
            stream.send(progress_request={})

        await writer.write_through(5)
        env.sim.network.links(["client"], ["n1"])[0].extra_latency = 5_000_000 if is_slow else 0
        async with env.cluster.client("client") as client:
            stream = Stream((await client.connection()).start(PATH, ()), writer)
            async with in_background(stream.check_responses):
                async with env.disturbing(compete, at=["n1 send"]):
                    create_watches()
                    await writer.write_through(LAST)
                    await env.sim.sleep(0.1)
                await env.sim.sleep(0.6)
                assert not any(stream.pending.values())
                assert not stream.cancelled & stream.pending.keys()
                stream.send(progress_request={})
                await env.until(lambda: stream.progress == LAST)

    if hub_limit:  # beyond it, watchers read the store instead of their queues
        monkeypatch.setattr(f"tercet.net.server.services.watch_hub.{hub_limit}", 2)
    if is_slow:  # flow control blocks the sender, also between two fragments
        monkeypatch.setattr("tercet.net.client.rpc.framing.STREAM_WINDOW", 2000)
    sweep_cluster(script, steps_min=6, **OPTIONS)
