"""Fit a sequence diagram into a page of bounded size.

A run that is too large first loses the middle of its long texts, and then its early steps. The steps of the
story stay, and their texts are the last to be shortened.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from typing import Final

import msgspec
from msgspec.structs import replace

from tercet.sim.recording.timeline import WHOLE_CHARS, without_middle

from .sequence import NONE, Diagram, RunSequence, Step

DATA_BYTES_MAX: Final = 20_000_000
#: The characters of a text outside and inside the story, in the order in which they are tried.
_TEXT_LIMITS: Final = (
    *((chars, WHOLE_CHARS) for chars in (WHOLE_CHARS, 30_000, 10_000, 3000, 1000, 300)),
    (300, 3000),
)


def encode_diagram(diagram: Diagram) -> bytes:
    """Return JSON without a "<", so that a message can neither close a script element nor open a comment."""
    return msgspec.json.encode(diagram).replace(b"<", b"\\u003c")


def fit_sequence(sequence: RunSequence, bytes_max: int = DATA_BYTES_MAX) -> RunSequence:
    """Return a sequence whose encoded diagram has at most ``bytes_max``, unless its story alone has more."""
    for chars, story_chars in _TEXT_LIMITS:
        diagram = _with_shorter_texts(sequence.diagram, chars, story_chars)
        size = len(encode_diagram(diagram))
        if size <= bytes_max:
            return sequence._replace(diagram=diagram)
    shortened = sequence._replace(diagram=diagram)
    last_count = len(diagram.steps)
    while size > bytes_max and last_count:
        last_count = int(last_count * 0.95 * bytes_max / size)
        sequence = _with_last_steps(shortened, last_count)
        size = len(encode_diagram(sequence.diagram))
    return sequence


def _with_shorter_texts(diagram: Diagram, chars: int, story_chars: int) -> Diagram:
    of_story = {diagram.steps[index].text for index in diagram.story}
    texts = [
        without_middle(text, story_chars if index in of_story else chars)
        for index, text in enumerate(diagram.texts)
    ]
    return replace(diagram, texts=texts)


def _with_last_steps(sequence: RunSequence, count: int) -> RunSequence:
    """Keep the story and the last steps. A host gets one step for each series of changes that it loses."""
    diagram = sequence.diagram
    kept = sorted({*diagram.story, *range(len(diagram.steps) - count, len(diagram.steps))})
    texts = {"": 0}

    def number(text: str) -> int:
        return texts.setdefault(text, len(texts))

    def copy(step: Step) -> Step:
        """Return a step whose texts are indexes in ``texts``."""
        old = diagram.texts
        words = {name: number(old[getattr(step, name)]) for name in ("kind", "text", "look", "remark")}
        fields = [(number(old[name]), text and number(old[text])) for name, text in step.fields]
        return replace(step, fields=tuple(fields), **words)

    steps: list[Step] = []
    origins: list[int] = []  # the old index of each of them
    for index in kept:
        start = origins[-1] + 1 if origins else 0
        for origin, change in _merged_changes(diagram.steps, start, index):
            steps.append(replace(copy(replace(change, text=0)), text=number("state after omitted changes")))
            origins.append(origin)
        steps.append(copy(diagram.steps[index]))
        origins.append(index)

    def moved(index: int) -> int:
        """Return the new index of a step, or that of the next one that is kept."""
        return NONE if index == NONE else bisect_left(origins, index)

    for step in steps:
        step.read = moved(step.read)
    spans = [replace(span, first=moved(span.first), end=moved(span.end)) for span in diagram.spans]
    rest = replace(
        diagram,
        texts=list(texts),
        steps=steps,
        spans=[span for span in spans if span.first != span.end or span.kind != "call"],
        story=list(map(moved, diagram.story)),
    )
    positions = {event: min(moved(index), len(steps) - 1) for event, index in sequence.positions.items()}
    return RunSequence(rest, positions, complete_from=diagram.steps[-max(count, 1)].at)


def _merged_changes(steps: list[Step], start: int, end: int) -> list[tuple[int, Step]]:
    """Return each host's last change in a range, by index, with the fields of its earlier ones too."""
    fields: dict[int, dict[int, int | None]] = defaultdict(dict)
    latest: dict[int, int] = {}
    for index in range(start, end):
        step = steps[index]
        if step.fields:
            fields[step.host].update(step.fields)
            latest[step.host] = index
    return [
        (index, replace(steps[index], fields=tuple(fields[steps[index].host].items())))
        for index in sorted(latest.values())
    ]
