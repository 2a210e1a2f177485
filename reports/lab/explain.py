"""Explain a failed lab run in the terminal and as a page.

Both show the same view, so a step has the same number in both. Steps are numbered from 1, and count only
the records that the player shows by default.
"""

from __future__ import annotations

import gc
import re
from collections import Counter
from functools import cache
from importlib import resources
from pathlib import Path
from typing import Any, Final

import click
import yaml
from msgspec.structs import replace

from tercet.core.trace import Note, Step, Trace, read_trace
from tercet.net.real.pipes import write_output
from tercet.reports.i18n import Phrase, render_phrase
from tercet.reports.player.page import ClientCall, FailureView, LocalizedText, Play, render_page
from tercet.reports.trace.view import MESSAGES_ONLY, MILESTONE, NO_NODE, STATE_CHANGE, StepView, View, view_of
from tercet.sim.model.lab.server import ServerClass
from tercet.sim.model.random.search import SearchResult

from .parts import Part, shrink_failure, trace_run

_LAST_STEPS: Final = 16
_LAST_CALLS: Final = 10
_MAX_DETAIL: Final = 4000  # characters
_CALL: Final = re.compile(r"client (\d+) calls (.+ #\d+)")
_RESULT: Final = re.compile(r"client (\d+) gets (.*) from (\w+\(.*\) #\d+)")
_NOTATION: Final = '  (In a log, c2#1 x+=7; is call #1 of client 2, append(x, "7;"). A put is x=7;)'
_NONDETERMINISTIC: Final = (
    "The failure did not reproduce: your server is not deterministic. Its behavior must not depend on the "
    "clock, on randomness, or on state shared between servers, such as a list outside the class."
)


def headline(rule: str) -> str:
    """Return a one-line description of a violation of ``rule``."""
    summary, _, _ = _load_hints("hints.yaml")[rule]
    return str(summary)


def write_failure(part: Part, server_class: ServerClass, failure: SearchResult, page: Path, file: str) -> str:
    """Shrink a failing run, write it to ``page``, and return its explanation for the terminal.

    Args:
        file: The name of the student's file, for the command that repeats the run.

    Raises:
        OSError: The page cannot be written.
    """
    command = f"tercet lab check {file} --part {part.name} --seed {failure.seed} --runs 1"
    warning = ""
    try:
        if "MemoryError" not in failure.text:  # every attempt would exhaust the memory again
            failure = shrink_failure(part, server_class, failure)
    except ValueError:  # the failure has not reproduced
        warning = _NONDETERMINISTIC
    gc.collect()  # the servers of a run are in reference cycles, and may hold all available memory
    recorded = trace_run(part, server_class, failure.schedule, command)
    gc.collect()
    play = failure_play(read_trace(recorded), failure.rule, failure.text, warning)
    write_output(page, render_page([play]).encode())
    return failure_text(play)


def failure_play(trace: Trace, rule: str, detail: str, warning: str = "") -> Play:
    """Return the player's input for a trace whose last record reports a violation of ``rule``."""
    summary, source, hint = _load_hints("hints.yaml")[rule]
    source_kind, _, source_number = source.rpartition(" ")  # "5.2", "figure 2" or "thesis 6.4"
    chinese_summary, chinese_hint = _load_hints("hints.zh.yaml").get(rule, (summary, hint))
    view = view_of(trace)
    step_positions = [position for position, record in enumerate(trace.records) if isinstance(record, Step)]
    # The last handler that has run counts as the cause of the violation.
    cause = max(step_positions, default=None)
    violation_step = replace(view.steps[-1], kind="broken", weight=MILESTONE, title="the check fails")
    view = replace(view, steps=(*_fold_repetitions(view.steps[:-1], cause), violation_step), facts=())
    failure = FailureView(
        detail=detail[:_MAX_DETAIL].encode(errors="replace").decode(),  # without lone surrogates
        hint={"en": hint, "zh": chinese_hint} if hint else "",
        source=(f"{source_kind or 'section'} {{0}}", source_number),
        warning=warning,
        command=trace.header.program,
        calls=_client_calls(trace, view),
    )
    return Play(
        name="failure", title={"en": summary, "zh": chinese_summary}, view=view, trace="", failure=failure
    )


def failure_text(play: Play) -> str:
    """Return the violation, the steps and client calls that led to it, and the hint."""
    failure = play.failure
    assert failure is not None
    paragraphs = [f"{_english(play.title)}.\n  {failure.detail}", _steps_text(play.view)]
    if failure.calls:
        paragraphs.append(_calls_text(failure.calls))
    if failure.hint:
        hint = f"Hint: {_english(failure.hint)} ({render_phrase(failure.source)})"
        paragraphs.append(click.wrap_text(hint, width=100))
    if failure.warning:
        paragraphs.append(click.wrap_text(failure.warning, width=100))
    return "\n\n".join(paragraphs)


