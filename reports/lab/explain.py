"""Explain a failed lab run as terminal text."""

from __future__ import annotations

from functools import cache
from importlib import resources
from typing import Final

import click
import yaml

from tercet.core.trace import Trace
from tercet.reports.trace.text import lines_of
from tercet.sim.model.random.search import SearchResult

__all__ = ["explain_failure", "headline"]

_LAST_STEPS: Final = 16


def headline(rule: str) -> str:
    """Return a one-line description of a violation of ``rule``."""
    return _hints()[rule][0]


def explain_failure(failure: SearchResult, trace: Trace) -> str:
    """Return the violation, the steps that led to it, and a debugging hint."""
    summary, source, hint = _hints()[failure.rule]
    steps = list(lines_of(trace))[:-1]  # the last step repeats the violation
    shown = steps[-_LAST_STEPS:]
    lines = [f"{summary}.", f"  {failure.text}", ""]
    lines += [f"Last {len(shown)} of {len(steps)} steps:" if len(shown) < len(steps) else "Steps:"]
    lines += shown
    if hint:
        reference = f"section {source}" if source[0].isdigit() else source
        lines += ["", click.wrap_text(f"{hint} ({reference})", 100)]
    return "\n".join(lines)


@cache
def _hints() -> dict[str, tuple[str, str, str]]:
    found: dict[str, tuple[str, str, str]] = yaml.safe_load(
        (resources.files(__package__) / "hints.yaml").read_text("utf-8")
    )
    return found
