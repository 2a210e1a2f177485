"""The steps of a lab report say what the servers did."""

from __future__ import annotations

import re
from functools import cache

import pytest

from tercet.core.trace import read_trace
from tercet.reports.i18n import render_phrase
from tercet.reports.lab.explain import failure_play
from tercet.reports.lab.parts import PARTS, find_failure, trace_run
from tercet.reports.trace.view import STATE_CHANGE

from .catalog import CATALOG, OTHER_NAME

STALE_READ = "stale rejection confirms a read"


@cache
def report(name: str) -> list[str]:
    """Return the visible steps of the first failure of a mistake. ``on_apply`` prints its index."""
    mistake = CATALOG[name]
    apply = "if isinstance(command, Request):"
    printing = mistake._replace(edits=(*mistake.edits, apply, f"print('on_apply', index)\n        {apply}"))
    server_class = printing.server_class(pre_vote=True)
    (part,) = [each for each in PARTS if each.name == mistake.part]
    failure = find_failure(part, server_class)
    assert failure is not None
    trace = read_trace(trace_run(part, server_class, failure.schedule, ""))
    steps = failure_play(trace, failure.rule, failure.text).view.steps
    return [
        " · ".join(map(render_phrase, (step.title, *step.details)))
        for step in steps
        if step.weight >= STATE_CHANGE
    ]


def test_server_applies_an_entry_only_when_on_apply_runs() -> None:
    steps = report(STALE_READ)
    applied = [(step, steps[at + 1]) for at, step in enumerate(steps) if "applies" in step]
    assert len(applied) == sum("on_apply" in step for step in steps) > 0
    for step, printed in applied:
        assert step.startswith(f"applies entry {printed.removeprefix('prints: on_apply ')}: ")
    assert any("advances commitIndex" in step for step in steps)


def test_part_without_a_state_machine_applies_nothing() -> None:
    text = "\n".join(report("commit limited by the end of the log"))
    assert "advances commitIndex" in text and "applies" not in text


@pytest.mark.parametrize(
    "pattern",
    [
        r"receives from n\d: empty AppendEntries \(.*\), round=2",
        r"receives from n\d: AppendEntries rejected, round=\d",
        r"its election timeout expires · sends PreVote\(term=1, .*\) to n\d, n\d",
        r"receives from n\d: PreVoteReply\(term=1, current_term=0, granted=True\)$",
        r".*AppendEntries.* · stale message from term 1",
        r".* · enters term 2 · votes for n\d",  # for the same candidate as in term 1
    ],
)
def test_step_is_shown(pattern: str) -> None:
    assert any(re.match(pattern, step) for step in report(STALE_READ))


def test_own_messages_are_never_stale_and_servers_have_one_name() -> None:
    for step in report(STALE_READ):
        assert not ("PreVote" in step and "stale" in step)
        assert not OTHER_NAME.search(step)
