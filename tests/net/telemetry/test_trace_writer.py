"""Tests that a member writes a replayable trace and that a disk error only ends the trace."""

from __future__ import annotations

import shutil
import threading
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from tercet.core.machine import Command
from tercet.core.raft import NO_EFFECTS, Config, HardState, RaftState, Tick, restart, step
from tercet.core.trace import Header, Note, Start, Step, read_trace, verify
from tercet.core.wire.proto import rpc_pb2
from tercet.net.config.member_config import MemberConfig
from tercet.net.member import RunningMember, run_member
from tercet.net.real.disk import RealDisk, RealFile
from tercet.net.real.world import real_world
from tercet.net.telemetry.trace_writer import TraceWriter, find_own_end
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
    tracer = TraceWriter(world, str(path), Header(members=((1, "n1"),)), "n1", None)
    async with tracer.writing():
        feed(tracer, lone_node(), 30)
        await until_written(path, 31)  # not closed: as after kill -9
    assert verify(read_trace(path.read_bytes()).records).verdict == "valid"
    assert threads and threading.get_ident() not in threads


async def record_one_start(world: World, path: Path, ticks: int) -> None:
    """Record a start of member 1 as after a restart, until a cancellation."""
    end = await find_own_end(world.disk, str(path), member_id=1)
    tracer = TraceWriter(world, str(path), Header(), "n1", end)
    with trio.CancelScope() as scope:
        async with tracer.writing():
            feed(tracer, lone_node(), ticks)
            scope.cancel()


@pytest.mark.parametrize("zeros", [0, 3, 4096])
async def test_restart_continues_after_the_last_complete_record(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, zeros: int
) -> None:
    monkeypatch.setattr("tercet.core.trace._SCAN_BYTES", 50)  # less than some frames
    path = tmp_path / "member.trace"
    await record_one_start(world, path, ticks=5)
    complete = path.read_bytes()
    damaged_files = [complete + bytes(zeros)] if zeros else [complete[:-lost] for lost in range(1, 100, 3)]
    for damaged in damaged_files:
        path.write_bytes(damaged)
        kept = read_trace(complete if zeros else damaged).records
        await record_one_start(world, path, ticks=2)
        trace = read_trace(path.read_bytes())
        assert trace.records[: len(kept)] == kept
        assert [type(record) for record in trace.records[len(kept) :]] == [Note, Start, Step, Step]
        assert not trace.truncated
        assert verify(trace.records).verdict == "valid"
    assert world.disk.list(str(tmp_path)) == [path.name]


async def test_file_that_is_not_the_members_trace_is_renamed(world: World, tmp_path: Path) -> None:
    path = tmp_path / "member.trace"
    tracer = TraceWriter(world, str(path), Header(), "n2", None)
    async with tracer.writing():
        feed(tracer, restart(Config(node_id=2, voters=(1, 2)), HardState()), 1)
    other_member = path.read_bytes()
    await record_one_start(world, path, ticks=1)
    unreadable_record = path.read_bytes() + b"\x01\0\0\0?"
    for content in (b"my notes", unreadable_record):
        path.write_bytes(content)
        await record_one_start(world, path, ticks=3)
    renamed = [(tmp_path / f"member.trace.{number}").read_bytes() for number in (1, 2, 3)]
    assert renamed == [other_member, b"my notes", unreadable_record]
    assert records_in(path) == 4


async def test_traced_world_differs_only_by_step_hook(world: World, tmp_path: Path) -> None:
    tracer = TraceWriter(world, str(tmp_path / "t"), Header(), "n1", None)
    async with tracer.writing():
        tracer.world.probe.count("calls", 2)
    assert tracer.world.probe.metrics is world.probe.metrics  # type: ignore[attr-defined]
    assert world.probe.step is None
    assert tracer.world.clock is world.clock


async def test_too_many_unwritten_records_end_the_trace_without_a_gap(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.telemetry.trace_writer._UNWRITTEN_BYTES_MAX", 2000)
    tracer = TraceWriter(world, str(tmp_path / "t"), Header(), "n1", None)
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
    tracer = TraceWriter(replace(world, disk=_FailingDisk()), str(path), Header(), "n1", None)
    async with tracer.writing():
        await until_written(path, 0)
        feed(tracer, lone_node(), 5)
    assert read_trace(path.read_bytes()).records == ()


async def start_put_and_stop(world: World, data: Path, trace: Path | None) -> None:
    config = MemberConfig(
        name="n1", data_dir=str(data), listen_client_urls=("http://127.0.0.1:0",),
        listen_peer_urls=("http://127.0.0.1:0",), trace_file=str(trace or ""), wal_segment_bytes=1 << 20,
        election_timeout_ms=40_000,  # allows for slow disks; a single member leads immediately
    )  # fmt: skip
    with trio.fail_after(90):
        async with trio.open_nursery() as nursery:
            running: RunningMember = await nursery.start(run_member, world, config)
            put = rpc_pb2.PutRequest(key=b"k", value=b"v").SerializeToString()
            await running.replica.requests.propose_and_wait(Command.PUT, put)
            nursery.cancel_scope.cancel()


def starts_in(path: Path) -> list[Start]:
    return [record for record in read_trace(path.read_bytes()).records if isinstance(record, Start)]


async def test_real_member_records_all_of_its_starts_in_one_file(world: World, tmp_path: Path) -> None:
    path = tmp_path / "member.trace"
    for _ in range(2):
        await start_put_and_stop(world, tmp_path / "data", path)
    trace = read_trace(path.read_bytes())
    result = verify(trace.records)
    assert (result.verdict, result.skipped) == ("valid", 0)
    assert sum(isinstance(record, Step) for record in trace.records) == result.steps > 6
    assert trace.missing_beginnings() == {}
    _, second_start = starts_in(path)
    assert [b"k" in entry.data for entry in second_start.entries].count(True) == 1


async def test_new_cluster_with_the_same_flags_begins_a_new_trace(world: World, tmp_path: Path) -> None:
    path = tmp_path / "member.trace"
    await start_put_and_stop(world, tmp_path / "data", path)
    shutil.rmtree(tmp_path / "data")
    await start_put_and_stop(world, tmp_path / "data", path)
    (old_start,) = starts_in(tmp_path / "member.trace.1")
    (new_start,) = starts_in(path)
    assert old_start.node == new_start.node


async def test_trace_that_begins_at_a_restart_reports_the_missing_beginning(
    world: World, tmp_path: Path
) -> None:
    path = tmp_path / "member.trace"
    await start_put_and_stop(world, tmp_path / "data", None)
    await start_put_and_stop(world, tmp_path / "data", path)
    trace = read_trace(path.read_bytes())
    assert {trace.name_of(node): term for node, term in trace.missing_beginnings().items()} == {"n1": 2}