def _steps_text(view: View) -> str:
    """Return a heading, and a numbered line for each of the last steps that the player shows."""
    steps = [step for step in view.steps if step.weight >= STATE_CHANGE]
    omitted = max(0, len(steps) - _LAST_STEPS)
    lines = [f"Last {_LAST_STEPS} of {len(steps)} steps:" if omitted else f"All {len(steps)} steps:"]
    for number, step in enumerate(steps[omitted:], omitted + 1):
        name = view.name_at(step)
        text = " · ".join(map(render_phrase, (step.title, *step.details))).removeprefix(f"{name} ")
        milliseconds = (step.time_ns - view.steps[0].time_ns) / 1e6
        lines.append(f"{number:6d} {milliseconds:10.1f} ms  {name:2}  {text}")
    return "\n".join(lines)


def _calls_text(calls: tuple[ClientCall, ...]) -> str:
    """Return a heading, a line for each of the last calls, and the notation of calls in logs."""
    shown = calls[-_LAST_CALLS:]
    lines = [
        f"Last {len(shown)} of {len(calls)} client calls:" if len(shown) < len(calls) else "Client calls:"
    ]
    for call in shown:
        result = f"{call.result} at step {call.returned}" if call.returned else "no result"
        lines.append(f"  step {call.called}: client {call.client} calls {call.operation} -> {result}")
    lines.append(_NOTATION)
    return "\n".join(lines)


def _english(text: LocalizedText) -> str:
    return text if isinstance(text, str) else text["en"]


def _fold_repetitions(steps: tuple[StepView, ...], cause: int | None) -> list[StepView]:
    """Hide each step that repeats an earlier one without effect, and add the count to that earlier step.

    The step at position ``cause`` led to the violation, and is always shown. No step after it is hidden.
    """
    folded = list(steps)
    original_positions = _find_repetitions(steps if cause is None else steps[:cause])
    for position in original_positions:
        folded[position] = replace(steps[position], weight=MESSAGES_ONLY)
    for position, count in Counter(original_positions.values()).items():
        details = (*steps[position].details, ("repetitions not shown: {0}", count))
        folded[position] = replace(steps[position], details=details)
    if cause is not None and cause < len(steps):
        folded[cause] = replace(steps[cause], weight=max(steps[cause].weight, STATE_CHANGE))
    return folded


def _find_repetitions(steps: tuple[StepView, ...]) -> dict[int, int]:
    """Map the position of each shown step that repeats an earlier one to the position of that original.

    A repetition has the same server and title as its original, and the same details or none. Neither the
    server's state nor the network may have changed in between.
    """
    original_positions: dict[int, int] = {}
    # By server and title, the position of the step that later ones may repeat.
    repeatable: dict[int, dict[Phrase, int]] = {}
    for position, step in enumerate(steps):
        changes_network = step.downs or step.cuts is not None
        changes_server = step.change.keys() - {"applied"}
        if changes_network:
            repeatable.clear()
        elif changes_server:
            repeatable[step.node] = {}
            repeatable[NO_NODE] = {}
        if step.weight < STATE_CHANGE:
            continue
        positions_by_title = repeatable.setdefault(step.node, {})
        original = positions_by_title.get(step.title)
        if original is not None and step.details in ((), steps[original].details):
            original_positions[position] = original
        else:
            positions_by_title[step.title] = position
    return original_positions


def _client_calls(trace: Trace, view: View) -> tuple[ClientCall, ...]:
    """Pair each client's calls with their first results, in the order of the calls."""
    calls: dict[tuple[str, str], ClientCall] = {}  # by client and operation
    step_number = 0
    for record, step in zip(trace.records, view.steps, strict=True):
        if step.weight >= STATE_CHANGE:
            step_number += 1
        if not isinstance(record, Note) or step.kind != "client":
            continue
        if match := _CALL.fullmatch(record.text):
            client, operation = match.groups()
            calls.setdefault((client, operation), ClientCall(client, operation, called=step_number))
        elif match := _RESULT.fullmatch(record.text):
            client, result, operation = match.groups()
            call = calls.get((client, operation))
            if call is not None and not call.returned:
                calls[client, operation] = replace(call, result=result, returned=step_number)
    return tuple(calls.values())


@cache
def _load_hints(name: str) -> dict[str, Any]:
    """Return the texts of each rule. English has its summary, source and hint; Chinese has no source."""
    hints: dict[str, Any] = yaml.safe_load((resources.files(__package__) / name).read_text("utf-8"))
    return hints
