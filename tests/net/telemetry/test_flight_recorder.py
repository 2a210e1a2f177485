"""Tests of the flight recorder: complete when the member is quiet, and bounded under load."""

from __future__ import annotations

import sys

import pytest
from msgspec.structs import replace

from tercet.core.machine import Command, encode_command
from tercet.core.raft import NO_EFFECTS, RaftState
from tercet.core.raft.types import AppendRequest, Effects, Entry, Event, Propose, Receive, SoftState, Tick
from tercet.core.trace import Replay, Start, Step, Trace, read_trace
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.real.world import real_world
from tercet.net.telemetry import flight_recorder as recording
from tercet.net.telemetry.flight_recorder import FlightRecorder, is_heartbeat

from tests.support.core.traced_cluster import small_history

Row = tuple[Event | None, Effects, RaftState]


@pytest.fixture(scope="module")
def lives() -> dict[int, list[Row]]:
    """Return the core steps of 3 members: an election, writes, a partition, a crash and a restart."""
    trace: Trace = read_trace(bytes(small_history().data))
    replay, found = Replay(), dict[int, list[Row]]()
    for position, record in enumerate(trace.records):
        replay.apply(position, record)
        if isinstance(record, Start):
            found.setdefault(record.node, []).append((None, Effects(), replay.states[record.node]))
        elif isinstance(record, Step):
            found[record.node].append((record.event, record.effects, replay.states[record.node]))
    return found


def record(rows: list[Row]) -> FlightRecorder:
    made = FlightRecorder(real_world("recorded"))
    step = made.world.probe.step
    assert step is not None
    for row in rows:
        step(*row)
    return made


def test_quiet_member_records_initial_state_and_every_change(lives: dict[int, list[Row]]) -> None:
    for rows in lives.values():
        steps = record(rows).steps()
        assert steps[0].sequence == 0
        assert steps[0].effects.soft_state is not None
        changes = [effects.soft_state for event, effects, _ in rows if event and effects.soft_state]
        assert [one.effects.soft_state for one in steps if one.sequence and one.effects.soft_state] == changes
        written = [entry.index for event, effects, _ in rows if event for entry in effects.entries]
        assert [entry.index for one in steps if one.sequence for entry in one.effects.entries] == written


def test_recording_under_load_is_bounded_and_keeps_role_changes(
    lives: dict[int, list[Row]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recording, "STEPS_MAX", 50)
    state = max(lives.values(), key=len)[-1][2]
    busy: Row = (Propose((b"x",)), Effects(entries=(Entry(1, 1, b"x"),)), state)
    milestone: Row = (Tick(), Effects(soft_state=SoftState(0, 7, 99)), state)  # type: ignore[arg-type]
    kept = record([busy] * 10_000 + [milestone] + [busy] * 10_000)
    steps = kept.steps()
    assert len(steps) <= 50
    assert 99 in {one.effects.soft_state.current_term for one in steps if one.effects.soft_state}


def test_state_summary_is_recorded_after_gap(lives: dict[int, list[Row]]) -> None:
    state = max(lives.values(), key=len)[-1][2]
    busy: Row = (Propose((b"x",)), Effects(entries=(Entry(1, 1, b"x"),)), state)
    tick: Row = (Tick(), NO_EFFECTS, state)
    last = record([busy] * 1000 + [tick] * recording.PERIOD_TICKS).steps()[-1]
    assert last.sequence == 0
    assert last.effects.hard_state is not None
    assert last.effects.hard_state.commit_index == state.commit_index > 0
    # The gap may have hidden a change such as the promotion of a learner.
    assert last.effects.configuration is not None
    assert last.effects.configuration.voters == state.configuration.voters


@pytest.mark.parametrize(("size", "is_retained"), [(500, True), (1_000_000, False)])
def test_data_is_retained_until_it_is_read_only_if_it_is_small(
    lives: dict[int, list[Row]], size: int, is_retained: bool
) -> None:
    state = max(lives.values(), key=len)[-1][2]
    data = encode_command(Command.PUT, 1, 1, rpc.PutRequest(key=b"k", value=bytes(size)).SerializeToString())
    references = sys.getrefcount(data)
    recorder = record([(Tick(), Effects(committed=(Entry(1, 9, data),)), state)])
    assert (sys.getrefcount(data) > references) == is_retained
    recorder.steps()
    assert sys.getrefcount(data) == references


def test_large_entry_of_a_received_message_is_not_retained(lives: dict[int, list[Row]]) -> None:
    """A follower that rejects the request has the entry only in the event."""
    state = max(lives.values(), key=len)[-1][2]
    events = [event for rows in lives.values() for event, _, _ in rows]
    messages = [event.message for event in events if isinstance(event, Receive)]
    request = next(message for message in messages if isinstance(message, AppendRequest))
    data = encode_command(Command.PUT, 1, 1, rpc.PutRequest(value=bytes(1_000_000)).SerializeToString())
    references = sys.getrefcount(data)
    recorder = record([(Receive(replace(request, entries=(Entry(1, 9, data),))), NO_EFFECTS, state)])
    assert recorder.count > 0
    assert sys.getrefcount(data) == references


@pytest.mark.parametrize("size", [500, 1_000_000])
def test_values_are_truncated_and_keep_their_key(lives: dict[int, list[Row]], size: int) -> None:
    put = rpc.PutRequest(key=b"large", value=b"v" * size).SerializeToString()
    state = max(lives.values(), key=len)[-1][2]
    data = encode_command(Command.PUT, 1, 1, put)
    step = record([(Propose((data,)), Effects(entries=(Entry(1, 9, data),)), state)]).steps()[-1]
    assert isinstance(step.event, Propose)
    for short in (step.event.entries[0], step.effects.entries[0].data):
        assert len(short) < 200
        assert b"large" in short


def test_sender_and_receiver_record_identical_messages(lives: dict[int, list[Row]]) -> None:
    steps = [step for rows in lives.values() for step in record(rows).steps()]
    sent = [one for step in steps for one in (*step.effects.send, *step.effects.send_after_persist)]
    received = [
        step.event.message
        for step in steps
        # only the last few are kept
        if isinstance(step.event, Receive) and not is_heartbeat(step.event, step.effects)
    ]
    assert received and [message for message in received if message not in sent] == []


def test_recording_starts_with_a_summary_after_its_oldest_steps_are_dropped(
    lives: dict[int, list[Row]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recording, "STEPS_MAX", 90)
    state = max(lives.values(), key=len)[-1][2]
    write: Row = (Propose((b"x",)), Effects(entries=(Entry(1, 1, b"x"),)), state)
    period: list[Row] = [write, *[(Tick(), NO_EFFECTS, state)] * recording.PERIOD_TICKS]
    for periods in range(88, 96):
        first, *others = record(period * periods).steps()
        assert first.effects.soft_state == SoftState(state.role, state.leader_id, state.current_term)  # type: ignore[arg-type]
        assert 85 <= len(others) < 90
        assert all(step.sequence for step in others)  # a further summary would claim a gap
