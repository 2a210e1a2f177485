"""A reader of a failed test's page finds a step, reads all of it, and shares it. The tests use Chromium."""

from __future__ import annotations

from functools import partial
from itertools import product

import pytest

import tercet
from tercet.sim.recording.timeline import CrashEvent, FaultEvent, MessageEvent, MessageReadEvent, NoteEvent

from tests.support.reports.browser import needs_browser
from tests.support.reports.run.sequence_page import GEOMETRY_PROBLEMS, Page, write_page
from tests.support.reports.run.sequence_runs import long_run, result_of, two_leaders
from tests.support.sim.search.remote_services import Deployment, failed_run, finish, keep_serving

pytestmark = [needs_browser, pytest.mark.costly]
on_both_screens = pytest.mark.parametrize(
    "screen",
    [{"width": 1280, "height": 720, "scheme": "light"}, {"width": 390, "height": 844, "scheme": "dark"}],
    ids=["laptop", "phone"],
)

REPLICAS = ["replica-eu-west-1", "replica-eu-west-2"]
ZONES = ["{}-replica-of-the-{}-zone-in-europe-{}".format(*parts) for parts in product("ab", "xy", "12")]
WORDS = "你好\u3000👩\u200d💻"
LONG = " ".join(f"w{number:03}" for number in range(112)) + "."
SHOWN_STORIES = """[...document.querySelectorAll(".story")]
  .filter((story) => story.offsetHeight).map((story) => story.id).join()"""
