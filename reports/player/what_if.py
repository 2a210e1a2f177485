"""What if? Another future of a trace, by commands of a transcript, through the shipped core.

The same functions answer in the local program (``reports.player.server``) and in a browser.
"""

from __future__ import annotations

import base64
import zlib

import msgspec

from tercet.core.trace import Trace, read_trace, write_trace
from tercet.sim.model.transcript import BadCommand, fork

from ..ablations import without
from ..trace.notes import down_at
from ..trace.view import View, view_of

__all__ = ["Branch", "Question", "Reply", "answer", "answer_packed", "what_if"]

#: A chain of more turns than anybody clicks, and commands of one turn.
MOST_TURNS = 100


class Branch(msgspec.Struct, frozen=True):
    """After record ``at`` of the trace so far these commands are done."""

    at: int
    do: tuple[str, ...]


class Question(msgspec.Struct, frozen=True):
    """What a page asks."""

    turns: tuple[Branch, ...]
    play: str = ""  # its name, where there are several


class Reply(msgspec.Struct, frozen=True, omit_defaults=True):
    """Either a problem in words, or the view of the new trace and its file in base64."""

    problem: str = ""
    view: View | None = None
    trace: str = ""


def what_if(trace: Trace, turns: tuple[Branch, ...]) -> Trace:
    """The trace up to each turn's step, and what comes of its commands.

    Raises:
        BadCommand: a command cannot be done there, or the core does not repeat the trace.
    """
    if len(turns) > MOST_TURNS or any(len(turn.do) > MOST_TURNS for turn in turns):
        raise BadCommand(f"too much at once: at most {MOST_TURNS} turns of {MOST_TURNS} commands")
    for turn in turns:
        play = fork(trace, turn.at, down_at(trace, turn.at), without)
        play.run(turn.do)
        records = trace.records[: turn.at + 1] + tuple(play.room.records)
        trace = msgspec.structs.replace(trace, records=records)
    return trace


def answer(trace: Trace, question: Question) -> Reply:
    """Answer a page."""
    try:
        found = what_if(trace, question.turns)
    except BadCommand as problem:
        return Reply(problem=str(problem))
    return Reply(view=view_of(found), trace=base64.b64encode(write_trace(found)).decode())


def answer_packed(trace: str, question: str) -> str:
    """The same with a trace as pages hold it (``reports.player.page.packed``) and JSON both ways."""
    whole = read_trace(zlib.decompress(base64.b64decode(trace)))
    return msgspec.json.encode(answer(whole, msgspec.json.decode(question, type=Question))).decode()
