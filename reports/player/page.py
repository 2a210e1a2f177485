"""The trace player: one self-contained HTML page that shows plays step by step.

A ``Play`` is a trace, perhaps with the scenes of a lesson; ``render_page`` puts plays, style and scripts
(the files in ``player/``) together. Nothing is loaded from anywhere, so the page can be mailed, archived and
opened offline.

For a page that holds it in a frame there are two functions in its window. ``tercet.go("#123")`` goes to step
123. ``tercet.show(view)`` shows what is going on now: ``view`` is ``view_of``'s result as JSON, of the same
members as before, and whoever watches the end stays at the end.
"""

from __future__ import annotations

import base64
import html
import re
import zlib
from collections.abc import Sequence
from functools import cache
from importlib import resources

import msgspec

from tercet.core.trace import Trace, write_trace
from tercet.sim.model.lab import LAB_WORLD

from ..ablations import WITHOUT
from ..i18n import LANGUAGES, Phrase, catalogue, say
from ..trace.view import View, view_of

__all__ = ["Play", "QuizAnswer", "SceneView", "Words", "packed", "play_of", "render_page", "render_player"]

#: A text in one language, or by language: ``{"en": ..., "zh": ...}``.
Words = str | dict[str, str]

_SCRIPTS = (
    "words", "past", "ring", "messages", "logs", "board", "lanes", "story", "course", "what_if", "core",
    "main",
)  # fmt: skip


class QuizAnswer(msgspec.Struct, frozen=True):
    """One of the answers to a question."""

    text: Words
    right: bool


class SceneView(msgspec.Struct, frozen=True, kw_only=True):
    """What a lesson says and asks about some steps. Steps are positions in the trace, from 0."""

    chapter: Words = ""  # begins one of that name
    say: Words = ""
    ask: Words = ""
    answers: tuple[QuizAnswer, ...] = ()  # as they are offered
    because: Words = ""
    first: int = 0
    stops: tuple[int, ...] = ()  # the steps shown; at least one
    picture: int = -1  # the stop that shows what came of steps that are not shown: nothing is said of it


class Play(msgspec.Struct, frozen=True, kw_only=True):
    """A trace to be shown, and what there is to say about it."""

    name: str  # in links
    title: Words
    view: View
    trace: str  # the trace's file, deflated, in base64: what "what if?" goes on from; "": nothing could
    about: Words = ""
    source: str = ""
    scenes: tuple[SceneView, ...] = ()
    exercises: tuple[Words, ...] = ()  # after the last scene
    notes: Words = ""  # for the speaker, shown when asked for


class _Page(msgspec.Struct, frozen=True):
    """All that the scripts are given."""

    title: Words
    plays: Sequence[Play]
    phrases: dict[str, dict[str, str]]
    rules: tuple[str, ...]
    language: str  # "": the browser's
    ask: str  # where "what if?" is answered; "": by the core in the browser
    core: str  # the file beside the page that holds that core; "": none


def play_of(trace: Trace, *, name: str = "trace", title: str = "") -> Play:
    """A trace as a play without scenes; ``title`` "" makes one of the trace's header."""
    ours = trace.header.world != LAB_WORLD
    return Play(name=name, title=title, view=view_of(trace, title=title), trace=packed(trace) if ours else "")


def packed(trace: Trace) -> str:
    """A trace's file in few characters."""
    return base64.b64encode(zlib.compress(write_trace(trace), 9)).decode()


def render_player(trace: Trace, *, title: str = "") -> str:
    """Render ``trace`` as a page.

    Args:
        trace: what to show; a hundred thousand steps are fine.
        title: the page's heading; "" makes one of the trace's header.
    """
    return render_page([play_of(trace, title=title)])


def render_page(
    plays: Sequence[Play],
    *,
    title: Words = "",
    language: str = "",
    ask: str = "",
    core: str = "",
    inside: str = "",
) -> str:
    """Render plays as one page; with several it opens with their list.

    Args:
        plays: at least one.
        title: of the list.
        language: "en" or "zh"; "" lets the browser choose.
        ask: the address that answers "what if?" (``reports.player.what_if``); "" leaves it to the browser.
        core: the name of a file beside the page with ``browser_core.core_script``, loaded when needed.
        inside: that script itself, to be part of the page.
    """
    phrases = {other: catalogue(other) for other in LANGUAGES if other != "en"}
    page = _Page(title, plays, phrases, tuple(WITHOUT), language, ask, core)
    heading: Phrase = _first(title) or _first(plays[0].title) or plays[0].view.title
    # "<" is escaped so that no text in the trace can end the script element.
    data = msgspec.json.encode(page).decode().replace("<", "\\u003c")
    parts = {
        "STYLE": _asset("style.css"),
        "SCRIPT": "\n".join(_asset(f"{name}.js") for name in _SCRIPTS),
        "TITLE": html.escape(say(heading)),
        "DATA": data,
        "CORE": f'<script type="text/plain" id="core">{inside}</script>\n' if inside else "",
    }
    return re.sub("%%([A-Z]+)%%", lambda place: parts[place[1]], _asset("page.html"))


def _first(words: Words) -> str:
    return words if isinstance(words, str) else next(iter(words.values()), "")


@cache
def _asset(name: str) -> str:
    return (resources.files(__package__) / "static" / name).read_text(encoding="utf-8").rstrip()
