"""Tests that a member writes a replayable trace and that a disk error only ends the trace."""

from __future__ import annotations

import threading
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from tercet.core.machine import Command
from tercet.core.raft import NO_EFFECTS, Config, HardState, RaftState, Tick, restart, step
from tercet.core.trace import Header, Start, Step, read_trace, verify
from tercet.core.wire.proto import rpc_pb2
from tercet.net.config.member_config import MemberConfig
from tercet.net.member import RunningMember, run_member
from tercet.net.real.disk import RealDisk, RealFile
from tercet.net.real.world import real_world
from tercet.net.telemetry.trace_writer import TraceWriter
from tercet.net.world import World


@pytest.fixture
def world() -> World:
    return real_world("n1", seed=1, log_level="fatal", environment={})


def feed(tracer: TraceWriter, state: RaftState, ticks: int) -> RaftState:
    """Record a node's start and some ticks, and return its final state."""
    record = tracer.world.probe.step
    assert record is not None
    record(None, NO_EFFECTS, state)
    for _ in range(ticks):
        state, effects = step(state, Tick())
        record(Tick(), effects, state)
    return state


def lone_node() -> RaftState:
    return restart(Config(node_id=1, voters=(1, 2)), HardState())


def records_in(path: Path) -> int:
    """Return the number of records in a trace file; -1 if it lacks even the header."""
    data = path.read_bytes()
    return len(read_trace(data).records) if data else -1


async def until_written(path: Path, records: int) -> None:
    for _ in range(9000):
        if records_in(path) >= records:
            return
        await trio.sleep(0.01)
    raise AssertionError("the records were not written")


async def test_records_are_written_in_a_thread_before_the_trace_is_closed(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, threads, write_at = tmp_path / "member.trace", set(), RealFile.write_at

    def observed(file: RealFile, offset: int, data: bytes) -> None:
        threads.add(threading.get_ident())
        write_at(file, offset, data)

    monkeypatch.setattr(RealFile, "write_at", observed)
    tracer = TraceWriter(world, str(path), Header(members=((1, "n1"),)))
    async with tracer.writing():
        feed(tracer, lone_node(), 30)
        await until_written(path, 31)  # not closed: as after kill -9
    assert verify(read_trace(path.read_bytes()).records).verdict == "valid"
    assert threads and threading.get_ident() not in threads


async def test_existing_trace_is_renamed(world: World, tmp_path: Path) -> None:
    path = tmp_path / "member.trace"
    for ticks in (1, 2, 3):
        tracer = TraceWriter(world, str(path), Header())
        with trio.CancelScope() as scope:
            async with tracer.writing():
                feed(tracer, lone_node(), ticks)
                scope.cancel()
    assert [records_in(tmp_path / f"member.trace{end}") for end in ("", ".1", ".2")] == [4, 2, 3]


async def test_traced_world_differs_only_by_step_hook(world: World, tmp_path: Path) -> None:
    tracer = TraceWriter(world, str(tmp_path / "t"), Header())
    async with tracer.writing():
        tracer.world.probe.count("calls", 2)
    assert tracer.world.probe.metrics is world.probe.metrics  # type: ignore[attr-defined]
    assert world.probe.step is None
    assert tracer.world.clock is world.clock


async def test_too_many_unwritten_records_end_the_trace_without_a_gap(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.telemetry.trace_writer._UNWRITTEN_BYTES_MAX", 2000)
    tracer = TraceWriter(world, str(tmp_path / "t"), Header())
    async with tracer.writing():
        feed(tracer, lone_node(), 500)
    records = read_trace((tmp_path / "t").read_bytes()).records
    assert 1 < len(records) < 500 and verify(records).verdict == "valid"


class _FailingFile(RealFile):
    __slots__ = ()

    def write_at(self, offset: int, data: bytes) -> None:
        if offset:
            raise OSError(28, "No space left on device")
        super().write_at(offset, data)


class _FailingDisk(RealDisk):
    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> RealFile:
        file = super().open(path, create=create, read_only=read_only)
        file.__class__ = _FailingFile
        return file


async def test_disk_error_ends_trace_without_raising(world: World, tmp_path: Path) -> None:
    path = tmp_path / "t"
    tracer = TraceWriter(replace(world, disk=_FailingDisk()), str(path), Header())
    async with tracer.writing():
        await until_written(path, 0)
        feed(tracer, lone_node(), 5)
    assert read_trace(path.read_bytes()).records == ()


async def test_a_real_member_records_a_trace_that_replays(world: World, tmp_path: Path) -> None:
    path = tmp_path / "member.trace"
    config = MemberConfig(
        name="n1", data_dir=str(tmp_path / "data"), listen_client_urls=("http://127.0.0.1:0",),
        listen_peer_urls=("http://127.0.0.1:0",), trace_file=str(path), wal_segment_bytes=1 << 20,
        election_timeout_ms=40_000,  # allows for slow disks; a single member leads immediately
    )  # fmt: skip
    for _ in range(2):
        with trio.fail_after(90):
            async with trio.open_nursery() as nursery:
                running: RunningMember = await nursery.start(run_member, world, config)
                put = rpc_pb2.PutRequest(key=b"k", value=b"v").SerializeToString()
                await running.replica.requests.propose_and_wait(Command.PUT, put)
                nursery.cancel_scope.cancel()
    traces = [read_trace(file.read_bytes()) for file in (tmp_path / "member.trace.1", path)]
    for trace in traces:
        result = verify(trace.records)
        assert result.verdict == "valid"
        assert result.skipped == 0
        assert sum(isinstance(record, Step) for record in trace.records) == result.steps > 3
    starts = [record for record in traces[1].records if isinstance(record, Start)]
    assert [b"k" in entry.data for entry in starts[0].entries].count(True) == 1
