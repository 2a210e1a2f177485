"""What a campaign tells while it runs and at its end: a bar for a terminal, failures, the summary."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from textwrap import wrap

import click
import msgspec

from tercet.net.command_hints import command
from tercet.sim.checkers.coverage_marks import LANDMARKS

from .dedupe import causes_of
from .explanations import meaning_of
from .known_issues import known_fault
from .plan import RunResult
from .runner import CampaignListener, Summary, can_shrink
from .trust import trust_options

__all__ = ["Bar", "cause_lines", "echo_json", "reach_lines", "show_failure", "summary_lines", "tell_valid"]

_WIDTH = 100
_LONGEST = 400  # characters of a reason
_RAREST = 5  # landmarks that are shown when not all are


def echo_json(value: object) -> None:
    """Print one object on a line."""
    click.echo(msgspec.json.encode(value).decode())


class Bar(CampaignListener):
    """How far a campaign of ``total`` runs has come; on a terminal only."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._shown = sys.stderr.isatty()
        self._started = time.monotonic()
        self._come_to = ""  # how far, in words
        self._running = ""

    @property
    def spent(self) -> float:
        """Seconds since the beginning."""
        return time.monotonic() - self._started

    def show(self, summary: Summary) -> None:
        """Draw it anew; ``summary`` has at least one run."""
        share = summary.runs / self._total
        left = max(0.0, self.spent / share - self.spent)
        filled = "#" * int(share * 20)
        self._come_to = (
            f"[{filled:<20}] {summary.runs}/{self._total}  {summary.invalid} failed  "
            f"{summary.runs / self.spent:.1f}/s  {left:.0f} s left"
        )
        self._draw(self._come_to + self._running)

    def see(self, running: Sequence[int], places: int) -> None:
        """Show the seeds that run."""
        seeds = ", ".join(map(str, running)) or "nothing"
        self._running = f"  {places} at once: {seeds}" if places else "  waits for a worker"
        self._draw((self._come_to or f"0/{self._total}  {self.spent:.0f} s") + self._running)

    def follow(self, doing: str) -> None:
        """Show what the one seed that runs is at."""
        self._draw(f"{self._come_to or f'0/{self._total}  {self.spent:.0f} s'}{self._running}, {doing}")

    def hear(self, sentence: str) -> None:
        """Print it above the bar."""
        self.wipe()
        click.echo(sentence, err=True)

    def wipe(self) -> None:
        """Make room for other lines."""
        self._draw("")

    def _draw(self, text: str) -> None:
        if self._shown:
            short = text if len(text) <= _WIDTH else text[: _WIDTH - 4] + " ..."
            click.echo(f"\r{short:<{_WIDTH}}\r", nl=False, err=True)


def tell_valid(outcome: RunResult) -> str:
    """One line for a run of real processes: they take their time, and somebody waits."""
    faults = ", ".join(f"{kind} {count}" for kind, count in outcome.faults_fired.items())
    return (
        f"seed {outcome.seed}: valid, {outcome.operations} calls in {outcome.virtual_seconds:.0f} s"
        f"{f', despite {faults}' if faults else ''}"
    )


def show_failure(outcome: RunResult, folder: Path) -> None:
    """Print what is wrong with a run, and the commands that go on with it."""
    click.echo(f"seed {outcome.seed}: {click.style(outcome.verdict, fg='red')} ({outcome.checker})")
    reason = outcome.reason.strip().splitlines()[-1] if outcome.reason else ""
    click.echo(f"  {reason if len(reason) <= _LONGEST else reason[:_LONGEST] + ' ...'}")
    kept = [str(folder / f"seed-{outcome.seed}"), *trust_options(outcome.plan)]
    click.echo(f"  replay: {command('tercet', 'campaign', 'replay', *kept)}")
    if can_shrink(outcome):
        click.echo(f"  shrink: {command('tercet', 'campaign', 'shrink', *kept)}")


def summary_lines(summary: Summary) -> list[str]:
    """A campaign in four or five lines."""
    fired = ", ".join(f"{kind} {count}" for kind, count in sorted(summary.faults_fired.items()))
    features = ", ".join(f"{name} {runs}" for name, runs in sorted(summary.features.items()))
    return [
        f"{summary.runs} runs: {summary.valid} valid, {summary.invalid} invalid, {summary.unknown} unknown"
        + ("" if summary.real else f", {summary.mismatches} digests differ"),
        f"{summary.operations} operations"
        + (
            f" on real processes in {summary.virtual_seconds:.0f} s"
            if summary.real
            else f", {summary.virtual_seconds:.0f} virtual s in {summary.cpu_seconds:.0f} CPU s"
        ),
        f"faults fired: {fired or 'none'}",
        f"features, by runs: {features or 'none'}",
        *([f"failing seeds: {', '.join(map(str, summary.failing))}"] if summary.failing else []),
    ]


def cause_lines(outcomes: Iterable[RunResult], folder: Path) -> list[str]:
    """What made runs fail: for each cause what it means, and the run in which it is read most easily."""
    lines = []
    for cause in causes_of(outcomes):
        runs = "1 run" if len(cause.seeds) == 1 else f"{len(cause.seeds)} runs"
        one = cause.example
        lines += wrap(f"{runs} ({cause.checker}): {cause.shape}", _WIDTH, subsequent_indent="  ")
        for text in (". ".join(meaning_of(one.verdict, one.checker, one.reason)), known_fault(one)):
            lines += wrap(text, _WIDTH, initial_indent="  ", subsequent_indent="  ", break_on_hyphens=False)
        lines.append(f"  read this one: {folder / f'seed-{one.seed}'}")
    return lines


def reach_lines(summary: Summary, folder: Path | None = None) -> list[str]:
    """Where a campaign has been, the rarest first.

    Args:
        folder: where it is kept, to read the rest there; None: tell all of it, and where it never was.
    """
    reached = sorted(summary.reached.items(), key=lambda row: (row[1], row[0]))
    if not reached:
        return []  # of real processes nobody counts
    never = [name for name in LANDMARKS if name not in summary.reached]
    rows = reached if folder is None else reached[:_RAREST]
    rest = "" if folder is None else command("tercet", "campaign", "report", str(folder))
    missed = f"never: {', '.join(never) or 'none'}"
    return [
        f"came by {len(reached)} of {len(LANDMARKS)} landmarks; "
        + (f"the rarest ({rest} shows all):" if rest else "all of them:"),
        f"{'runs':>7}{'times':>9}",
        *(f"{runs:>7}{times:>9}  {name:<27} {LANDMARKS.get(name, '')}" for name, (runs, times) in rows),
        *(wrap(missed, _WIDTH, subsequent_indent="  ", break_on_hyphens=False) if folder is None else ()),
    ]
