"""Writing, reading and replaying traces. Verification detects any modification."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from tercet.core.raft import Effects, HardState, HeartbeatReply, RaftState, Receive, Tick, step
from tercet.core.trace import (
    BadTrace,
    Header,
    Note,
    Record,
    Start,
    Step,
    Trace,
    TraceEncoder,
    merge,
    read_trace,
    silence_note,
    verify,
)

from tests.support.core.traced_cluster import TracedCluster, small_history


@pytest.fixture(scope="module")
def data() -> bytes:
    return bytes(small_history().data)


def test_complete_trace_verifies(data: bytes) -> None:
    trace = read_trace(data)
    result = verify(trace.records)
    assert result.verdict == "valid"
    assert result.mismatches == ()
    assert result.steps == sum(isinstance(record, Step) for record in trace.records) > 200
    assert result.nodes == (1, 2, 3) == trace.nodes
    assert sum(isinstance(record, Start) for record in trace.records) == 4
    assert trace.name_of(2) == "n2"


@pytest.mark.costly
def test_truncated_trace_yields_a_valid_prefix(data: bytes) -> None:
    whole = read_trace(data)
    for size in range(len(data) - 3000, len(data), 71):
        part = read_trace(data[:size])
        assert part.records == whole.records[: len(part.records)]
        assert part.truncated or len(data[:size]) == size
        assert verify(part.records).verdict == "valid"


@pytest.mark.parametrize("junk", [b"", b"TERCETTR", b"TERCETTR\x05\0\0\0junk!", b"{}" * 100])
def test_non_trace_data_is_rejected(junk: bytes) -> None:
    with pytest.raises(BadTrace):
        read_trace(junk)


def test_other_format_version_is_rejected() -> None:
    with pytest.raises(BadTrace, match="has format 99"):
        read_trace(TraceEncoder().begin(Header(format_version=99)))


def test_damaged_record_is_rejected(data: bytes) -> None:
    start = len(TraceEncoder().begin(read_trace(data).header))
    with pytest.raises(BadTrace, match="record 1 cannot be decoded"):
        read_trace(data[: start + 4] + b"\xc1" + data[start + 5 :])


def changed(trace: Trace, position: int, **changes: object) -> tuple[Step | Start | Note, ...]:
    records = list(trace.records)
    records[position] = replace(records[position], **changes)
    return tuple(records)


def steps_of(trace: Trace) -> list[int]:
    return [place for place, record in enumerate(trace.records) if isinstance(record, Step)]


def test_modified_digest_effects_event_or_order_is_detected(data: bytes) -> None:
    trace = read_trace(data)
    place = next(
        place
        for place in steps_of(trace)
        if isinstance(record := trace.records[place], Step) and record.effects.entries
    )
    record = trace.records[place]
    assert isinstance(record, Step)
    other = replace(record.effects, hard_state=HardState(99))
    alterations: dict[str, dict[str, object]] = {
        "digest": {"digest": bytes(16)},
        "effects": {"effects": other},
        "order": {"sequence": record.sequence + 1},
    }
    for what, changes in alterations.items():
        (mismatch,) = verify(changed(trace, place, **changes)).mismatches
        assert (mismatch.position, mismatch.what) == (place, what)
    assert verify(changed(trace, place, event=Tick())).mismatches[0].position == place
    assert verify(changed(trace, place, event=Tick())).verdict == "invalid"


def test_modified_start_record_is_detected(data: bytes) -> None:
    trace = read_trace(data)
    place = max(place for place, record in enumerate(trace.records) if isinstance(record, Start))
    (mismatch,) = verify(changed(trace, place, hard_state=HardState(7, 0, 0))).mismatches
    assert (mismatch.position, mismatch.what, mismatch.sequence) == (place, "start", 0)


def test_node_is_skipped_after_a_mismatch_until_it_restarts(data: bytes) -> None:
    trace = read_trace(data)
    place = steps_of(trace)[0]
    result = verify(changed(trace, place, digest=bytes(16)))
    assert len(result.mismatches) == 1
    assert result.skipped > 0
    assert result.steps + result.skipped + 1 == len(steps_of(trace))


def test_steps_without_a_start_record_give_unknown(data: bytes) -> None:
    trace = read_trace(data)
    result = verify(record for record in trace.records if isinstance(record, Step))
    assert (result.verdict, result.steps) == ("unknown", 0)


def test_trace_from_a_modified_core_has_digest_mismatches() -> None:
    def eager(state: RaftState, event: object) -> tuple[RaftState, Effects]:
        """Planted bug: commit one entry more than is replicated."""
        after, effects = step(state, event)  # type: ignore[arg-type]
        if after.commit_index < after.log.last_index and after.commit_index > 1:
            after = replace(after, commit_index=after.commit_index + 1)
        return after, effects

    cluster = TracedCluster(step=eager)
    cluster.run(2500)
    cluster.propose(cluster.leader, b"a")
    cluster.run(50)
    cluster.propose(cluster.leader, b"b")
    trace = read_trace(bytes(cluster.data))
    assert {mismatch.what for mismatch in verify(trace.records).mismatches} == {"digest"}


def test_member_traces_merge_in_time_order(data: bytes) -> None:
    trace = read_trace(data)
    parts = [
        Trace(
            replace(trace.header, members=((node, f"n{node}"),)),
            tuple(record for record in trace.records if record.node == node),
            False,
        )
        for node in trace.nodes
    ]
    merged = merge(parts)
    assert merged.header.members == trace.header.members
    assert len(merged.records) == sum(record.node != 0 for record in trace.records)
    times = [record.time_ns for record in merged.records]
    assert times == sorted(times)
    assert verify(merged.records).verdict == "valid"
    assert merge([trace]) == trace


def received(sender: int, receiver: int, seconds: float) -> Step:
    event = Receive(HeartbeatReply(sender=sender, to=receiver, term=1))
    return Step(receiver, 1, int(seconds * 1e9), event, Effects(), b"")


RETURN = (received(1, 2, 0.01), received(2, 1, 5))  # n1's last message arrives; later, n1 has a step again


@pytest.mark.parametrize(("records", "gaps"), [
    pytest.param([received(1, 2, 5), received(1, 2, 6), received(1, 2, 8)], [1], id="runs without --trace"),
    pytest.param([received(1, 2, 0.01), received(1, 2, 0.02)], [], id="its last messages arrive"),
    pytest.param([received(1, 3, 0.01), received(1, 2, 9), received(1, 2, 9.01)], [], id="n2 was paused"),
    pytest.param([*RETURN, received(1, 2, 6), received(1, 2, 9)], [], id="returns"),
    pytest.param([*RETURN, silence_note(1, "n1", 9 * 10**9), received(1, 2, 9.01)], [], id="killed again"),
    pytest.param([Note(0, 0, "branch", ""), received(1, 2, 5), received(1, 2, 8)], [], id="in a branch"),
])  # fmt: skip
def test_silent_member_has_a_gap_if_its_messages_continue(records: list[Record], gaps: list[int]) -> None:
    trace = Trace(Header(), (silence_note(1, "n1", 0), *records), False)
    assert merge([trace]).members_with_gaps() == gaps


def test_replaced_members_get_unused_numbered_names(data: bytes) -> None:
    start = next(record for record in read_trace(data).records if isinstance(record, Start))
    others = ((8, "n3.2"), (9, "n3"))
    traces = [
        Trace(Header(members=(*others, (node, "n3"))), (replace(start, node=node, time_ns=time_ns),), False)
        for node, time_ns in ((4, 10**10), (5, 0))
    ]
    merged = merge(traces)
    assert merged.header.members == ((4, "n3"), (5, "n3.3"), (8, "n3.2"), (9, "n3.1"))
    assert [record.arguments for record in merged.records if isinstance(record, Note)] == [("n3.3",)]


def test_every_record_round_trips_through_msgpack(data: bytes) -> None:
    for record in read_trace(data).records:
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(record), type=type(record)) == record
