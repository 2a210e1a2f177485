"""The keeper of the applied state: brings it to disk in batches, lets the log go, and reads values back.

The state machine lives in memory and runs ahead of the disk; nothing is lost by that, because the log has
what is missing. Ten times a second the keeper writes what has changed since the last time, and the index it
has come to, in one commit of the backend, in a thread. It never writes an entry that this member's own log
does not hold durably, so the log always reaches at least as far as the backend.

Once enough entries have passed, the log is let go up to some way behind what the backend holds: members
that lag a little should not need a snapshot. The order matters: first the backend says durably where the
log begins, then Raft forgets, then the files go.

A compaction is carried out here, too: a few records at a time, so that nobody waits for it; what it drops
goes from the disk with the next commits, and chunks of which little is left are written anew.
"""

from __future__ import annotations

import posixpath
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Protocol

import msgspec
import trio

from tercet.core.backend_schema import (
    META_BUCKET,
    META_KEY,
    LoadedState,
    Meta,
    decode_meta,
    encode_meta,
    load_machine,
)
from tercet.core.errors import Corruption
from tercet.core.machine import Machine
from tercet.core.mvcc.value_cache import RESIDENT_BYTES
from tercet.core.raft import RaftState
from tercet.core.raft.membership import meta_of
from tercet.core.raft.types import Event, HardState, SnapshotMeta, SnapshotReady
from tercet.core.statemachine.definition import Definition

from ..node.wakeup import Waker
from ..world import Backend, BackendView, Change, World
from .compaction import CompactionRunner
from .gc_freeze import collector_paused
from .log_retention import LogRetention
from .record_chunks import ChunkCommit, ValueReader
from .wal import Storage, failure

__all__ = ["COMMIT_SECONDS", "Committer", "CommitterConfig"]

#: How often the state goes to disk.
COMMIT_SECONDS: Final = 0.1
#: The log is let go after so many bytes, too, and that much of it is kept behind at most.
RELEASE_BYTES: Final = 64 << 20
KEPT_BYTES: Final = 16 << 20
#: The most that is kept for members that are sent a snapshot.
LENT_BYTES: Final = 256 << 20
_SETTLED_AT_ONCE: Final = 10_000  # records, in one turn


class CommitSource(Protocol):
    """What the keeper needs of ``net.node.node.Node``."""

    machine: Machine

    @property
    def state(self) -> RaftState: ...

    on_applied: list[Callable[[], None]]

    def happen(self, event: Event) -> None: ...


class CommitterConfig(msgspec.Struct, frozen=True, kw_only=True):
    """When the log is let go, how compactions are paced, and what is made of the rows."""

    snapshot_count: int = 100_000  # entries
    catchup_entries: int = 5_000  # kept behind
    scrub_records: int = 1_000  # dropped in one step of a compaction
    scrub_seconds: float = 0.01  # between two steps
    resident_bytes: int = RESIDENT_BYTES  # of values in memory that are on disk, too
    machines: tuple[Definition, ...] = ()  # what makes users' machines of their rows


