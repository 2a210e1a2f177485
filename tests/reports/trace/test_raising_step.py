"""A trace has the step that stops a member, from a transcript and from a driver."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.core import raft
from tercet.core.errors import Corruption
from tercet.core.raft import AppendRequest, Receive
from tercet.core.trace import Note, Step, Trace, read_trace, verify
from tercet.reports.i18n import render_phrase
from tercet.reports.trace.view import view_of
from tercet.sim.model.transcript import fork

from tests.support.reports.player.transcripts import ELECTED, conditions_of, played
from tests.support.sim import load

LOST_ENTRIES = f"{ELECTED}, propose 1 a b, settle, holds 3 1, tick 1, settle"


def raising_position(trace: Trace) -> int:
    (position,) = [at for at, record in enumerate(trace.records) if isinstance(record, Step) and record.error]
    return position


def test_message_that_stops_a_member_arrives() -> None:
    trace = played(LOST_ENTRIES)
    position = raising_position(trace)
    view = view_of(trace)
    step = view.steps[position]
    assert render_phrase(step.title).startswith("receives from n1: heartbeat")
    assert render_phrase(step.details[0]).startswith("n3 stops: this member acknowledged entry 3")
    assert (step.downs, step.mismatch) == ((2,), "")
    assert view.flights[step.flight].arrived == position
    assert [flight for flight in view.flights if flight.lost >= 0] == []
    assert fork(trace, position).env.peers[3].state is None


def test_replay_compares_whether_a_step_raises() -> None:
    records = played(LOST_ENTRIES).records
    assert verify(records).verdict == "valid"
    (mismatch,) = verify([*records[:-1], replace(records[-1], error="")]).mismatches
    assert mismatch.text.startswith("the core rejects the event: InconsistentData")
    (mismatch,) = verify([*records[:-2], replace(records[-2], error="invented")]).mismatches
    assert mismatch.text == "the core accepts the event, but the recorded step raised: invented"


@pytest.mark.costly
def test_simulated_member_records_the_step_that_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    real_step = raft.step
    raised: list[raft.Event] = []

    def fail_first_append(state: raft.RaftState, event: raft.Event) -> object:
        if not raised and isinstance(event, Receive) and isinstance(event.message, AppendRequest):
            raised.append(event)
            raise Corruption("planted")
        return real_step(state, event)

    monkeypatch.setattr(raft, "step", fail_first_append)
    chunks: list[bytes] = []
    load.run(4, nodes=3, clients=1, schedule=(), seconds=3.0, trace=chunks.append)
    trace = read_trace(b"".join(chunks))
    position = raising_position(trace)
    record = trace.records[position]
    assert isinstance(record, Step)
    assert (record.event, record.error) == (raised[0], "planted")
    assert conditions_of(trace)[position].down == (record.node,)
    assert [note for note in trace.records if isinstance(note, Note) and note.kind == "heal"] == []
