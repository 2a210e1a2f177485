"""The steps of a sequence diagram, and their place in the page of a failed test."""

from __future__ import annotations

import json
import re

from tercet.reports.run.sequence import NONE, sequence_of
from tercet.sim.recording.timeline import (
    CallEvent,
    CrashEvent,
    FaultEvent,
    HealEvent,
    MessageEvent,
    MessageReadEvent,
    NoteEvent,
    StateChange,
    StateEvent,
)
from tercet.sim.search.failure_report import events_of
from tercet.sim.story.selection import tell_story

from tests.support.reports.run.sequence_runs import page_of, result_of


def diagram_of(*events):
    all_events = events_of(result_of(events))
    return sequence_of(all_events, tell_story(all_events), ["unused", "b"]).diagram


def kinds_of(diagram):
    return " ".join(diagram.texts[step.kind] for step in diagram.steps)


def state(at, value):
    changes = () if value is None else (StateChange("x", None, value),)
    return StateEvent(at=at, host="a", fields={"x": value}, changes=changes)


def test_call_returns_after_its_response_and_before_the_next_call():
    diagram = diagram_of(
        CallEvent(at=1, end=2, host="a", call="get()", outcome="-> 1"),
        MessageEvent(at=1.99, host="b", target="a", number=1, content="1", read_at=2),
        MessageReadEvent(at=2, host="a", number=1),
        CallEvent(at=2, host="a", call="put()"),
    )
    assert diagram.hosts == ["b", "a"]
    assert kinds_of(diagram) == "call send read return call error"
    assert [diagram.texts[diagram.steps[step].text] for step in (0, 3)] == ["get() ...", "get() -> 1"]
    assert diagram.steps[1].read == 2
    assert [(span.first, span.end) for span in diagram.spans] == [(0, 3), (4, NONE)]


def test_immediate_restart_is_between_the_old_state_and_the_new_process():
    crash = CrashEvent(at=2, end=2, host="a", is_power_cut=False)
    note = NoteEvent(at=2, host="a", text="restarts node")
    diagram = diagram_of(state(1, "1"), crash, state(2, None), note, state(2, "0"))
    assert kinds_of(diagram) == "state crash state restart note state error"


def test_killed_host_that_loses_power_is_down_once():
    diagram = diagram_of(
        CrashEvent(at=1, end=2, host="a", is_power_cut=False),
        CrashEvent(at=2, end=3, host="a", is_power_cut=True),
        NoteEvent(at=4, text="later"),
    )
    assert kinds_of(diagram) == "crash crash restart note error"
    assert diagram.steps[2].at == 3
    assert [(span.kind, span.first, span.end) for span in diagram.spans] == [("down", 0, 2)]


def test_fault_lasts_until_its_own_heal():
    diagram = diagram_of(
        FaultEvent(at=1, end=4, fault="pause", targets=("a",)),
        FaultEvent(at=2, end=3, fault="pause", targets=("a",)),
        HealEvent(at=3, fault="pause", targets=("a",)),
        HealEvent(at=4, fault="pause", targets=("a",)),
    )
    assert [(span.first, span.end) for span in diagram.spans] == [(0, 3), (1, 2)]
    assert diagram.story == [0, 1, 2, 3, 4]


def test_page_without_messages_and_states_has_no_script():
    page = page_of(result_of([NoteEvent(at=1, host="a", text="hello")]))
    assert not re.search("<script|sequence|data-step=|%%", page)


def test_page_has_only_the_modules_that_the_diagram_imports():
    (import_map,) = re.findall('<script type="importmap">(.*?)</script>', page_of(result_of([state(1, "1")])))
    shared = [name for name in json.loads(import_map)["imports"] if not name.startswith("run/")]
    assert shared == ["player/arrows.js", "player/dom.js", "player/geometry.js", "player/transport.js"]
