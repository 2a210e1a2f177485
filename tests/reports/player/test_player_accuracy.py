"""Check in Chromium that what the player shows agrees with the core, the text timeline and its own URL."""

from __future__ import annotations

import re
from collections.abc import Iterator

import msgspec
import pytest

import tercet
from tercet.core.trace import Conditions, Note, Trace, read_trace
from tercet.reports.lessons.lesson import course, load_lesson
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.page import play_of
from tercet.reports.player.what_if import Branch, WhatIfRequest, what_if
from tercet.reports.trace.text import lines_of
from tercet.reports.trace.view import view_of
from tercet.sim.model.transcript.messages import MessageTracker
from tercet.sim.recording.timeline import NoteEvent
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test

from tests.support.plugins.tiers import nightly, nightly_except
from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.showing import showing, text_of

_CLICK = "dispatchEvent(new MouseEvent('click', { bubbles: true }))"
_HAS_BRANCH = "document.querySelectorAll('.board').length === 2"


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile"), 1366, 768) as browser:
        yield browser


def failed_run(fault: str = "") -> tuple[SimulationResult, Trace]:
    """Run a test that writes and then fails. ``fault`` is a method of the world, which hits a follower."""

    async def test(world: tercet.SimulatedWorld) -> None:
        if fault:
            getattr(world, fault)(next(name for name in world.members if name != world.leader))
        async with tercet.connect(f"{world.leader}:2379") as db:
            await db.put("a", "b")
            world.note("written")
            await db.put("a", "c")
        raise AssertionError("the test fails")

    parts: list[bytes] = []
    result = run_test(test, WorldConfig(members=3, clients=0, limit=60), read_plan("0"), parts.append)
    assert isinstance(result.error, AssertionError)
    return result, read_trace(b"".join(parts))


# -- the verdict, step numbers and times ----------------------------------------------------------


@pytest.mark.costly
@pytest.mark.parametrize(("fault", "down", "paused"), [("", 0, 0), ("crash", 1, 0), ("pause", 0, 1)])
def test_verdict_has_only_the_faults_of_the_run(fault: str, down: int, paused: int) -> None:
    _, trace = failed_run(fault)
    verdict = trace.records[-1]
    assert isinstance(verdict, Note) and verdict.kind == "verdict"
    assert verdict.conditions is not None
    assert (len(verdict.conditions.down), len(verdict.conditions.paused)) == (down, paused)
    assert sum(len(step.downs) for step in view_of(trace).steps) == down


@needs_browser
def test_steps_and_times_are_those_of_the_timeline_and_of_trace_show(page: Browser) -> None:
    result, trace = failed_run()
    (note,) = (event for event in result.timeline if isinstance(event, NoteEvent) and event.text == "written")
    (line,) = (line for line in lines_of(trace) if line.endswith("written"))
    number, seconds = line.split()[:2]
    last = list(lines_of(trace))[-1].split()[0]
    assert float(seconds) == pytest.approx(note.at, abs=1e-6)
    with showing(page, play_of(trace), trace):
        assert text_of(page, "#now .what") == "the test starts"
        page.evaluate(f"tercet.go('#{number}')")
        assert text_of(page, "#now .what").endswith("written")
        assert text_of(page, "#now .when") == f"{note.at:.3f} s · step {number} of {last}"
        assert text_of(page, "#events .current .t") == f"{note.at:.3f} s"
        assert text_of(page, "#position") == f"{number} / {last}"
        assert "step" not in text_of(page, "header")
        page.press("End")
        assert text_of(page, "#position") == f"{last} / {last}"
        assert page.evaluate("document.querySelectorAll('.node.down').length") == 0


def test_times_of_a_campaign_count_from_the_start_of_the_simulation() -> None:
    """A campaign's timeline does so too, and its trace has no origin note."""
    _, trace = failed_run()
    records = [record for record in trace.records if not isinstance(record, Note)]
    first_line = next(lines_of(msgspec.structs.replace(trace, records=tuple(records))))
    assert float(first_line.split()[1]) == pytest.approx(records[0].time_ns / 1e9, abs=1e-6)
    assert records[0].time_ns > 1000


# -- messages -------------------------------------------------------------------------------------