CUT_TEXTS = """[...document.querySelectorAll("#lane-names b, #diagram li b")]
  .filter((item) => item.scrollWidth > item.clientWidth + 1 || item.scrollHeight > item.clientHeight + 1)
  .map((item) => item.textContent)"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with Page(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


@pytest.fixture
def page(browser):
    yield browser
    assert browser.evaluate("problems") == []
    assert browser.evaluate("document.documentElement.scrollWidth <= innerWidth")


@pytest.fixture(scope="module")
def long_page(tmp_path_factory):
    """A run of 10,000 steps, in which n7 is down at first."""
    crash = [
        FaultEvent(at=0, end=0, fault="kill", targets=("n7",)),
        CrashEvent(at=0, end=0.0005, host="n7", is_power_cut=False),
    ]
    return write_page(tmp_path_factory.mktemp("page"), result_of([*crash, *long_run(4800).timeline]))


@pytest.fixture(scope="module")
def leaders_page(tmp_path_factory):
    run = two_leaders(REPLICAS, [WORDS, "pay \u202e001", LONG, "lead"])
    return write_page(tmp_path_factory.mktemp("page"), run)


def test_address_has_the_step_and_the_filters(page, long_page):
    page.show(long_page)
    page.show_every_step()
    page.set_control("scrub", "1895", "input")
    page.open_again()
    assert page.position == (1896, 10_084)

    page.set_control("host", "n4", "change")
    page.search('d", 1')
    page.press("Enter")
    before = (page.position, page.texts("#now"))
    page.open_again()
    assert (page.position, page.texts("#now")) == before
    assert page.evaluate("[filter.value, host.value, search.value]") == ["all", "n4", 'd", 1']


def test_address_keeps_both_the_step_and_the_story_of_an_object(page, tmp_path):
    async def ask(db):
        await db.at("main").call(Mirror.reverse, "abc")

    async def test(world):
        Deployment().start(world, a=partial(keep_serving, Mirror()), b=ask)
        await finish(world)
        raise AssertionError

    def view():
        return page.evaluate(SHOWN_STORIES), page.position[0]

    page.show(write_page(tmp_path, failed_run(test)), fragment="#step-1&show=all")
    link = "#story a[href^='#story-']"
    story = page.evaluate(f"document.querySelector({link!r}).hash.slice(1)")
    page.click(link)
    assert page.evaluate("document.activeElement.id") == story
    page.evaluate("history.back()")
    page.wait(f"{SHOWN_STORIES} === 'story'")
    page.evaluate("history.forward()")
    page.wait(f"{SHOWN_STORIES} === {story!r}")
    page.open_again()
    assert view() == (story, 2)
    page.press("ArrowRight")
    page.open_again()
    assert view() == (story, 3)
    page.click(f"#{story} a[href='#story']")
    page.open_again()
    assert view() == ("story", 3)

    page.show(tmp_path / "page.html", fragment=f"#{story}")  # the link, opened in another tab
    page.press("ArrowRight")
    page.open_again()
    assert page.evaluate(SHOWN_STORIES) == story


def test_long_names_leave_a_phone_room_for_the_chosen_host_and_the_message(page, tmp_path):
    names = ["store-zurich-rack-01-a", "store-zurich-rack-01-b"]
    page.show(write_page(tmp_path, two_leaders(names, ["first", LONG, "lead"])), width=390, height=844)
    page.set_control("host", names[1], "change")
    page.search("w050")
    top, bottom = "querySelector('#now .what')", "getElementById('now')"
    room = f"document.{bottom}.getBoundingClientRect().bottom - document.{top}.getBoundingClientRect().top"
    assert page.evaluate(room) > 16
    assert page.evaluate("host.selectedOptions[0].label") == "store-zu…b"
    width = page.evaluate("host.offsetWidth")
    page.evaluate("host.style.cssText = 'flex: none; max-width: none'")
    assert page.evaluate("host.offsetWidth") == width


def test_address_follows_more_steps_than_a_browser_lets_it_change(page, tmp_path):
    page.show(write_page(tmp_path, long_run(1)), fragment="#step-0&show=all")
    page.evaluate("for (let count = 0; count < 210; count++) document.getElementById('first').click()")
    page.click("#forward")
    page.wait("location.hash === '#step-1&show=all'")


@pytest.mark.parametrize("fragment", ["#step-99999999", "#step-5&host=gone&show=%", "#step-5&text=absent"])
def test_address_of_another_run_opens(page, long_page, fragment):
    page.show(long_page, fragment=fragment)
    assert page.texts("#now .what") != []


@on_both_screens
def test_search_finds_a_message_which_stays_current_without_the_filter(page, long_page, screen):
    page.show(long_page, **screen)
    page.search("['Append',126]")
    assert page.texts("#diagram li span") == ['["append", 126]', 'reads ["append", 126]']
    assert page.evaluate("diagram.getBoundingClientRect().bottom < innerHeight")
    page.press("Home")  # it moves the caret
    page.press("Enter")
    assert page.position == (2, 2)
    page.search("absent")
    assert page.position == (0, 0)
    assert page.texts("#no-match:not([hidden])") == ["No step matches the filters."]
    page.click("#forward")
    page.click("#play")
    page.set_control("search", "", "input")
    assert page.texts("li.current span") == ['reads ["append", 126]']
    assert page.position[1] == 10_084


def test_host_has_its_messages_and_its_faults(page, long_page):
    page.show(long_page)
    page.show_every_step()
    page.set_control("host", "n7", "change")
    assert page.texts("#diagram li span")[:3] == ["fault: kill n7", "is killed", "starts again"]
    assert set(page.texts("#diagram li.send b")) == {"n4 > n7", "n7 > n0"}
    page.search("crash")
    assert page.texts("#diagram li span") == ["is killed"]


def test_line_of_the_story_removes_the_filters_that_hide_it(page, long_page):
    page.show(long_page, fragment="#step-0&show=all&host=n1&text=append")
    page.click("#story li.fault span")
    assert page.texts("li.current span") == ["fault: kill n7"]


def test_table_has_the_crash_and_reports_what_it_omits(page, long_page, tmp_path):
    page.show(long_page)
    assert page.texts("#events summary")[0].startswith("All events")
    assert page.texts("#events .warn td:last-child") == ["fault: kill n7", "is killed"]

    notes = [NoteEvent(at=number, host="a", text=f"note {number}") for number in range(10_100)]
    notes.insert(40, CrashEvent(at=40, end=40, host="a", is_power_cut=False))
    page.show(write_page(tmp_path, result_of(notes)))
    assert page.texts("#events summary")[0].startswith("10,001 of 10,102 events")
    first_rows = page.texts("#events tr:nth-child(-n + 4) td:last-child")
    assert first_rows == ["40 omitted", "is killed", "61 omitted", "note 101"]


@on_both_screens
def test_long_message_is_searched_and_shown_as_a_whole(page, leaders_page, screen):
    page.show(leaders_page, **screen)
    page.search("w050 w051")
    page.click("#show-whole")
    assert page.texts("dialog[open] pre") == [LONG]
    page.click("dialog button")
    assert page.texts("dialog[open]") == []


class Mirror:
    @tercet.remote
    async def reverse(self, text: str) -> str:
        return text[::-1]


def test_call_between_processes_has_its_whole_arguments_and_result(page, tmp_path):
    async def ask(db):
        await db.at("main").call(Mirror.reverse, WORDS + LONG)

    async def test(world):
        Deployment().start(world, a=partial(keep_serving, Mirror()), b=ask)
        await finish(world)
        raise AssertionError

    page.show(write_page(tmp_path, failed_run(test)))
    page.search("w050")
    page.click("#show-whole")
    assert page.texts("dialog pre") == [f"at('main').call(Mirror.reverse, '{WORDS}{LONG}') ..."]
    page.click("dialog button")
    page.search("050w")
    page.click("#show-whole")
    assert LONG[::-1] in page.texts("dialog pre")[0]


@on_both_screens
@pytest.mark.parametrize("names", [REPLICAS, ZONES], ids=["end", "anywhere"])
def test_similar_names_stay_distinct(page, tmp_path, names, screen):
    events = []
    for number, name in enumerate(names):
        events.append(MessageEvent(at=1, host=name, target=names[0], number=number, content="hi", read_at=1))
        events.append(MessageReadEvent(at=1, host=names[0], number=number))
    page.show(write_page(tmp_path, result_of(events)), fragment="#step-0&show=all", **screen)
    assert page.evaluate(CUT_TEXTS) == []
    assert len(set(page.texts("#lane-names b"))) == len(names)
    assert len(set(page.texts("#diagram li.send b"))) == len(names)
    assert page.evaluate(GEOMETRY_PROBLEMS) == []


def test_text_stays_text_and_a_change_of_direction_is_visible(page, leaders_page):
    page.show(leaders_page)
    page.show_every_step()
    assert page.texts("#diagram li.send span")[:2] == [WORDS, "pay \\u202e001"]
    assert f"motto = '{WORDS}'" in page.texts(".field")


def test_no_part_of_the_page_changes_the_direction_of_text(page, tmp_path):
    result = result_of([MessageEvent(at=1, host="a\u202e", target="b", number=1, content="\u2066")])
    result.error.args = ("wrong \u202e\n\x1b",)
    page.show(write_page(tmp_path, result))
    assert not set(page.texts("main")[0]) & set("\u202e\u2066\x1b")
    assert page.texts(".reason") == ["AssertionError: wrong \\u202e"]


@on_both_screens
def test_failed_invariant_has_the_states_of_the_terminal(page, leaders_page, screen):
    page.show(leaders_page, **screen)
    states = "".join(f"\n  {name} (leads=True, motto='{WORDS}')" for name in REPLICAS)
    assert f"The states:{states}\nthe invariant one_leader raised this" in page.texts("header")[0]
