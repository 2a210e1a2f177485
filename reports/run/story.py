"""Render the story of a failure (``sim.story``) as HTML, with the same lines as in the terminal.

Each object in a line links to a story of its own. All stories are in the page, and the style sheet shows the
one that the URL's fragment names. The back button and the keyboard therefore work without a script.
"""

from __future__ import annotations

import re
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from html import escape
from typing import Final

from tercet.sim.common.objects import ObjectId, ObjectKind
from tercet.sim.recording.timeline import (
    DecisionEvent,
    Importance,
    LogEvent,
    StepEvent,
    TimelineEvent,
    ViolationEvent,
)
from tercet.sim.story.selection import Story, StoryLine, tell_story
from tercet.sim.story.text import (
    SECONDS,
    Clock,
    Labels,
    format_other_faults,
    format_story,
    heading_of,
    legend_of,
    line_text,
)

from .chart import shortened

_MAIN_ANCHOR: Final = "story"
#: These bound the size of the page and the time to write it. Further objects have no link.
_OBJECT_STORIES_MAX: Final = 60
_EVENTS_MAX: Final = 30_000  # that the stories of all objects together choose from
#: Nearly every line has new objects of these kinds, so they get their stories last.
_NUMEROUS_KINDS: Final = (ObjectKind.ENTRY, ObjectKind.REVISION)
#: A line that does not mention such an object gets no tag for it, because the tags would bury the text.
_UNTAGGED_KINDS: Final = (*_NUMEROUS_KINDS, ObjectKind.KEY, ObjectKind.CLIENT)
_TAGS_MAX: Final = 3  # of one line
_TAG_CHARS_MAX: Final = 48
_WORD_START: Final = re.compile(r"(?<![\w/.-])\S")
_SAME_WORD: Final = re.compile(r"[\w/*-]|\.\w")  # after a mention, this continues a longer name


def render_stories(
    story: Story,
    events: Sequence[TimelineEvent],
    step_of: Callable[[TimelineEvent], int] | None = None,
    clock: Clock = SECONDS,
) -> str:
    """Return the HTML of a story and of the stories of its objects. It needs ``page/style.css``.

    Args:
        story: The result of ``tell_story(events)``.
        step_of: Returns the step of the trace that a click on an event's line opens. None without a player.
    """
    labels = Labels(events, clock)
    number_labels(story, labels)
    legend = legend_of(story, labels)

    object_stories = _object_stories(story, events)
    anchors = {item: f"{_MAIN_ANCHOR}-{number}" for number, item in enumerate(object_stories, 1)}
    writer = _Writer(labels, anchors, step_of)
    sections = [writer.section(_MAIN_ANCHOR, story, legend)]
    no_labels = Labels(())  # only the legend of the main story lists the labels
    for item, object_story in object_stories.items():
        sections.append(writer.section(anchors[item], object_story, legend_of(object_story, no_labels)))
    return f'<div class="stories">{"".join(sections)}</div>'


def number_labels(story: Story, labels: Labels) -> None:
    """Give the labels the numbers that they have in the terminal. Call this before any other use of them.

    A label such as "L1" gets its number at its first mention, so this formats the story once.
    """
    format_story(story, labels)


def _object_stories(story: Story, events: Sequence[TimelineEvent]) -> dict[ObjectId, Story]:
    """Return the stories of the objects in ``story``, then of those in their stories, up to the limits."""
    index = _EventIndex(events)
    stories: dict[ObjectId, Story] = {}
    waiting = deque(_objects_in(story))
    seen = set(waiting)
    events_left = _EVENTS_MAX
    while waiting and len(stories) < _OBJECT_STORIES_MAX:
        item = waiting.popleft()
        candidates = index.events_for(item)
        # This object gets no story, but a later one with fewer events may still fit.
        if len(candidates) > events_left:
            continue
        events_left -= len(candidates)
        stories[item] = tell_story(candidates, [item])
        unseen_objects = [other for other in _objects_in(stories[item]) if other not in seen]
        seen.update(unseen_objects)
        waiting += unseen_objects
    return stories


def _objects_in(story: Story) -> list[ObjectId]:
    """Return the objects of a story without duplicates, starting with its subjects and its last lines."""
    in_lines = (item for line in reversed(story.lines) for item in line.events[0].objects)
    objects = dict.fromkeys((*story.subjects, *in_lines))
    return sorted(objects, key=lambda item: item.kind in _NUMEROUS_KINDS)


class _EventIndex:
    """Finds the events that the story of one object chooses from, without reading all events of the run."""

    def __init__(self, events: Sequence[TimelineEvent]) -> None:
        self._events = events
        self._common = [position for position, event in enumerate(events) if _concerns_all_objects(event)]
        self._positions: dict[ObjectKind, dict[ObjectId, list[int]]] = defaultdict(lambda: defaultdict(list))
        for position, event in enumerate(events):
            for item in event.objects:
                self._positions[item.kind][item].append(position)

    def events_for(self, item: ObjectId) -> list[TimelineEvent]:
        """Return the events that touch an object, or the keys of a watch, and those that concern all."""
        positions = {*self._common, *self._touching(item)}
        if item.kind == ObjectKind.WATCH:
            positions.update(self._touching(ObjectId.key(item.name, item.end)))
        return [self._events[position] for position in sorted(positions)]

    def _touching(self, item: ObjectId) -> Iterator[int]:
        for other, positions in self._positions[item.kind].items():
            if item.overlaps(other):
                yield from positions


def _concerns_all_objects(event: TimelineEvent) -> bool:
    if isinstance(event, StepEvent | DecisionEvent | LogEvent):
        return event.importance == Importance.MILESTONE
    return event.kind in ("fault", "crash", "error", "lost") or (event.kind == "member" and not event.objects)


