"""The sequence diagram and the states on the page of a failed test, in Chromium."""

from __future__ import annotations

from functools import partial

import pytest

from tercet.sim.recording.timeline import MessageEvent, MessageReadEvent, StateChange, StateEvent

from tests.support.plugins.tiers import nightly
from tests.support.reports.browser import needs_browser
from tests.support.reports.run.sequence_page import FRAMES, GEOMETRY_PROBLEMS, Page, write_page
from tests.support.reports.run.sequence_runs import disturbed_run, long_run, result_of
from tests.support.sim.search.remote_services import Deployment, failed_run, retried_payment

pytestmark = [needs_browser, pytest.mark.costly]

SHIFT = 8


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with Page(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


@pytest.fixture
def page(browser):
    yield browser
    assert browser.evaluate("problems") == []


@pytest.fixture(scope="module")
def disturbed(tmp_path_factory):
    return write_page(tmp_path_factory.mktemp("page"), disturbed_run())


def test_diagram_has_the_story_and_keeps_its_step_among_all_steps(page, disturbed):
    page.show(disturbed)
    assert "to myself" not in page.texts("#diagram li.send span")
    page.step_to("write('first') -> None")
    _, story_length = page.position
    page.show_every_step()
    assert page.position[1] > story_length
    assert page.texts("li.current span") == ["write('first') -> None"]
    assert "to myself" in page.texts("#diagram li.send span")


@pytest.mark.parametrize("width", [1400, 390])
def test_remote_calls_have_arrows_that_cover_no_text(page, tmp_path, width):
    result = failed_run(partial(retried_payment, deployment=Deployment()), "0,reset@0:b~remote-end1:a")
    page.show(write_page(tmp_path, result), width)
    assert page.texts("#diagram li.send.lost span") == ["Wallet.pay at 'main' for b returns"]
    assert page.texts("#diagram li.send b") == ["b > a", "a > b"] * 2
    assert page.evaluate(GEOMETRY_PROBLEMS) == []


def test_each_kind_of_message_has_its_arrow(page, disturbed):
    page.show(disturbed)
    page.show_every_step()
    for text, look, tip in [
        ("client > node1", "late", "head"),
        ("(duplicate", "duplicate", "head"),
        ("(lost)", "lost", "cross"),
        ("node4 > node4", "append", "head"),
        ("connect to port 7 (refused)", "lost", "cross"),
        ("(never read)", "held", "head"),
    ]:
        page.step_to(text)
        assert len(page.texts(f".flight.current.{look} .{tip}")) == 1, text
        assert page.evaluate("document.querySelector('.flight.current .path').getTotalLength()") > 20


@pytest.mark.parametrize("width", [360, nightly(768), 1400])
def test_no_label_overlaps_an_arrow_with_ten_hosts(page, disturbed, width):
    page.show(disturbed, width)
    assert len(page.texts("#lane-names b")) == 10
    page.step_to("client > node1")
    assert page.evaluate(GEOMETRY_PROBLEMS) == []
    page.show_every_step()
    for text in ("node4 > node4", "(never read)", "the test fails"):
        page.step_to(text)
        assert page.evaluate(GEOMETRY_PROBLEMS) == []


def test_states_follow_the_steps_in_both_directions(page, disturbed):
    page.show(disturbed)
    page.show_every_step()
    page.step_to("-> 'to myself'")
    assert page.texts(".host-card.active b") == ["node4"]
    assert page.texts("#states del") == ["'first'", "['first']"]
    assert page.texts("#states ins") == ["'to myself'", "['first', 'to myself']"]
    page.press("ArrowLeft")
    assert page.texts(".host-card.active .field") == ["value = 'first'", "log = ['first']"]
    assert page.texts("#states ins") == []
    page.step_to("(refused)")
    assert page.texts(".host-card.down") == ["node5down"]
    assert len(page.texts("#diagram .span.down")) == len(page.texts("#diagram .mark.crash")) == 1
    page.step_to("node5state after the restart: value 'first' -> None")
    assert page.texts(".host-card.down") == []
    assert page.texts("#states ins") == ["None", "[]"]


def test_story_has_the_changes_of_omitted_steps(page, disturbed):
    page.show(disturbed)
    assert "after 9 omitted steps" in page.texts("#now .when")[0]  # the first state of each replica
    assert page.texts(".host-card:nth-child(5) .earlier ins") == ["None", "[]"]
    page.step_to("fault: pause node6")
    assert page.texts(".earlier ins") == []
    assert page.texts(".host-card:nth-child(4) .field")[0] == "value = 'to myself'"
    assert page.texts(".host-card:nth-child(6) small") == ["pause node6"]


def test_long_value_has_only_its_difference_marked(page, tmp_path):
    values = [str([*range(20), last, 0]) for last in (100, 101)]
    changes = (StateChange("log[20]", "100", "101"),)
    events = [StateEvent(at=1, host="a", fields={"log": value}, changes=changes) for value in values]
    page.show(write_page(tmp_path, result_of(events)), fragment="#step-1")
    assert page.texts("#states :is(del, ins)") == ["100", "101"]


def test_keys_step_as_in_the_player(page, disturbed):
    page.show(disturbed)
    page.press("End")  # without the focus, it scrolls the page
    _, last = page.position
    assert page.position == (1, last)
    for key, modifiers, position in [
        ("ArrowRight", 0, 2),
        ("ArrowRight", SHIFT, 12),
        ("PageDown", 0, 13),
        ("ArrowUp", 0, 12),
        ("End", 0, last),
        ("ArrowRight", 0, last),
        ("ArrowLeft", 0, last - 1),
        ("Home", 0, 1),
    ]:
        page.press(key, modifiers)
        assert page.position == (position, last), key
    page.set_control("speed", "16", "change")
    page.press(" ")
    page.wait(f"document.getElementById('position').textContent === '{last} / {last}'")
    assert page.texts("#play") == ["▶ play"]


@pytest.mark.parametrize(("width", "point_at"), [(1400, Page.click), (360, Page.tap)], ids=["mouse", "touch"])
def test_buttons_rows_and_lines_of_the_story_move_the_cursor(page, disturbed, width, point_at):
    page.show(disturbed, width)
    for selector, position in [("#forward", 2), ("[data-row='4']", 5), ("#back", 4)]:
        point_at(page, selector)
        assert page.position[0] == position
    point_at(page, "#story li.call span")
    assert page.texts("#now .what") == ["write('first') ..."]


def test_contents_and_names_stay_text(page, tmp_path):
    text = "</script><!--<script><img src=x onerror=console.error(1)>%%DATA%%%%X%%&lt;"
    fields = {text: text, "__proto__": "1"}
    events = [
        MessageEvent(at=1, host=text, target="constructor", number=1, content=text, read_at=1),
        MessageReadEvent(at=1, host="constructor", number=1),
        StateEvent(at=1, host=text, fields=fields, changes=(StateChange(text, None, text),)),
    ]
    page.show(write_page(tmp_path, result_of(events)))
    page.show_every_step()
    page.step_to("state:")
    assert page.texts("#host option")[1:] == page.texts(".host-card b") == [text, "constructor"]
    assert page.texts("#lane-names b")[0].startswith("</s")
    assert page.texts("#diagram li.send span") == [text]
    assert page.texts(".field") == [f"{text} = {text}", "__proto__ = 1"]
    assert page.texts("img") == []
    assert page.texts("h2")[-1] == "Reproduce"


@pytest.mark.nightly
def test_every_step_of_a_long_run_is_reachable(page, tmp_path):
    file = write_page(tmp_path, long_run(messages=50_000))
    assert file.stat().st_size < 7e6
    page.show(file, fragment="#step-0")
    page.show_every_step()
    assert page.position == (1, 105_001)
    assert page.texts("li.current span") == ['["append", 1]']
    page.evaluate(f"diagram.scrollTop = diagram.scrollHeight / 2; {FRAMES}")
    assert '["append", 25005]' in page.texts("#diagram li span")
    assert len(page.texts("#diagram .flight.late")) == 1  # the first message passes by
    assert len(page.texts("#diagram *")) < 1000
    page.press("End")
    assert page.texts("li.current span") == ["the test fails with AssertionError: wrong"]
    assert page.texts(".field") == ["last = 50000"]
