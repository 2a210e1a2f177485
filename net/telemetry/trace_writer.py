"""Write a trace of a running member through its disk interface.

``TraceWriter`` provides a world whose probe has a ``step`` hook, which the loop calls for every step of its
core. The hook only encodes a record. A task writes the records in a disk thread, without fsync, so a killed
member loses only those of the last milliseconds. A disk error or a disk that falls too far behind ends the
trace, because a trace with a gap cannot be replayed. Neither stops the member.

One file has all starts of a member, so that a recording of a crash also shows the recovery.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import trio

from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Effects
from tercet.core.trace import Header, TraceEncoder, TraceEnd, find_end, silence_note

from ..common.tasks import in_background
from ..common.wakeup import Waker
from ..world import Disk, Probe, World

_UNWRITTEN_BYTES_MAX = 64 << 20
_PAUSE_SECONDS = 0.005  # between two writes, so that a burst of records shares one


class _TracedProbe:
    """Wraps a probe and adds a ``step`` hook."""

    __slots__ = ("_inner", "add_source", "count", "gauge", "limiter", "log", "observe", "point", "step")

    def __init__(self, inner: Probe, step: Callable[[object, object, object], None]) -> None:
        """Copy the methods of ``inner``, so that calls to them cost no more than before."""
        self._inner = inner
        self.log = inner.log
        self.limiter = inner.limiter
        self.count = inner.count
        self.gauge = inner.gauge
        self.observe = inner.observe
        self.add_source = inner.add_source
        self.point = inner.point
        inner_step = inner.step

        def both(event: object, effects: object, state: object) -> None:
            if inner_step is not None:
                inner_step(event, effects, state)
            step(event, effects, state)

        self.step: Callable[[object, object, object], None] | None = step if inner_step is None else both

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)  # extra attributes of real or simulated probes


def with_step_hook(probe: Probe, step: Callable[[object, object, object], None]) -> Probe:
    """Return a probe that calls ``step`` for every step of the core, after any existing hook."""
    return _TracedProbe(probe, step)


class TraceWriter:
    """Writes one member's trace to a file.

    The member must use ``world`` instead of the original world, and run inside ``writing``.

    Args:
        world: The member's host environment.
        path: The trace file.
        header: The header of a new trace.
        name: The member's name.
        end: The result of ``find_own_end``, at which the writer continues the file. With None, it begins a
            new trace, and renames an existing file to ``<path>.<n>``.

    Raises:
        OSError: The file cannot be created.
    """

    def __init__(self, world: World, path: str, header: Header, name: str, end: TraceEnd | None) -> None:
        """Open the file, and queue either the header or a note that the previous process has ended."""
        disk = world.disk
        self._encoder = TraceEncoder()
        if end is None:
            _move_earlier_file(world, path)
            self._file = disk.open(path, create=True)
            self._offset = 0
            first_bytes = self._encoder.begin(header)
        else:
            self._file = disk.open(path)
            self._file.truncate(end.offset)
            self._offset = end.offset
            last = end.last_record
            first_bytes = self._encoder.encode(silence_note(last.node, name, last.time_ns))
        self.world = replace(world, probe=with_step_hook(world.probe, self._step))
        self._probe = world.probe
        self._clock = world.clock
        self._path = path
        self._disk = disk
        self._queued_records = [first_bytes]
        self._unwritten_bytes = len(first_bytes)
        self._ended = False
        self._waker = Waker()

    @asynccontextmanager
    async def writing(self) -> AsyncIterator[None]:
        """Write records while the block runs. Then write the rest, even if cancelled, and close the file."""
        try:
            async with in_background(self._run):
                yield
        finally:
            self._ended = True
            try:
                await self._write_queued()
            finally:
                self._file.close()

    def _step(self, event: object, effects: object, state: object) -> None:
        """Queue the record of one step. End the trace if too much is waiting for the disk."""
        if self._ended:
            return
        if self._unwritten_bytes > _UNWRITTEN_BYTES_MAX:
            self._ended = True
            self._probe.log("warn", "tracing stopped: the disk is too slow", path=self._path)
            return
        assert isinstance(effects, Effects) and isinstance(state, RaftState)
        time_ns = int(self._clock.wall() * 1e9)
        data = self._encoder.record(time_ns, event, effects, state)  # type: ignore[arg-type]
        self._queued_records.append(data)
        self._unwritten_bytes += len(data)
        self._waker.wake()

    async def _run(self) -> None:
        while True:
            if not self._queued_records:
                await self._waker.sleep()
            await self._write_queued()
            await self._clock.sleep(_PAUSE_SECONDS)

    async def _write_queued(self) -> None:
        """Write the queued records in a disk thread. A disk error ends the trace and is only logged."""
        records = self._queued_records
        self._queued_records = []
        if not records:
            return
        size = sum(map(len, records))
        offset = self._offset
        try:
            with trio.CancelScope(shield=True):  # a cancellation would lose the records
                await self._disk.offload(lambda: self._file.write_at(offset, b"".join(records)))
        except OSError as problem:
            self._ended = True
            self._queued_records.clear()
            self._probe.log("warn", "tracing stopped: cannot write the file", path=self._path, error=problem)
        self._offset += size
        self._unwritten_bytes -= size


async def find_own_end(disk: Disk, path: str, member_id: int) -> TraceEnd | None:
    """Return the end of the trace at ``path``, or None unless that is a readable trace of this member.

    Raises:
        OSError: The file exists, but cannot be read.
    """
    if not disk.exists(path):
        return None
    with closing(disk.open(path, read_only=True)) as file:
        end = await disk.offload(lambda: find_end(file.read_at, file.size()))
    if end is None or end.last_record.node != member_id:
        return None
    return end


def _move_earlier_file(world: World, path: str) -> None:
    """If the file exists, rename it to ``<path>.<n>`` with the lowest unused number."""
    disk = world.disk
    if disk.exists(path):
        number = 1
        while disk.exists(f"{path}.{number}"):
            number += 1
        disk.rename(path, f"{path}.{number}")
        message = "renamed the existing trace file, because this member cannot continue it"
        world.probe.log("warn", message, path=path, renamed_to=f"{path}.{number}")
