"""The HTML of a story has the terminal's lines, and links each object to its own story."""

from __future__ import annotations

import re

from tercet.reports.run.story import render_stories
from tercet.sim.common.objects import ObjectId
from tercet.sim.recording.timeline import FaultEvent, RequestEvent, TimelineEvent, ViolationEvent
from tercet.sim.story.selection import tell_story
from tercet.sim.story.text import Labels, format_story

from tests.support.reports.run.story_lines import page_lines, section_of, terminal_lines

LEASE = ObjectId.lease(7587884612)


def request(at: float, call: str, *objects: ObjectId) -> RequestEvent:
    return RequestEvent(
        at=at,
        began=at,
        end=at,
        member_api="grpc",
        host="c1",
        server="n1",
        call=call,
        outcome="ok",
        pattern=call,
        objects=objects,
    )


EVENTS: list[TimelineEvent] = [
    ViolationEvent(
        at=5.0, violation="<a> is lost", expected="'<1>'", seen="none", objects=(ObjectId.key("a"),)
    ),
    request(1.0, "Put a, value 'a/b', lease 7587884612", ObjectId.key("a"), LEASE),
    FaultEvent(at=2.0, end=3.0, fault="pause", targets=("n1",)),
    request(2.5, "Put other", ObjectId.key("other")),
    request(3.5, "LeaseRevoke 7587884612", LEASE),
]


def test_page_has_the_lines_of_the_terminal() -> None:
    story = tell_story(EVENTS)
    page = render_stories(story, EVENTS)
    assert page_lines(page) == terminal_lines("\n".join(format_story(story, Labels(EVENTS))))
    assert page_lines(page)[-3:] == ["> 5.000 VIOLATION: <a> is lost", "expected: '<1>'", "seen: none"]
    assert "data-step" not in page


def test_object_links_to_its_story_which_links_back() -> None:
    page = render_stories(tell_story(EVENTS), EVENTS, lambda event: round(event.at))
    (put,) = re.findall(r'data-step="1">1.000</a>.*?<span>(.*?)</span>', section_of(page, "story"))
    links = {text: anchor for anchor, text in re.findall(r'<a href="#(.*?)".*?>(.*?)</a>', put)}
    assert list(links) == ["a", "L1"] and put.count("<a ") == 2
    lease_story = section_of(page, links["L1"])
    assert "The story of lease L1" in lease_story and 'href="#story"' in lease_story
    assert "3.500 c1 > n1 LeaseRevoke L1 -> ok" in page_lines(page, links["L1"])
    assert "Put other" not in lease_story


def test_number_of_stories_is_bounded_and_no_link_dangles() -> None:
    keys = [ObjectId.key(f"k{number}") for number in range(200)]
    events: list[TimelineEvent] = [ViolationEvent(at=300.0, violation="wrong", objects=(keys[-1],))]
    for number in range(1, len(keys)):
        events.append(request(number, f"Txn k{number - 1} k{number}", keys[number - 1], keys[number]))
    page = render_stories(tell_story(events), events)
    sections = re.findall('<section class="story" id="(.*?)"', page)
    assert len(sections) == 61
    assert set(re.findall('href="#(.*?)"', page)) == set(sections)
