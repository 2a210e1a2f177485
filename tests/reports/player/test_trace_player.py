"""Tests for the trace player: the view model, the page, and its behavior in a browser."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from tercet.core.trace import Note, Step, Trace, merge, read_trace
from tercet.reports.i18n import render_phrase
from tercet.reports.trace.svg import render_still
from tercet.reports.trace.view import view_of

from tests.support.core.traced_cluster import TracedCluster
from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.player_page import render_player

SHIFT = 8

# -- the view -------------------------------------------------------------------------------------


def test_view_has_one_step_per_record(trace: Trace) -> None:
    view = view_of(trace)
    assert len(view.steps) == len(trace.records)
    assert [name for name, _ in view.nodes] == ["n1", "n2", "n3"]
    assert render_phrase(dict(view.facts)["replay"]) == "matches the production core"


def test_messages_depart_before_arrival_and_some_are_lost(trace: Trace) -> None:
    view = view_of(trace)
    arrived = [flight for flight in view.flights if flight.arrived >= 0]
    assert all(flight.left < flight.arrived for flight in arrived)
    assert all(view.steps[flight.arrived].node == flight.to for flight in arrived)
    assert 0 < len(view.flights) - len(arrived) < len(arrived)
    received = [step for step in view.steps if step.kind == "receive"]
    assert [step.flight for step in received if step.flight < 0] == []


def test_view_deltas_produce_equal_logs(trace: Trace) -> None:
    logs: dict[int, list[str]] = {0: [], 1: [], 2: []}
    commits = {0: 0, 1: 0, 2: 0}
    for step in view_of(trace).steps:
        change: dict[str, Any] = step.change
        if "cut" in change:
            del logs[step.node][change["cut"] :]
            logs[step.node] += [label for _, label in change["add"]]
        commits[step.node] = change.get("commit", commits.get(step.node, 0))
    assert logs[0] == logs[1] == logs[2] == ["no-op", "x=1", "x=2", "x=3", "no-op", "y=1", "y=2"]
    assert [commits[node] for node in (0, 1, 2)] == [7, 7, 7]


def test_diverging_step_is_marked(trace: Trace) -> None:
    place = next(at for at, record in enumerate(trace.records) if isinstance(record, Step))
    records = list(trace.records)
    records[place] = replace(records[place], digest=bytes(16))
    view = view_of(replace(trace, records=tuple(records)))
    assert view.steps[place].mismatch.startswith("digest")
    assert render_phrase(dict(view.facts)["replay"]).startswith("differs")
    commits = [step.change["commit"] for step in view.steps if "commit" in step.change]
    assert 7 in commits


def test_view_names_a_real_member_that_ran_without_a_recording() -> None:
    cluster = TracedCluster()
    cluster.run(6000)
    trace = read_trace(bytes(cluster.data))
    files = []
    for node in trace.nodes:
        records = tuple(record for record in trace.records if record.node == node)
        files.append(Trace(replace(trace.header, world="real"), records, truncated=False))
    assert "incomplete" not in dict(view_of(merge(files)).facts)
    files[0] = replace(files[0], records=files[0].records[:1])
    omission = "n1 appears to be down, but sends messages: its trace has a gap, or the clocks differ"
    assert render_phrase(dict(view_of(merge(files)).facts)["incomplete"]) == omission


# -- the page -------------------------------------------------------------------------------------


def test_page_is_self_contained_and_embeds_trace(trace: Trace) -> None:
    page = render_player(trace, title="a <title> & more")
    assert "%%" not in page
    assert not re.search(r'(src|href)\s*=\s*"|@import|url\(|https?://(?!www\.w3\.org/2000/svg)', page)
    assert "<title>a &lt;title&gt; &amp; more</title>" in page
    data = re.search(r'<script type="application/json" id="data">(.*?)</script>', page, re.DOTALL)
    assert data is not None
    assert len(json.loads(data.group(1))["plays"][0]["view"]["steps"]) == len(trace.records)


def test_trace_text_cannot_close_script_element(trace: Trace) -> None:
    note = Note(0, 0, "other", "</script><script>alert(1)</script>")
    page = render_player(replace(trace, records=(*trace.records, note)))
    assert page.count("</script>") == 3


def test_rendering_is_deterministic(trace: Trace) -> None:
    assert render_player(trace) == render_player(trace)
    assert render_still(trace) == render_still(trace)


def test_svg_is_well_formed_and_shows_election(trace: Trace) -> None:
    picture = render_still(trace, title="one & two")
    root = ElementTree.fromstring(picture)
    texts = ["".join(node.itertext()) for node in root.iter("{http://www.w3.org/2000/svg}text")]
    assert "one & two" in texts
    assert {"n1", "n2", "n3", "leader, term 1"} <= set(texts)
    notes = [at for at, record in enumerate(trace.records) if isinstance(record, Note)]
    fault = next(at for at in notes if trace.records[at].node == 0)
    assert "⚡ cut off: n1" in "".join(ElementTree.fromstring(render_still(trace, fault)).itertext())


def test_empty_trace_renders(trace: Trace) -> None:
    nothing = replace(trace, records=())
    ElementTree.fromstring(render_still(nothing))
    assert dict(view_of(nothing).facts)["replay"] == "nothing to replay"
    assert render_player(nothing)


# -- in a browser ---------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory, trace_bytes: bytes) -> Iterator[Browser]:
    from tercet.core.trace import read_trace

    directory = tmp_path_factory.mktemp("browser")
    file = directory / "player.html"
    file.write_text(render_player(read_trace(trace_bytes)), encoding="utf-8")
    with Browser(directory / "profile") as browser:
        browser.open(file.as_uri())
        yield browser


def position(page: Browser) -> int:
    return int(page.evaluate("document.body.dataset.step"))


def roles(page: Browser) -> dict[str, str]:
    nodes = "[...document.querySelectorAll('.node')].map(node => [node.dataset.node, node.dataset.role])"
    return dict(page.evaluate(nodes))


def choose(page: Browser, name: str, value: int, event: str = "change") -> None:
    """Set a form control and dispatch its event, as user input would."""
    page.evaluate(
        f"(control => {{ control.value = {value}; control.dispatchEvent(new Event('{event}')) }})"
        f"(document.getElementById('{name}'))"
    )


def click(page: Browser, name: str) -> None:
    page.evaluate(f"document.getElementById('{name}').click()")


#: Serializes the visible state of the members, logs and messages.
VISIBLE_STATE = """[...document.querySelectorAll('.node')].map(node => JSON.stringify(node.dataset)).join()
    + [...document.querySelectorAll('.flight')].map(flight => flight.outerHTML).join()
    + document.querySelector('.logs').innerHTML"""


@needs_browser
def test_stepping_back_restores_previous_state(page: Browser) -> None:
    click(page, "first")
    assert roles(page) == {"n1": "follower", "n2": "down", "n3": "down"}
    seen = [page.evaluate(VISIBLE_STATE)]
    for _ in range(12):
        page.press("ArrowRight")
        seen.append(page.evaluate(VISIBLE_STATE))
    assert roles(page)["n1"] == "leader"
    assert len(set(seen)) == len(seen)
    for expected in reversed(seen[:-1]):
        click(page, "back")
        assert page.evaluate(VISIBLE_STATE) == expected
    click(page, "forward")
    assert position(page) == 1


@needs_browser
def test_last_step_shows_final_logs(page: Browser) -> None:
    page.press("End")
    assert roles(page) == {"n1": "follower", "n2": "leader", "n3": "follower"}
    committed = "row.querySelectorAll('.cell.committed').length"
    rows = page.evaluate(f"[...document.querySelectorAll('.log')].map(row => {committed})")
    assert rows == [7, 7, 7]
    assert page.evaluate("document.querySelector('[data-node=n2]').dataset.term") == "2"


@needs_browser
def test_slider_event_list_and_filter_share_cursor(page: Browser) -> None:
    choose(page, "scrub", 20, "input")
    scrubbed = position(page)
    page.press("ArrowRight", SHIFT)
    assert position(page) > scrubbed
    page.evaluate("[...document.querySelectorAll('#events li')][3].click()")
    clicked = position(page)
    choose(page, "filter", 0)
    assert position(page) == clicked
    page.press("ArrowRight")
    assert position(page) == clicked + 1
    choose(page, "filter", 2)


@needs_browser
def test_in_flight_messages_and_rejections_are_shown(page: Browser) -> None:
    click(page, "first")
    for _ in range(3):
        page.press("ArrowRight")
    labels = page.evaluate("[...document.querySelectorAll('.flight text')].map(t => t.textContent)")
    assert labels == ["PreVote", "PreVote"]
    text = page.evaluate("document.getElementById('events').textContent")
    assert "The response is for a request that is no longer pending." in text


@needs_browser
def test_playback_advances_and_pauses(page: Browser) -> None:
    click(page, "first")
    choose(page, "speed", 16)
    page.press(" ")
    # Pause from inside the page: a click sent by the test could arrive after the end and restart playback.
    page.evaluate("""new Promise(paused => (function look() {
        if (Number(document.body.dataset.step) <= 20) return setTimeout(look);
        document.getElementById("play").click();
        paused();
    })())""")
    assert page.evaluate("document.getElementById('play').textContent") == "▶ play"


@needs_browser
def test_theme_button_toggles_background(page: Browser) -> None:
    background = "getComputedStyle(document.body).backgroundColor"
    before = page.evaluate(background)
    click(page, "theme")
    assert page.evaluate(background) != before
    click(page, "theme")
    assert page.evaluate(background) == before
