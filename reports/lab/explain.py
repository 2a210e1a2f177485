"""Explain a failed lab run in the terminal and as a page.

Both show the same view, so a step has the same number in both. Steps are numbered from 1, and count only
the records that the player shows by default.
"""

from __future__ import annotations

import gc
import re
from functools import cache
from importlib import resources
from pathlib import Path
from typing import Any, Final

import click
import yaml
from msgspec.structs import replace

from tercet.core.trace import Step, Trace, read_trace
from tercet.reports.i18n import Phrase, render_phrase
from tercet.reports.player.page import ClientCall, FailureView, LocalizedText, Play, render_page
from tercet.reports.trace.view import MESSAGES_ONLY, MILESTONE, STATE_CHANGE, StepView, View, view_of
from tercet.sim.model.lab.server import ServerClass
from tercet.sim.model.random.search import SearchResult

from .parts import Part, shrink_failure, trace_run

__all__ = ["failure_play", "failure_text", "headline", "write_failure"]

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
    return str(_load("hints.yaml")[rule][0])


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
    except ValueError:
        warning = _NONDETERMINISTIC
    gc.collect()  # the servers of a run are in reference cycles, and may hold all available memory
    recorded = trace_run(part, server_class, failure.schedule, command)
    gc.collect()
    play = failure_play(read_trace(recorded), failure.rule, failure.text, warning)
    page.write_text(render_page([play]), encoding="utf-8")
    return failure_text(play)


def failure_play(trace: Trace, rule: str, detail: str, warning: str = "") -> Play:
    """Return the player's input for a trace whose last record reports a violation of ``rule``."""
    summary, source, hint = _load("hints.yaml")[rule]
    kind, _, number = source.rpartition(" ")  # "5.2", "figure 2" or "thesis 6.4"
    translated = _load("hints.zh.yaml").get(rule, (summary, hint))
    view = view_of(trace)
    cause = max((at for at, record in enumerate(trace.records) if isinstance(record, Step)), default=-1)
    last = replace(view.steps[-1], kind="broken", weight=MILESTONE, title="the check fails")
    view = replace(view, steps=(*_fold(view.steps[:-1], cause), last), facts=())
    failure = FailureView(
        detail=detail[:_MAX_DETAIL].encode(errors="replace").decode(),
        hint={"en": hint, "zh": translated[1]} if hint else "",
        source=(f"{kind or 'section'} {{0}}", number),
        warning=warning,
        command=trace.header.program,
        calls=_calls(trace, view),
    )
    return Play(
        name="failure", title={"en": summary, "zh": translated[0]}, view=view, trace="", failure=failure
    )


def failure_text(play: Play) -> str:
    """Return the violation, the steps and client calls that led to it, and the hint."""
    failure = play.failure
    view = play.view
    assert failure is not None
    steps = [step for step in view.steps if step.weight >= STATE_CHANGE]
    first = max(0, len(steps) - _LAST_STEPS)
    lines = [f"{_english(play.title)}.", f"  {failure.detail}", ""]
    lines.append(f"Last {_LAST_STEPS} of {len(steps)} steps:" if first else f"All {len(steps)} steps:")
    for number, step in enumerate(steps[first:], first + 1):
        name = view.nodes[step.node][0] if step.node >= 0 else ""
        text = " · ".join(map(render_phrase, (step.title, *step.details))).removeprefix(f"{name} ")
        lines.append(f"{number:6d} {(step.time_ns - view.steps[0].time_ns) / 1e6:10.1f} ms  {name:2}  {text}")
    if calls := failure.calls[-_LAST_CALLS:]:
        omitted = len(calls) < len(failure.calls)
        lines += [
            "",
            f"Last {len(calls)} of {len(failure.calls)} client calls:" if omitted else "Client calls:",
        ]
        for call in calls:
            result = f"{call.result} at step {call.returned}" if call.returned else "no result"
            lines.append(f"  step {call.called}: client {call.client} calls {call.operation} -> {result}")
        lines.append(_NOTATION)
    if failure.hint:
        lines += [
            "",
            click.wrap_text(f"Hint: {_english(failure.hint)} ({render_phrase(failure.source)})", 100),
        ]
    if failure.warning:
        lines += ["", click.wrap_text(failure.warning, 100)]
    return "\n".join(lines)


def _english(text: LocalizedText) -> str:
    return text if isinstance(text, str) else text["en"]


def _fold(steps: tuple[StepView, ...], cause: int) -> list[StepView]:
    """Hide each step that repeats an earlier one without effect, and count it there.

    A step is a repetition only if its server's state and the network have not changed in between. The step
    at position ``cause`` led to the violation, and is always shown.
    """
    folded = list(steps)
    seen: dict[int, dict[Phrase, int]] = {}  # server -> title -> position; -1 for steps without a server
    repeats: dict[int, int] = {}
    for position, step in enumerate(steps):
        if position == cause:
            folded[position] = replace(step, weight=max(step.weight, STATE_CHANGE))
            break
        if step.downs or step.cuts is not None:
            seen.clear()
        elif step.change.keys() - {"applied"}:
            seen[step.node], seen[-1] = {}, {}
        if step.weight < STATE_CHANGE:
            continue
        titles = seen.setdefault(step.node, {})
        original = titles.get(step.title)
        if original is not None and step.details in ((), steps[original].details):
            repeats[original] = repeats.get(original, 0) + 1
            folded[position] = replace(step, weight=MESSAGES_ONLY)
        else:
            titles[step.title] = position
    for position, count in repeats.items():
        details = (*steps[position].details, ("repetitions not shown: {0}", count))
        folded[position] = replace(steps[position], details=details)
    return folded


def _calls(trace: Trace, view: View) -> tuple[ClientCall, ...]:
    """Pair each client's calls with their first results, in the order of the calls."""
    calls: dict[tuple[str, str], ClientCall] = {}
    number = 0
    for record, step in zip(trace.records, view.steps, strict=True):
        number += step.weight >= STATE_CHANGE
        text = getattr(record, "text", "") if step.kind == "client" else ""
        if found := _CALL.fullmatch(text):
            calls.setdefault((found[1], found[2]), ClientCall(found[1], found[2], number))
        elif (found := _RESULT.fullmatch(text)) and (call := calls.get((found[1], found[3]))):
            calls[found[1], found[3]] = (
                call if call.returned else replace(call, result=found[2], returned=number)
            )
    return tuple(calls.values())


@cache
def _load(name: str) -> dict[str, Any]:
    found: dict[str, Any] = yaml.safe_load((resources.files(__package__) / name).read_text("utf-8"))
    return found
