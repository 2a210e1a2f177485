"""A story keeps what concerns its objects, admits what it omits, and hides no change."""

from __future__ import annotations

import re

import pytest

from tercet.sim.common.objects import Component, ObjectId
from tercet.sim.recording import timeline
from tercet.sim.recording.timeline import (
    CommandEvent,
    DecisionEvent,
    EntryEvent,
    EntryStage,
    FaultEvent,
    RequestEvent,
    TimelineEvent,
    ViolationEvent,
)
from tercet.sim.story.selection import LINES_MAX, tell_story
from tercet.sim.story.text import Labels, format_story

KEY = ObjectId.key("a")
LEASE = ObjectId.lease(7_587_884_612_345)


def request(at: float, call: str, outcome: str, *objects: ObjectId) -> RequestEvent:
    method, _, _ = call.partition(" ")
    return RequestEvent(
        at=at,
        began=at,
        end=at,
        member_api="grpc",
        host="c1",
        server="n1",
        call=call,
        outcome=outcome,
        pattern=method,
        is_read=method == "Range",
        objects=objects,
    )


def applied(at: float, host: str, result: str) -> EntryEvent:
    return EntryEvent(
        at=at,
        host=host,
        stage=EntryStage.APPLIED,
        index=9,
        term=2,
        command="put",
        result=result,
        objects=(KEY,),
    )


def due(at: float, lease: ObjectId) -> DecisionEvent:
    objects = (lease, ObjectId.component(Component.LEASES, "n1"))
    decision = f"{lease} is due"
    return DecisionEvent(at=at, host="n1", component=Component.LEASES, decision=decision, objects=objects)


def story_lines(events: list[TimelineEvent], *subjects: ObjectId) -> list[str]:
    events = [ViolationEvent(at=100.0, violation="it is wrong", objects=subjects), *events]
    return format_story(tell_story(events), Labels(events))


@pytest.mark.parametrize(
    ("first", "second", "overlaps"),
    [
        (KEY, ObjectId.prefix("a"), True),
        (ObjectId.key("b"), ObjectId.key("a", "b"), False),
        (ObjectId.key("z"), ObjectId.key("a", "\0"), True),
        (ObjectId.key("a", "c"), ObjectId.key("b", "d"), True),
        (ObjectId.component(Component.READS), ObjectId.component(Component.READS, "n1"), True),
        (ObjectId.component(Component.READS, "n2"), ObjectId.component(Component.READS, "n1"), False),
        (ObjectId.watch("c1", "a"), KEY, False),
    ],
)
def test_objects_overlap_as_ranges_do_in_etcd(first: ObjectId, second: ObjectId, overlaps: bool) -> None:
    assert first.overlaps(second) == second.overlaps(first) == overlaps


def test_early_write_outlasts_a_thousand_later_calls() -> None:
    events: list[TimelineEvent] = [request(1.0, "Put a", "ok", KEY)]
    for number in range(500):
        events.append(request(2 + number / 10, "Put b", "ok", ObjectId.key("b")))
        events.append(request(2 + number / 10, "Range a", f"revision {number}", KEY))
    story = tell_story([ViolationEvent(at=100.0, violation="it is wrong", objects=(KEY,)), *events])
    calls = [line.events[0].call for line in story.lines if isinstance(line.events[0], RequestEvent)]
    assert len(story.lines) <= LINES_MAX
    assert set(calls) == {"Put a", "Range a"}
    assert len(calls) + sum(line.omitted_before for line in story.lines) == 501


def test_omitted_command_counts_as_a_call_even_if_it_changes_nothing() -> None:
    objects = (ObjectId.machine("job"),)
    commands = [
        CommandEvent(
            at=at, host="n1", method="job.claim", client="a", client_call=f"claim({at})", objects=objects
        )
        for at in range(100)
    ]
    story = tell_story([*commands, timeline.TestEndEvent(at=100.0, violation="it is wrong", objects=objects)])
    shown = [line for line in story.lines if isinstance(line.events[0], CommandEvent)]
    assert len(shown) < len(commands) == len(shown) + sum(line.omitted_before for line in story.lines)


def test_equal_reads_are_folded_but_not_across_a_change() -> None:
    reads = [request(at, "Range a", "'1'", KEY) for at in (1.0, 2.0, 4.0, 5.0)]
    text = "\n".join(story_lines([*reads[:2], applied(3.0, "n1", "writes a"), *reads[2:]], KEY))
    assert text.index("(2 times, the last at 2.000)") < text.index("writes a")
    assert text.index("writes a") < text.index("(2 times, the last at 5.000)")