class Committer:
    """The backend of one member and what is known about it.

    ``machine`` and ``meta`` are what was found on disk at the start; ``meta`` then follows the commits.
    """

    def __init__(self, world: World, data_dir: str, storage: Storage, limits: CommitterConfig) -> None:
        """Open the backend and load the state from it.

        Raises:
            Corruption: it cannot be trusted.
            OSError: the disk fails.
        """
        self._world = world
        self._folder = posixpath.join(data_dir, "member")
        self._path = posixpath.join(self._folder, "backend")
        self._storage = storage
        self._limits = limits
        self._node: CommitSource | None = None
        self._bed = Waker()  # where ``run`` sleeps while there is nothing to keep
        self._busy = trio.Lock()  # a commit, a defragmentation or an installation is under way
        self._staging = trio.Lock()  # the file for a received snapshot is being created or deleted
        self._discarded = False  # that file is closed, and ``run`` has yet to delete it
        self._progress: deque[tuple[int, int]] = deque()  # index and bytes of the log, by commit
        #: Called after each commit, when the sizes may have changed.
        self.on_commit: list[Callable[[], None]] = []
        self._scrubbed: list[Callable[[], None]] = []
        self._scrubber = CompactionRunner(world, limits.scrub_records)
        self._lender = LogRetention(world.clock)
        self._announced = 0  # the base that Raft and the log know
        self._remove_leftovers()
        self.backend: Backend = world.disk.open_backend(self._path)
        try:
            with collector_paused():
                loaded = load_machine(self.backend, limits.machines)
            self._adopt(loaded)
        except BaseException:
            self.backend.close()
            raise

    def attach(self, node: CommitSource) -> None:
        """This node's state is to be kept; to be called before ``run``."""
        self._node = node
        node.on_applied.append(self._bed.wake)

    def view(self) -> tuple[SnapshotMeta, BackendView]:
        """A consistent state to be sent to another member, and what it stands for; the caller closes it."""
        view = self.backend.view()
        row = view.get(META_BUCKET, META_KEY)
        if row is None:
            view.close()
            raise OSError("nothing has been written yet")
        return decode_meta(row).configuration, view

    def lend(self, member_id: int) -> tuple[SnapshotMeta, BackendView]:
        """As ``view``, for a member that is going to install it: the log behind it is kept meanwhile."""
        meta, view = self.view()
        return meta, self._lender.lend(member_id, meta.index, view)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Keep the state until cancelled; an error of the disk is raised and must stop the node."""
        clock, node = self._world.clock, self._node
        assert node is not None
        due = clock.monotonic() + COMMIT_SECONDS
        while True:
            if self._is_idle(node.machine):
                await self._bed.sleep()
                due = clock.monotonic() + COMMIT_SECONDS
            if self._discarded:
                await self._delete_discarded()
            pause = max(0.0, due - clock.monotonic())
            if node.machine.scrubbing:
                self._scrubber.step(node.machine)
                pause = min(pause, self._limits.scrub_seconds)
            elif self._scrubbed:
                waiting, self._scrubbed = self._scrubbed, []
                for done in waiting:
                    done()
            await clock.sleep(pause)
            if clock.monotonic() >= due:
                await self.commit()
                due = clock.monotonic() + COMMIT_SECONDS

    def _is_idle(self, machine: Machine) -> bool:
        """Nothing is to be done before the next entry is applied, or a snapshot installed."""
        return not (machine.scrubbing or self._scrubbed or self._discarded or self._is_due(machine))

    async def commit(self) -> None:
        """Write what has changed; nothing happens when the log is behind, or nothing has changed."""
        node = self._node
        assert node is not None
        if not self._is_due(node.machine):
            return  # an idle member does not even wait its turn
        async with self._busy:
            index = node.machine.applied_index
            if self._is_due(node.machine) and node.state.persisted_index >= index == node.state.applied_index:
                await self._commit(node)

    async def defragment(self) -> None:
        """Finish what a compaction has left to do, then give the file's holes back to the file system.

        Everything goes on meanwhile, but commits wait.
        """
        node = self._node
        assert node is not None
        while node.machine.scrubbing:
            self._scrubber.step(node.machine)
            if node.machine.store.is_held_back:  # by a reader, who may be slow
                await self._world.clock.sleep(self._limits.scrub_seconds)
            else:
                await trio.lowlevel.checkpoint()
        await self.commit()  # what was dropped
        await self.commit()  # what was written anew for it
        async with self._busy:
            self._world.probe.point("keeper.defragment.before")
            await self.backend.defragment()
            self._world.probe.point("keeper.defragment.after")
        self._tell()

    def when_scrubbed(self, done: Callable[[], None]) -> None:
        """Call ``done`` once nothing is left of the compactions so far: at once, or in the keeper's task."""
        if self._node is None or not self._node.machine.scrubbing:
            done()
        else:
            self._scrubbed.append(done)

    def _tell(self) -> None:
        for listener in self.on_commit:
            listener()

    # ---- snapshots from others

    async def receive(self) -> Backend:
        """An empty backend for the rows of a snapshot; give it to ``install``, or ``discard`` it."""
        disk = self._world.disk
        async with self._staging:
            await disk.offload(self._remove_leftovers)
            self._discarded = False
            return await disk.offload(partial(disk.open_backend, f"{self._path}.new"))

    def discard(self, received: Backend) -> None:
        """Close a backend from ``receive``; ``run`` deletes its file in the background."""
        received.close()
        self._discarded = True
        self._bed.wake()

    async def _delete_discarded(self) -> None:
        async with self._staging:
            if self._discarded:  # otherwise ``receive`` has reused the name
                await self._world.disk.offload(self._remove_leftovers)
                self._discarded = False

    async def install(self, received: Backend, hard_state: HardState) -> Machine:
        """Put a received state in place of backend and log; the machine that it makes.

        A crash in the middle leaves the old state and log, or the new state; then the next start finds that
        the log is older, and makes it void.

        Args:
            hard_state: to be written to the log with it.

        Raises:
            Corruption: the rows make no state; nothing was changed.
            StorageFailed, OSError: the disk failed; the node must stop.
        """
        row = received.get(META_BUCKET, META_KEY)
        if row is None:
            raise Corruption("the snapshot that was received has no meta row")
        meta = decode_meta(row)
        meta = msgspec.structs.replace(meta, base_index=meta.index, base_term=meta.term, installed=True)
        await received.commit([(META_BUCKET, META_KEY, encode_meta(meta))])
        with trio.CancelScope(shield=True), collector_paused():  # a thread reads what would be closed
            loaded = await self._world.compute.run(partial(load_machine, received, self._limits.machines))
        self._world.probe.point("keeper.install.staged")
        disk = self._world.disk
        async with self._busy:
            received.close()
            old = self.backend  # serves what the present machine still reads
            await disk.offload(partial(disk.rename, f"{self._path}.new", self._path))
            self._world.probe.point("keeper.install.renamed")
            await disk.offload(partial(disk.sync_dir, self._folder))
            self._world.probe.point("keeper.install.durable")
            await disk.offload(self._remove_leftovers)
            await disk.offload(partial(self._remove, f"{self._path}-lock"))  # of the old file
            self.backend = await disk.offload(partial(disk.open_backend, self._path))
            self._adopt(loaded)
            await self._storage.restart_at(meta.index, meta.term, hard_state)
            self._world.probe.point("keeper.install.done")
            old.close()
        self._bed.wake()
        return loaded.machine

    def close(self) -> None:
        """Close the backend."""
        self.backend.close()

    # ---- what a commit writes

    def _is_due(self, machine: Machine) -> bool:
        meta, store = self.meta, machine.store
        return (
            machine.applied_index != meta.index
            or bool(store.dropped)
            or self._chunks.has_stale
            or meta.installed
        )

    async def _commit(self, node: CommitSource) -> None:
        machine, state = node.machine, node.state
        changes = machine.take_rows()
        meta = self._next_meta(machine, state)
        records = ChunkCommit(self.backend, self._chunks, machine.store)

        def rows() -> Iterator[Change]:
            yield from records.rows()
            yield from changes
            yield META_BUCKET, META_KEY, encode_meta(meta)

        clock = self._world.clock
        started = clock.monotonic()
        self._world.probe.point("keeper.commit.before")
        try:
            await self.backend.commit(rows())
        except OSError as problem:
            raise failure("write", self._path, problem) from problem
        self._world.probe.point("keeper.commit.after")
        self._world.probe.observe("etcd_disk_backend_commit_duration_seconds", clock.monotonic() - started)
        self.meta = meta
        records.done()
        for first in range(0, len(records.records), _SETTLED_AT_ONCE):
            if first:
                await trio.lowlevel.checkpoint()
            machine.store.settle(records.records[first : first + _SETTLED_AT_ONCE])
        await self._let_go(node)
        self._tell()

    # ---- the log

    def _next_meta(self, machine: Machine, state: RaftState) -> Meta:
        base_index, base_term = self._next_base(state)
        index, term = machine.applied_index, machine.applied_term
        return Meta(
            index,
            term,
            machine.store.revision,
            machine.store.compacted,
            meta_of(state.configuration, index, term),
            base_index,
            base_term,
        )

    def _next_base(self, state: RaftState) -> tuple[int, int]:
        """Where the log may begin: what the backend holds already decides, less what is kept behind."""
        meta, limits, progress = self.meta, self._limits, self._progress
        written = self._storage.written_bytes
        progress.append((meta.index, written))
        passed = meta.index - meta.base_index
        large = written - progress[0][1] >= RELEASE_BYTES
        if passed <= 0 or (passed < limits.snapshot_count and not large):
            return meta.base_index, meta.base_term
        # Who asks for less than is kept behind would let go, and say so, with every commit.
        step = 1 if large or limits.snapshot_count >= limits.catchup_entries else limits.catchup_entries
        base = meta.index - limits.catchup_entries
        for index, before in progress:
            if written - before <= KEPT_BYTES:
                break
            base = max(base, index)
        needed = self._lender.needed_from(state, meta.base_index)
        if needed is not None and written - progress[0][1] <= LENT_BYTES:
            base = min(base, needed)
        if base < max(meta.base_index + step, state.log.base_index + 1):
            return meta.base_index, meta.base_term
        while progress and progress[0][0] < base:
            progress.popleft()
        return base, state.log.term_at(base)

    async def _let_go(self, node: CommitSource) -> None:
        meta = self.meta
        if meta.base_index > self._announced:
            self._announced = meta.base_index
            node.happen(SnapshotReady(meta.configuration, meta.base_index))
            self._world.probe.log("info", "saved snapshot", snapshot_index=meta.index)
            self._world.probe.log(
                "info", "compacted Raft logs", compact_index=meta.base_index, applied_index=meta.index
            )
            self._world.probe.point("keeper.release.announced")
            await self._storage.release(meta.base_index)

    # ---- the beginning

    def _adopt(self, loaded: LoadedState) -> None:
        self.machine, self._chunks = loaded.machine, loaded.chunks
        self.meta = loaded.meta or Meta(0, 0, 1, -1, SnapshotMeta(0, 0, ()))
        self._announced = self.meta.base_index
        self._progress.clear()
        resident = self.machine.store.resident
        resident.limit = self._limits.resident_bytes
        reader = ValueReader(self.backend, self._chunks)
        resident.fetch, resident.fetch_all = reader.fetch, reader.fetch_all

    def _remove_leftovers(self) -> None:
        """What a transfer that was cut short has left behind, and LMDB's lock file of a renamed backend."""
        self._remove(f"{self._path}.new")
        self._remove(f"{self._path}.new-lock")

    def _remove(self, path: str) -> None:
        if self._world.disk.exists(path):
            self._world.disk.remove(path)
