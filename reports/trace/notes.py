"""What the notes of a trace mean for the picture: who went down, and which links are cut."""

from __future__ import annotations

import re
from itertools import combinations

from tercet.core.trace import Note, Start, Trace

from ..i18n import Phrase, numbered

__all__ = ["Links", "down_at", "falls", "note_text"]

#: Notes whose end is a list of names, or of sides: cut off: n1, n2.
_TITLED = re.compile(r"(cut off|parted|hears nothing|from now on without|over): (.*)", re.DOTALL)
#: A property of Raft's figure 3, or of reads, and how it was broken (``sim.checkers.invariants``).
_BROKEN = re.compile(
    r"(election safety|leader append-only|log matching|leader completeness|state machine safety"
    r"|read linearizability): (.*)",
    re.DOTALL,
)
_LOST = re.compile(r"lost: (\S+)->(\S+) .*")
_TOLD = re.compile(
    r"(\S+) (crashes|loses power|loses its disk|falls silent|stops: .*|is started with an empty disk)"
)
#: Faults of the simulated world that cut the named members off from the others
#: (``sim.faults.catalog.KINDS``).
_PARTING = ("partition", "isolate", "isolate-leader")


def note_text(text: str) -> Phrase:
    """A note as a phrase: what is known gets a template, the rest is said as it is."""
    if found := _TITLED.fullmatch(text):
        return f"{found[1]}: {{0}}", found[2]
    if found := _BROKEN.fullmatch(text):
        return "{0}: {1}", found[1], numbered(found[2])
    if found := _LOST.fullmatch(text):
        return "a message from {0} to {1} is lost", found[1], found[2]
    if found := _TOLD.fullmatch(text):
        return f"{{0}} {found[2]}", found[1]
    return numbered(text) if text.isascii() and text[:1].isdigit() else text


class Links:
    """Which links are cut while the notes of a trace go by.

    Args:
        places: name -> position of each member.
    """

    def __init__(self, places: dict[str, int]) -> None:
        self._places = places
        self._cut: dict[str, frozenset[tuple[int, int]]] = {}  # by the text of the fault

    def note(self, note: Note) -> tuple[tuple[int, int], ...] | None:
        """The links that are cut from now on, as pairs in order; None when the note changes nothing."""
        before = self.cut
        if note.text == "all links work":
            self._cut.clear()
        elif note.kind == "heal":
            self._cut.pop(note.text, None)
        elif note.kind == "fault" and (pairs := self._pairs(note.text)):
            if note.text.startswith(("cut off: ", "parted: ")):
                self._cut.clear()  # the new one takes the place of the old
            self._cut[note.text] = pairs
        return None if self.cut == before else self.cut

    @property
    def cut(self) -> tuple[tuple[int, int], ...]:
        """All cut links now."""
        return tuple(sorted(frozenset().union(*self._cut.values())))

    def _pairs(self, text: str) -> frozenset[tuple[int, int]]:
        kind, _, rest = text.partition(" ")
        if text.startswith("parted: "):
            sides = [self._named(side) for side in text.removeprefix("parted: ").split("|")]
        elif kind in _PARTING or text.startswith("cut off: "):
            gone = self._named(rest)
            sides = [gone, [place for place in self._places.values() if place not in gone]]
            if text.startswith("cut off: "):
                sides = [[place] for place in gone] + sides[1:]
        else:
            return frozenset()
        crossing = ((one, two) for a, b in combinations(sides, 2) for one in a for two in b)
        return frozenset((min(pair), max(pair)) for pair in crossing)

    def _named(self, text: str) -> list[int]:
        return [self._places[word] for word in re.split(r"[\s,]+", text) if word in self._places]


def down_at(trace: Trace, at: int) -> tuple[int, ...]:
    """The nodes that do not run after record ``at``, though they once did."""
    fallen = falls(trace)
    down: dict[int, None] = {}
    for position, record in enumerate(trace.records[: at + 1]):
        down.update(dict.fromkeys(fallen.get(position, ())))
        if not isinstance(record, Note):
            down.pop(record.node, None)
    return tuple(down)


def falls(trace: Trace) -> dict[int, list[int]]:
    """Which nodes went down by which note: the one that names them (or all) after their last record."""
    found: dict[int, list[int]] = {}
    latest: dict[int, int] = {}  # the first note about a node since its last record
    lives: dict[int, None] = {}
    names = {node: trace.name_of(node) for node in trace.nodes}
    for position, record in enumerate(trace.records):
        if isinstance(record, Note):
            if record.kind not in ("crash", "fault"):
                continue
            words = re.split(r"[\s,]+", record.text)
            for node, name in names.items():
                if record.node == node or name in words or words[0].endswith("-all"):
                    latest.setdefault(node, position)
            continue
        fall = latest.pop(record.node, None)
        if isinstance(record, Start):
            if fall is not None and record.node in lives:
                found.setdefault(fall, []).append(record.node)
            lives[record.node] = None
    for node, position in sorted(latest.items()):  # down for good
        note = trace.records[position]
        if isinstance(note, Note) and note.kind == "crash":
            found.setdefault(position, []).append(node)
    return found