def lose_each_drawn_message(page: Browser, trace: Trace, shown: Trace | None = None) -> int:
    """Check that "it is lost" loses the clicked message, for each arrow from the current stop on.

    ``shown`` is the branch of ``trace`` that the page shows, if any. Return the number of arrows.
    """
    shown = shown or trace
    tracker = MessageTracker(shown.header)
    conditions = Conditions()
    for record in shown.records:
        conditions = conditions.after(record)
        tracker.add(record, conditions)
    clicks = page.evaluate("checks.requestLosses()")
    for number, request in {(click["message"], click["request"]) for click in clicks}:
        *earlier, turn = msgspec.json.decode(request, type=WhatIfRequest).turns
        branch = what_if(trace, (*earlier, Branch(turn.at, turn.do[:1])))
        loss = branch.records[-1]
        assert isinstance(loss, Note)
        assert loss.lost == tracker.sent[number].message, request
    return len(clicks)


LESSONS = [lesson.name for lesson in course()]


@needs_browser
@pytest.mark.parametrize("name", nightly_except(LESSONS, {"replication", "snapshots", "membership"}))
def test_each_message_of_a_lesson_can_be_lost(page: Browser, name: str) -> None:
    run = play_lesson(load_lesson(name))
    with showing(page, play_view(run), run.trace):
        arrows = lose_each_drawn_message(page, run.trace)
    assert arrows > 0 or name != "replication"


@needs_browser
@pytest.mark.parametrize("fault", [nightly(""), "crash", nightly("pause")])
def test_each_message_of_a_simulated_test_can_be_lost(page: Browser, fault: str) -> None:
    """Such a trace reports no losses, and ends with messages in flight."""
    _, trace = failed_run(fault)
    with showing(page, play_of(trace), trace):
        assert lose_each_drawn_message(page, trace) > 5


@needs_browser
def test_each_message_of_a_reordered_link_can_be_lost(page: Browser) -> None:
    run = play_lesson(load_lesson("replication"))
    end = len(run.trace.records) - 1
    commands = ("settle", "propose n1 a", "propose n1 b", "late n1->n2", "duplicate n1->n3", "go 3")
    with showing(page, play_view(run), run.trace):
        page.evaluate(f"tercet.go('#replication/1?{end}:{','.join(commands)}')")
        page.wait(_HAS_BRANCH)
        assert lose_each_drawn_message(page, run.trace, what_if(run.trace, (Branch(end, commands),))) > 10


# -- the URL of a branch, and the legend ----------------------------------------------------------


@needs_browser
def test_url_of_a_branch_opens_at_the_same_stop(page: Browser) -> None:
    run = play_lesson(load_lesson("replication"))
    with showing(page, play_view(run), run.trace):
        page.evaluate("tercet.go('#replication/13')")
        page.evaluate(f"document.querySelector('.flight.arrived .head').{_CLICK}")
        page.evaluate(f"document.querySelector('#pop button').{_CLICK}")
        page.wait(_HAS_BRANCH)
        assert "is lost" in text_of(page, "#now")
        page.press("PageDown")
        position = text_of(page, "#position")
        assert position.startswith("3 / ")
        picture = text_of(page, "main")
        page.wait("location.hash.includes('/3?')")
        address = page.evaluate("location.href")
        page.open("about:blank")
        page.open(address)
        page.wait(_HAS_BRANCH)
        assert (text_of(page, "#position"), text_of(page, "main")) == (position, picture)


@needs_browser
def test_only_a_member_with_an_election_timer_is_offered_its_timeout(page: Browser) -> None:
    run = play_lesson(load_lesson("replication"))
    with showing(page, play_view(run), run.trace):
        page.evaluate("tercet.go('#replication/13')")
        for role in ("leader", "follower"):
            page.evaluate(f"document.querySelector('.node[data-role={role}]').{_CLICK}")
            assert "it crashes" in text_of(page, "#pop")
            assert ("election timeout" in text_of(page, "#pop")) == (role == "follower")


@needs_browser
def test_legend_explains_the_symbols_in_both_languages(page: Browser) -> None:
    run = play_lesson(load_lesson("membership"))
    meaning = "document.querySelector('#legend {}').closest('dt').nextElementSibling.textContent"
    with showing(page, play_view(run), run.trace):
        page.evaluate(f"document.getElementById('show-legend').{_CLICK}")
        assert "different term" in page.evaluate(meaning.format(".cell.differs"))
        assert "applied" in page.evaluate(meaning.format(".cell .mark"))
        assert "election timer" in page.evaluate(meaning.format('.clock:not([style*="none"])'))
        assert "~n4\nAdd n4 as a learner" in text_of(page, "#legend")
        assert page.evaluate("checks.findOverlaps()") == []
        page.evaluate(f"document.querySelector('#legend button').{_CLICK}")
        page.press("l")
        page.press("?")
        meanings = page.evaluate("[...document.querySelectorAll('#legend dd')].map(row => row.textContent)")
        assert len(meanings) > 20
        assert [text for text in meanings if not re.search("[\u4e00-\u9fff]", text)] == []
