"""The trace player: a self-contained HTML page that shows traces step by step.

A ``Play`` is a trace, optionally with the stages of a lesson. ``render_page`` combines plays with the style
sheet and scripts in ``static/``. The page loads no external resources, so it can be mailed, archived and
opened offline.

An embedding page can call two functions on the frame's window. ``tercet.go("#123")`` jumps to step 123.
``tercet.show(view)`` replaces the view with a newer one: ``view`` is the result of ``view_of`` as JSON, for
the same members. A cursor at the last step moves to the new last step; any other stays at its event.
A key in the frame does not reach that page, so Escape posts the message "close-player" to it.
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
from ..i18n import LANGUAGES, Phrase, catalog, render_phrase
from ..trace.view import View, view_of
from .modules import import_map
from .running import Frame, opening

#: A plain string, or a mapping from language to string: ``{"en": ..., "zh": ...}``.
LocalizedText = str | dict[str, str]

#: The ``StageView.picture`` of a stage in which every stop describes its step.
NO_PICTURE = -1


class Choice(msgspec.Struct, frozen=True):
    """One choice of a multiple-choice question."""

    text: LocalizedText
    correct: bool


class StageView(msgspec.Struct, frozen=True, kw_only=True):
    """The caption and question of a stage. Steps are 0-based positions in the trace."""

    chapter: LocalizedText = ""  # starts a chapter with this title
    caption: LocalizedText = ""
    question: LocalizedText = ""
    choices: tuple[Choice, ...] = ()  # in display order
    explanation: LocalizedText = ""
    difference: LocalizedText = ""  # from the Raft paper; replaces the differences of the stage's steps
    first: int = 0
    stops: tuple[int, ...] = ()  # the steps shown; never empty
    picture: int = NO_PICTURE  # the stop that shows the result of hidden steps; it has no step description
    is_marked: bool = False  # its only stop is the first step that differs with and without a rule
    hidden: tuple[str, ...] = ()  # the parts of the picture that the lesson has not introduced yet


class ClientCall(msgspec.Struct, frozen=True):
    """A client's call in a failed lab run. ``called`` and ``returned`` are step numbers; 0 means never."""

    client: str
    operation: str
    called: int
    returned: int = 0
    result: str = ""


class FailureView(msgspec.Struct, frozen=True, kw_only=True):
    """The violation at the last step of a lab run."""

    detail: str
    hint: LocalizedText
    source: Phrase  # of the rule, in the paper or the thesis
    warning: str
    command: str  # repeats the run
    calls: tuple[ClientCall, ...]


class Play(msgspec.Struct, frozen=True, kw_only=True):
    """A trace to display, with its optional lesson texts."""

    name: str  # used in URLs
    title: LocalizedText
    view: View
    trace: str  # deflated trace file in base64, for what-if branches; "" disables them
    about: LocalizedText = ""
    source: str = ""
    stages: tuple[StageView, ...] = ()
    exercises: tuple[LocalizedText, ...] = ()  # shown after the last stage
    notes: LocalizedText = ""  # speaker notes, shown on request
    failure: FailureView | None = None  # the page opens at the violation


class RuleView(msgspec.Struct, frozen=True, kw_only=True):
    """A rule that has a switch."""

    name: str  # a key of ``WITHOUT``
    source: LocalizedText
    rule: LocalizedText
    without: LocalizedText  # what the switch changes, and why that is harmful
    harm: LocalizedText  # what a client sees
    play_without: str  # the name of the play that shows the harm
    play_with: str  # the name of the play with the same events and all rules


class RuleGroupView(msgspec.Struct, frozen=True):
    """The rules under one heading."""

    title: LocalizedText
    rules: tuple[RuleView, ...]


class RuleIndex(msgspec.Struct, frozen=True):
    """The list of rules at ``#rules/``, and the plays to which it and the switches link."""

    groups: tuple[RuleGroupView, ...]
    remarks: tuple[tuple[LocalizedText, LocalizedText], ...]  # text and source, for rules without a switch
    plays: tuple[Play, ...]


class _Page(msgspec.Struct, frozen=True):
    """The data embedded in the page for its scripts."""

    title: LocalizedText
    plays: Sequence[Play]
    phrases: dict[str, dict[str, str]]
    rules: tuple[str, ...]
    rule_index: RuleIndex | None
    language: str  # "" uses the browser's language
    what_if_url: str  # URL of the what-if endpoint; "" uses the in-browser core
    core: str  # file next to the page that contains the in-browser core; "" if none
    opening: tuple[Frame, ...]  # of the running cluster; empty in a page with one play


def play_of(trace: Trace, *, name: str = "trace", title: str = "") -> Play:
    """Return a play without stages. An empty ``title`` is derived from the trace header."""
    replayable = trace.header.world != LAB_WORLD
    return Play(
        name=name, title=title, view=view_of(trace, title=title), trace=packed(trace) if replayable else ""
    )


def packed(trace: Trace) -> str:
    """Return the trace file, deflated and base64-encoded."""
    return base64.b64encode(zlib.compress(write_trace(trace), 9)).decode()


def render_page(
    plays: Sequence[Play],
    *,
    title: LocalizedText = "",
    language: str = "",
    what_if_url: str = "",
    core: str = "",
    inside: str = "",
    rule_index: RuleIndex | None = None,
) -> str:
    """Render ``plays`` as one page. With several plays, it opens on a running cluster and their list.

    Args:
        plays: At least one play.
        title: The heading of the list.
        language: "en" or "zh"; "" uses the browser's language.
        what_if_url: The what-if endpoint (``reports.player.what_if``); "" uses the in-browser core.
        core: Name of a file next to the page that contains ``pyodide_bundle.core_script``, loaded on demand.
        inside: The same script, to embed in the page.
        rule_index: Lets each switch show what breaks. None offers only the switches.
    """
    phrases = {other: catalog(other) for other in LANGUAGES if other != "en"}
    frames = opening() if len(plays) > 1 else ()
    page = _Page(title, plays, phrases, tuple(WITHOUT), rule_index, language, what_if_url, core, frames)
    heading: Phrase = _in_first_language(title) or _in_first_language(plays[0].title) or plays[0].view.title
    # Escape "<" so that text in the trace cannot close the script element.
    data = msgspec.json.encode(page).decode().replace("<", "\\u003c")
    parts = {
        "STYLE": _asset("style.css"),
        "MODULES": import_map("player/static/main.js", "player/static/core_worker.js"),
        "TITLE": html.escape(render_phrase(heading)),
        "DATA": data,
        "CORE": f'<script type="text/plain" id="core">{inside}</script>\n' if inside else "",
    }
    return re.sub("%%([A-Z]+)%%", lambda field: parts[field[1]], _asset("page.html"))


def _in_first_language(text: LocalizedText) -> str:
    return text if isinstance(text, str) else next(iter(text.values()), "")


@cache
def _asset(name: str) -> str:
    return (resources.files(__package__) / "static" / name).read_text(encoding="utf-8").rstrip()
