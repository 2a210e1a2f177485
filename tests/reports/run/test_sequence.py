"""The steps of a sequence diagram, and their place in the page of a failed test."""

from __future__ import annotations

import json
import re
from functools import partial

import pytest

from tercet.reports.run.sequence import NONE, sequence_of
from tercet.reports.run.sequence_limits import encode_diagram, fit_sequence
from tercet.reports.run.sequence_names import short_names
from tercet.reports.run.sequence_page import sequence_section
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

from tests.support.reports.run.sequence_runs import long_run, page_of, result_of


def sequence_for(events):
    all_events = events_of(result_of(events))
    return sequence_of(all_events, tell_story(all_events), ["unused", "b"])


def diagram_of(*events):
    return sequence_for(events).diagram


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


@pytest.mark.parametrize(
    ("names", "labels"),
    [
        (["replica-eu-west-1", "replica-eu-west-12", "client"], ["replica…1", "replica…12", "client"]),
        (["replica-eu-west-1", "replica-us-west-1"], ["repli…eu…1", "repli…us…1"]),
        (["red-storage-node", "blue-storage-node"], ["red-s…node", "blue…node"]),
        (["a" * 30, "a" * 31, "a" * 32], ["aaaaaaaaa…", "aaaaaaaa…a", "aaaaaaa…aa"]),
    ],
)
def test_short_names_keep_what_differs(names, labels):
    assert short_names(names) == labels


def test_large_run_shortens_the_texts_outside_its_story_first():
    texts = [f"{number}{'<' * 5000}" for number in range(100)]
    message = partial(MessageEvent, host="a", target="b", content="<")
    sends = [message(at=at, read_at=at, number=at, whole_content=text) for at, text in enumerate(texts, 1)]
    sequence = sequence_for(sends)
    assert fit_sequence(sequence) == sequence
    diagram, _, complete_from = fit_sequence(sequence, bytes_max=1_000_000)
    assert len(encode_diagram(diagram)) <= 1_000_000
    assert complete_from is None
    assert "[4,041 characters omitted]" in diagram.texts[diagram.steps[0].text]
    assert diagram.texts[diagram.steps[99].text] == texts[99]


def test_larger_run_keeps_its_story_its_last_steps_and_their_states():
    def lines(diagram, indexes):
        """Return each step with the text of its read, and with the states of all hosts after it."""
        texts = diagram.texts
        states = {}
        result = []
        for step in diagram.steps:
            states = states | {(step.host, texts[name]): text and texts[text] for name, text in step.fields}
            read = None if step.read == NONE else texts[diagram.steps[step.read].text]
            result.append((step.at, texts[step.kind], texts[step.text], read, states))
        return [result[index] for index in indexes]

    crash = CrashEvent(at=0, end=0.0005, host="a", is_power_cut=False)
    whole = sequence_for([crash, state(0.0005, "1"), state(0.0005, "2"), *long_run(500).timeline])
    fitted = fit_sequence(whole, bytes_max=10_000)
    diagram = fitted.diagram
    assert len(encode_diagram(diagram)) <= 10_000
    assert lines(diagram, diagram.story) == lines(whole.diagram, whole.diagram.story)
    assert lines(diagram, range(-150, 0)) == lines(whole.diagram, range(-150, 0))
    assert diagram.spans == whole.diagram.spans
    assert max(fitted.positions.values()) == len(diagram.steps) - 1
    assert f"Before {fitted.complete_from:.3f} s" in sequence_section(fitted)