class _Writer:
    """Writes the sections of one page.

    Args:
        anchors: The ID of the section of each object that has a story.
    """

    def __init__(
        self,
        labels: Labels,
        anchors: Mapping[ObjectId, str],
        step_of: Callable[[TimelineEvent], int] | None,
    ) -> None:
        self._labels = labels
        self._anchors = anchors
        self._step_of = step_of

    def section(self, anchor: str, story: Story, legend: Iterable[str]) -> str:
        """Return a story with its heading, its legend and the faults that it has no room for."""
        heading = escape(heading_of(story, self._labels))
        back = "" if anchor == _MAIN_ANCHOR else f'<p><a href="#{_MAIN_ANCHOR}">← Back to the failure</a></p>'
        lines = "".join(map(self._list_item, story.lines))
        if self._anchors and anchor == _MAIN_ANCHOR:
            legend = [*legend, "Click an object, such as a key or a client, to see its story."]
        notes = "".join(f'<p class="quiet">{escape(sentence)}</p>' for sentence in legend)
        if story.other_faults:
            summary, *faults = format_other_faults(story.other_faults, self._labels.clock)
            items = "".join(f"<li>{escape(fault.strip())}</li>" for fault in faults)
            notes += f"<details><summary>{escape(summary.rstrip(':'))}</summary><ul>{items}</ul></details>"
        content = f"<h2>{heading}</h2>{back}<ol>{lines}</ol>{notes}"
        return f'<section class="story" id="{anchor}" tabindex="-1">{content}</section>'

    def _list_item(self, line: StoryLine) -> str:
        """Render a line as a list item, with links to its trace step and to the stories of its objects."""
        event = line.events[0]
        columns = line_text(line, self._labels)
        objects = [item for item in event.objects if item in self._anchors]
        time = self._labels.clock.format(columns.at)
        css_class = f"{event.kind} marked" if columns.is_marked else event.kind
        attributes = f'class="{css_class}"'
        if self._step_of is not None:
            step = self._step_of(event)
            attributes += f' data-step="{step}"'
            time = f'<a href="#step-{step}" data-step="{step}">{time}</a>'
        actor = escape(columns.actor)
        clients = [item for item in objects if item.kind == ObjectKind.CLIENT]
        if clients:
            actor = self._link(clients[0], columns.actor)
        omitted = f"+{line.omitted_before}" if line.omitted_before else ""
        text, unmentioned = self._with_links(columns.text, objects)
        details = self._tags(unmentioned) + _expectation(event, self._labels)
        if columns.warning:
            details += f"<strong>{escape(columns.warning)}</strong>"
        return (
            f"<li {attributes}><small>{omitted}</small><time>{time}</time><b>{actor}</b>"
            f"<div><span>{text}</span>{details}</div></li>"
        )

    def _with_links(self, text: str, objects: Sequence[ObjectId]) -> tuple[str, list[ObjectId]]:
        """Return the HTML of a text with links for its objects, and the objects that it does not mention."""
        spellings = {self._spelling(item): item for item in reversed(objects)}  # the first object wins
        spellings.pop("", None)  # the objects that no line can mention
        mentioned = set()
        html = ""
        position = 0
        for begin, spelling in _mentions(text, spellings):
            html += escape(text[position:begin]) + self._link(spellings[spelling], spelling)
            position = begin + len(spelling)
            mentioned.add(spellings[spelling])
        return html + escape(text[position:]), [item for item in objects if item not in mentioned]

    def _spelling(self, item: ObjectId) -> str:
        """Return the words with which a line mentions an object, or "" if it has none."""
        name = self._labels.apply(item.name)
        match item.kind:
            case ObjectKind.CLIENT:
                return ""
            case ObjectKind.WATCH:
                return "Watch"
            case ObjectKind.KEY if item.end:
                return self._labels.apply(str(item)).removeprefix("keys ")
        # A bare number could as well be a value or a term.
        return f"{item.kind} {name}" if name.isdigit() else name

    def _tags(self, objects: Iterable[ObjectId]) -> str:
        """Return links for objects that a line touches without mentioning them."""
        tagged = [item for item in objects if item.kind not in _UNTAGGED_KINDS][:_TAGS_MAX]
        links = (
            self._link(item, shortened(self._labels.apply(str(item)), _TAG_CHARS_MAX)) for item in tagged
        )
        return "".join(f" <em>{link}</em>" for link in links)

    def _link(self, item: ObjectId, text: str) -> str:
        title = escape(shortened(str(item), _TAG_CHARS_MAX))
        return f'<a href="#{self._anchors[item]}" title="{title}">{escape(text)}</a>'


def _mentions(text: str, spellings: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Yield each position at which a spelling occurs as a whole. The key "a" does not occur in "a/b"."""
    longest_first = tuple(sorted(spellings, key=len, reverse=True))
    previous_end = 0
    for word in _WORD_START.finditer(text):
        begin = word.start()
        is_inside_previous_mention = begin < previous_end
        if is_inside_previous_mention or not text.startswith(longest_first, begin):
            continue
        for spelling in longest_first:
            if text.startswith(spelling, begin) and not _SAME_WORD.match(text, begin + len(spelling)):
                yield begin, spelling
                previous_end = begin + len(spelling)
                break


def _expectation(event: TimelineEvent, labels: Labels) -> str:
    """Return what a violation's check has expected and seen, or "" for any other event."""
    if not isinstance(event, ViolationEvent) or not event.expected:
        return ""
    expected = escape(labels.apply(event.expected))
    seen = escape(labels.apply(event.seen))
    return f"<dl><dt>expected</dt><dd>{expected}</dd><dt>seen</dt><dd>{seen}</dd></dl>"
