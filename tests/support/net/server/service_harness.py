"""A fake member and in-memory calls for testing services without a network."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property, partial
from itertools import count
from typing import Any

import pytest
import trio
from google.protobuf.message import Message

from tercet.core import rpc_errors
from tercet.core.backend_schema import META_BUCKET, META_KEY, Meta, encode_meta, load_machine
from tercet.core.incarnation import Incarnation
from tercet.core.machine import Alarm, ApplyResult, Command, Machine, encode_command
from tercet.core.members import MemberCommand, MemberView, conf_change
from tercet.core.mvcc.chunks import missing_value
from tercet.core.mvcc.incremental import finish
from tercet.core.mvcc.store import Store
from tercet.core.raft.types import Entry, EntryKind, Role, SnapshotMeta, SoftState, encode_conf_change
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.net.common.call import Client, UnaryTask
from tercet.net.config.member_config import MemberConfig
from tercet.net.server.loopback_call import CallbackCall, call_unary
from tercet.net.server.parts import MemberParts
from tercet.net.server.services import Services
from tercet.net.storage.record_chunks import ChunkCommit
from tercet.net.world import Backend, BackendView, World

from tests.support.net.idle_replica import (
    idle_replica,
)

__all__ = ["FakeCall", "FakeCommitter", "FakeMember", "FakeStream", "FakeValueBackend", "ServiceHarness"]


class FakeMember:
    """A leader that applies proposals immediately. Use ``change_leader`` to start another term."""

    def __init__(self) -> None:
        self.member_id, self.cluster_id = 101, 202
        self.incarnation = Incarnation()
        self.machine = Machine()
        self.machine.members.load([MemberView(101, "", ("http://localhost:2380",))], [])
        self.is_learner = False
        self.is_displaced = False
        self.requests = FakeRequests(self)
        self.database_size = lambda: (8192, 4096)
        self.on_installed: list[Callable[[int], None]] = []
        self.on_stopped: list[Callable[[], None]] = []
        self.on_applied: list[Callable[[], None]] = []
        self.connected: dict[int, float] = {}
        self.matches: dict[int, int] = {}
        self.moved_to: list[int] = []
        self.term = self.machine.applied_term = 3
        self.leader_id = 101
        self.on_soft_state: list[Callable[[SoftState], None]] = []
        self.calls: dict[str, Callable[[bytes], Awaitable[bytes]]] = {}
        self.subscribers: list[Callable[[Sequence[Any], int], None]] = []
        replica = idle_replica()
        self.fitness = replica.fitness
        self.integrity = replica.integrity
        self.read_error: RpcError | None = None
        self.remote_leader: Callable[[str, bytes], Awaitable[bytes]] | None = None  # a remote leader
        self.proposed: list[int] = []
        #: Proposals held until ``apply_held``; None applies them immediately.
        self.held: list[Callable[[], None]] | None = None

    def members(self) -> tuple[MemberView, ...]:
        return self.machine.members.all()

    @property
    def durable_term(self) -> int:
        return self.term

    @property
    def durable_leader_id(self) -> int:
        return self.leader_id

    @property
    def applied_index(self) -> int:
        return self.machine.applied_index

    @property
    def commit_index(self) -> int:
        return self.machine.applied_index

    @property
    def alarms(self) -> tuple[Alarm, ...]:
        return self.machine.alarms

    @property
    def is_leader(self) -> bool:
        return self.leader_id == self.member_id

    async def apply_held(self) -> None:
        """Apply the held proposals."""
        held, self.held = self.held, None
        for replicate in held or ():
            replicate()

    def transfer_leadership(self, target: int) -> None:
        self.moved_to.append(target)
        self.change_leader(target)

    def match_index(self, member_id: int) -> int | None:
        return self.matches.get(member_id)

    def peer_ids(self) -> list[int]:
        return [member.id for member in self.members() if member.id != self.member_id]

    def connected_since(self, member_id: int) -> float | None:
        return self.connected.get(member_id)

    def subscribe(self, subscriber: Callable[[Sequence[Any], int], None]) -> Callable[[], None]:
        self.subscribers.append(subscriber)
        return lambda: self.subscribers.remove(subscriber)

    def register(self, method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        self.calls[method] = handler

    async def call_leader(self, method: str, payload: bytes) -> bytes:
        if self.remote_leader is not None:
            return await self.remote_leader(method, payload)
        if not self.leader_id:
            raise rpc_errors.NO_LEADER.fresh()
        return await self.calls[method](payload)

    def change_leader(self, leader_id: int, *, applied: bool = True) -> None:
        """Start a new term with this leader (0: none). ``applied``: its first entry has been applied."""
        self.leader_id = leader_id
        self.term += 1
        role = Role.LEADER if self.is_leader else Role.FOLLOWER
        if self.is_leader and applied:  # a new leader's first entry
            self.machine.apply(Entry(self.term, self.machine.applied_index + 1, b""))
        for listener in self.on_soft_state:
            listener(SoftState(role, leader_id, self.term))


class FakeRequests:
    """The proposals and reads of a ``FakeMember``."""

    def __init__(self, member: FakeMember) -> None:
        self._member = member
        self.pending_bytes = 0

    def propose(
        self,
        kind: int,
        payload: bytes,
        done: Callable[[ApplyResult | RpcError], None],
        deadline: float | None = None,
        client: object = None,
        origin: object = None,
    ) -> None:
        member = self._member
        member.proposed.append(kind)
        if not member.leader_id:
            done(rpc_errors.TIMEOUT)
        elif member.held is None:
            self._replicate(kind, payload, done)
        else:
            member.held.append(partial(self._replicate, kind, payload, done))

    def _replicate(self, kind: int, payload: bytes, done: Callable[[ApplyResult | RpcError], None]) -> None:
        member = self._member
        data = encode_command(kind, member.member_id, 1, payload)  # type: ignore[arg-type]
        outcome = member.machine.apply(Entry(member.term, member.machine.applied_index + 1, data))
        done(outcome)
        if outcome.events:
            for subscriber in member.subscribers:
                subscriber(outcome.events, outcome.revision)
        for listener in member.on_applied:
            listener()

    def propose_change(
        self,
        command: MemberCommand,
        payload: bytes,
        done: Callable[[ApplyResult | RpcError], None],
        deadline: float | None = None,
        origin: object = None,
    ) -> None:
        member = self._member
        member.proposed.append(command)
        if not member.leader_id:
            done(rpc_errors.TIMEOUT)
            return
        change = conf_change(command, payload, encode_command(Command(command), member.member_id, 1, b""))
        entry = Entry(
            member.term, member.machine.applied_index + 1, encode_conf_change(change), EntryKind.CONF_CHANGE
        )
        done(member.machine.apply(entry))

    def read_index(self, done: Callable[[RpcError | None], None], deadline: float | None = None) -> None:
        done(self._member.read_error)

    def confirm_leadership(self, done: Callable[[RpcError | None], None]) -> None:
        self.read_index(done)


class FakeCommitter:
    """Writes a ``FakeMember``'s state to a backend in the production format, but only while ``run`` runs.

    There is no log to truncate. Compaction and defragmentation finish immediately.
    """

    def __init__(self, world: World, member: FakeMember) -> None:
        self._world, self._member = world, member
        self.meta = Meta(0, 0, 1, -1, SnapshotMeta(0, 0, ()))
        self.on_commit: list[Callable[[], None]] = []

    def unsaved_bytes(self) -> int:
        return 0

    @cached_property
    def backend(self) -> Backend:
        disk = self._world.disk
        paths = (f"/backend-{number}" for number in count())  # a test may have several members
        return disk.open_backend(next(path for path in paths if not disk.exists(path)))

    async def run(self) -> None:
        """Commit whenever the member has applied entries, until cancelled."""
        chunks = load_machine(self.backend).chunks
        while True:
            machine = self._member.machine
            index, term, store = machine.applied_index, machine.applied_term, machine.store
            if index != self.meta.index:
                meta = Meta(index, term, store.revision, store.compacted, SnapshotMeta(index, term, ()))
                records = ChunkCommit(self.backend, chunks, store)
                finish(records.prepare())
                rows = [*records.rows(), *machine.take_rows(), (META_BUCKET, META_KEY, encode_meta(meta))]
                await self.backend.commit(rows)
                records.done()
                self.meta = meta
                for listener in self.on_commit:
                    listener()
            await self._world.clock.sleep(0.1)

    def view(self) -> tuple[SnapshotMeta, BackendView]:
        return self.meta.configuration, self.backend.view()

    async def wait_saved(self, index: int) -> None:
        while self.meta.index < index:
            await self._world.clock.sleep(0.01)

    def has_stored_compaction(self, revision: int) -> bool:
        return False

    def when_compacted(self, done: Callable[[None], None]) -> None:
        done(None)

    def file_room(self) -> int:
        return 1 << 40

    def reclaimable_bytes(self) -> int:
        return 0

    async def defragment(self, *, spare_bytes: int) -> None:
        pass


class FakeValueBackend:
    """A fake backend for values evicted from memory. Like a real one, it drops compacted values.

    Up to ``value_cache_bytes`` of values also stay cached in memory.
    """

    def __init__(self, store: Store, value_cache_bytes: int = 0) -> None:
        self._store = store
        self._rows: dict[tuple[int, int], bytes] = {}
        self._closed = False
        store.value_cache.limit = value_cache_bytes
        store.value_cache.fetch = self._fetch
        store.value_cache.fetch_all = lambda records: [
            self._fetch(one.mod_revision, one.sub) for one in records
        ]

    def commit(self) -> None:
        """Finish any pending compaction and persist the changes since the last commit."""
        self._store.purge(100_000)
        fresh, dropped = self._store.take_fresh()
        self._rows.update({(record.mod_revision, record.sub): record.data or b"" for record in fresh})
        for record in dropped:
            del self._rows[record.mod_revision, record.sub]
        self._store.mark_persisted(fresh)

    def close(self) -> None:
        """Close the backend, as when a snapshot replaces it."""
        self._closed = True

    def _fetch(self, mod_revision: int, sub: int) -> bytes:
        if self._closed:
            raise OSError(errno.EBADF, "the backend was closed")
        if (mod_revision, sub) not in self._rows:
            raise missing_value(mod_revision, sub)
        return self._rows[mod_revision, sub]


class FakeCall:
    """A unary call. ``status`` is None until it completes, then (code, message)."""

    def __init__(self, message: bytes, metadata: dict[str, str]) -> None:
        self.message = message
        self.metadata = metadata
        self.client_common_name = ""
        self.deadline: float | None = None
        self.response = b""
        self.client: Client = CallbackCall(b"", {}, lambda _: None)
        self.status: tuple[int, str] | None = None
        self.finished = trio.Event()

    def reply(self, message: bytes) -> None:
        assert self.status is None
        self.response, self.status = message, (0, "")
        self.finished.set()

    @property
    def responded(self) -> bool:
        return self.status is not None

    def reply_in_parts(self, parts: Sequence[bytes]) -> None:
        self.reply(b"".join(parts))

    def fail(self, code: int, message: str) -> None:
        assert self.status is None
        self.status = (code, message)
        self.finished.set()


class FakeStream:
    """A streaming call: send with ``request`` and receive with ``response``.

    ``send`` blocks once ``window`` responses are unread, like a flow-control window.
    """

    def __init__(self, response_type: type[Message], metadata: dict[str, str], window: float) -> None:
        self.metadata = metadata
        self.client_common_name = ""
        self.status: tuple[int, str] | None = None
        self.finished = trio.Event()
        self._type = response_type
        self._in_send, self._in_receive = trio.open_memory_channel[bytes](1000)
        self._out_send, self._out_receive = trio.open_memory_channel[bytes](window)

    async def receive(self) -> bytes | None:
        try:
            return await self._in_receive.receive()
        except trio.EndOfChannel:
            return None

    async def send(self, *messages: bytes) -> None:
        for message in messages:
            await self._out_send.send(message)

    def finish(self, code: int = 0, message: str = "") -> None:
        if self.status is None:
            self.status = (code, message)
            self.finished.set()

    def request(self, message: Message) -> None:
        self._in_send.send_nowait(message.SerializeToString())

    def request_bytes(self, data: bytes) -> None:
        self._in_send.send_nowait(data)

    def half_close(self) -> None:
        self._in_send.close()

    async def response(self) -> Any:
        return self._type.FromString(await self._out_receive.receive())

    def unread(self) -> int:
        return self._out_receive.statistics().current_buffer_used


def _response_of(method: str, call: FakeCall) -> Any:
    assert call.status == (0, ""), call.status
    return METHODS[method if method.startswith("/") else f"/etcdserverpb.{method}"].response.FromString(
        call.response
    )


class ServiceHarness:
    """The services of one ``FakeMember``."""

    def __init__(self, world: World, **options: Any) -> None:
        self.world = world
        self.member = FakeMember()
        self.committer: Any = FakeCommitter(world, self.member)
        self.config = MemberConfig(name="n1", **options)
        member: Any = self.member  # it also stands in for the parts that these tests do not vary
        parts = MemberParts(
            member,
            member,
            member,
            self.committer,
            member,
            lambda: member.database_size(),
            lambda: None,
            warning=lambda: "",
        )
        self.services = Services(parts, world, self.config)

    def call(
        self, method: str, request: Message | bytes, client: Client | None = None, **metadata: str
    ) -> FakeCall:
        """Start a unary call such as ``KV/Put``, which may complete later.

        Its task, if it has one, runs in the innermost nursery. ``client`` defaults to a new client.
        """
        message = request if isinstance(request, bytes) else request.SerializeToString()
        call = FakeCall(message, metadata)
        call.client = client or call.client
        handler = self.services.unary[method if method.startswith("/") else f"/etcdserverpb.{method}"]
        if isinstance(handler, UnaryTask):
            trio.lowlevel.current_task().child_nurseries[-1].start_soon(handler.run, call)
        else:
            handler(call)
        return call

    async def complete(self, method: str, request: Message | bytes, **metadata: str) -> FakeCall:
        """Make a call and wait for it to complete."""
        call = self.call(method, request, **metadata)
        await call.finished.wait()
        return call

    async def wait(self, method: str, request: Message, **metadata: str) -> Any:
        """Make a call that must succeed, and return its response."""
        return _response_of(method, await self.complete(method, request, **metadata))

    def request(self, method: str, request: Message, **metadata: str) -> Any:
        """Make a call that must succeed immediately, and return its response."""
        handler, call = (
            self.services.unary[f"/etcdserverpb.{method}"],
            FakeCall(request.SerializeToString(), metadata),
        )
        if isinstance(handler, UnaryTask):
            with pytest.raises(StopIteration):  # the handler must not wait
                handler.run(call).__await__().send(None)
        else:
            handler(call)
        return _response_of(method, call)

    def put(self, key: bytes, value: bytes = b"v", lease: int = 0) -> rpc.PutResponse:
        response: rpc.PutResponse = self.request("KV/Put", rpc.PutRequest(key=key, value=value, lease=lease))
        return response

    def open(
        self, nursery: trio.Nursery, method: str, *, window: float = 1000, **metadata: str
    ) -> FakeStream:
        """Start a call in ``nursery``, as a stream even if it is unary. ``method`` may be a full path."""
        path = method if method.startswith("/") else f"/etcdserverpb.{method}"
        stream = FakeStream(METHODS[path].response, metadata, window)
        nursery.start_soon(self._serve, path, stream)
        return stream

    async def _serve(self, path: str, stream: FakeStream) -> None:
        try:
            if path in self.services.stream:
                await self.services.stream[path](stream)
            else:
                message = await stream.receive() or b""
                call = await call_unary(self.services.unary[path], message, stream.metadata)
                await stream.send(call.response)
        except RpcError as error:
            stream.finish(error.code, error.message)
        else:
            stream.finish()