def test_value_that_returns_is_shown_again() -> None:
    reads = [request(at, "Range a", value, KEY) for at, value in ((1.0, "'1'"), (2.0, "'2'"), (3.0, "'1'"))]
    assert sum("Range a" in line for line in story_lines([*reads], KEY)) == 3


def test_member_that_applies_late_or_differently_has_its_own_line() -> None:
    events = [
        applied(1.0, "n1", "x"),
        applied(1.0, "n2", "x"),
        applied(1.0, "n3", "y"),
        applied(2.0, "n4", "x"),
    ]
    actors = [line.partition("applies")[0].split()[1:] for line in story_lines([*events], KEY)[1:-1]]
    assert actors == [["n1", "n2"], ["n3"], ["n4"]]


@pytest.mark.parametrize(
    ("server", "lines"),
    [
        ("n2", ["1.000 n1 applies", "1.001 c1 > n2 Range", "1.002 n2 applies"]),
        ("n3", ["1.000 n1 n2 applies (n2 at 1.002)", "1.001 c1 > n3 Range"]),
    ],
)
def test_shared_line_keeps_the_order_of_each_member_and_gives_a_late_time(
    server: str, lines: list[str]
) -> None:
    read = request(1.001, "Range a", "old", KEY)
    read.server = server
    story = story_lines([applied(1.0, "n1", "x"), read, applied(1.002, "n2", "x")], KEY)
    assert [" ".join(re.sub(r" entry.*-> x| a -> old", "", line).split()) for line in story[1:-1]] == lines


def test_story_whose_shared_lines_are_split_keeps_its_length() -> None:
    events: list[TimelineEvent] = []
    for at in range(30):
        own = DecisionEvent(
            at=at + 0.001,
            host="n2",
            component=Component.LEASES,
            decision=f"step {at}",
            pattern=str(at),
            objects=(KEY,),
        )
        events += (applied(at, "n1", str(at)), own, applied(at + 0.002, "n2", str(at)))
    for event in events:
        event.is_suspect = True
    story = tell_story([ViolationEvent(at=100.0, violation="it is wrong", objects=(KEY,)), *events])
    times = [event.at for line in story.lines for event in line.events]
    assert times == sorted(times)
    assert LINES_MAX - 2 <= len(story.lines) <= LINES_MAX


def test_story_of_a_key_follows_its_lease_and_not_the_others() -> None:
    events: list[TimelineEvent] = [request(1.0, f"Put a, {LEASE}", "ok", KEY, LEASE), due(2.0, LEASE)]
    events += (due(3.0 + number, ObjectId.lease(number)) for number in range(1, 50))
    text = "\n".join(story_lines(events, KEY))
    assert "Put a, lease L1" in text
    assert text.count(" is due") == text.count("lease L1 is due") == 1
    assert f"L1 = {LEASE.name}" in text


def test_every_fault_is_listed_and_nothing_after_the_violation() -> None:
    faults = [
        FaultEvent(at=1.0 + number, end=2.0 + number, fault="kill", targets=("n1",)) for number in range(40)
    ]
    text = "\n".join(story_lines([*faults, request(101.0, "Put a", "ok", KEY)], KEY))
    story, _, further = text.partition("Further faults:")
    assert all(f" {fault.at:.3f}  " in story or f" {fault.at:.3f}" in further for fault in faults)
    assert "Put a" not in text


def test_earlier_violation_is_part_of_the_story() -> None:
    earlier = ViolationEvent(at=2.0, violation="it differs", objects=(LEASE,))
    lines = story_lines([earlier, due(1.0, LEASE), request(3.0, "Put a", "ok", KEY)], KEY)
    assert [line.split()[-1] for line in lines[1:5]] == ["due", "differs", "ok", "wrong"]


def test_unusual_request_stands_out_among_many_about_a_busy_key() -> None:
    methods = [f"Method{number % 30}" for number in range(900)]
    events = [
        request(2 + number / 10, f"{method} a", str(number), KEY) for number, method in enumerate(methods)
    ]
    lines = story_lines([request(0.5, "Put a", "ok", KEY), request(1.0, "Rare a", "ok", KEY), *events], KEY)
    assert any("Rare a" in line for line in lines)
    assert any("-> 899" in line for line in lines)
