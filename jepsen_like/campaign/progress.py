"""Terminal output of a campaign: the progress bar, failures and the summary."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from textwrap import wrap

import click
import msgspec

from tercet.net.common.command_hints import command
from tercet.sim.common.progress_bar import ProgressBar
from tercet.sim.faults.nemesis import PROXY_FAULT
from tercet.sim.recording.coverage_marks import COVERAGE_MARKS

from ..checkers.evidence import missing_campaign_evidence
from .concrete import RUNS_MAX
from .dedupe import group_by_cause
from .explanations import explain_verdict
from .journal import Journal, format_ranges, seeds_text
from .known_issues import known_issue
from .plan import RunResult
from .runner import CampaignListener, Summary, can_shrink
from .store import counted
from .trust import trust_options

_WIDTH = 100
_REASON_CHARS_MAX = 400
_LINE_SECONDS = 10.0  # between progress lines, if there is no terminal
_RAREST_MARKS_SHOWN = 5  # coverage marks shown in the short table


def echo_json(value: object) -> None:
    """Print a value as one line of JSON."""
    click.echo(msgspec.json.encode(value).decode())


class CampaignProgress(ProgressBar, CampaignListener):
    """The progress bar of a campaign of ``total`` runs, whose results the caller adds to ``summary``."""

    def __init__(self, total: int, summary: Summary, journal: Journal) -> None:
        super().__init__(f"0/{total}", total)
        self._total = total
        self._summary = summary
        self._journal = journal
        self._started = time.monotonic()
        self._running_text = ""
        self._search_began = 0.0  # ``elapsed`` at the start of the latest search for a concrete failure
        self.search_seconds = 0.0  # the time that all those searches took

    @property
    def elapsed(self) -> float:
        """Seconds since the start."""
        return time.monotonic() - self._started

    def show(self, phase: str = "") -> None:
        """Show the totals, the running seeds and, if only one seed runs, its ``phase``."""
        runs = self._summary.runs
        rate = (runs - len(self._journal.resumed)) / max(self.elapsed, 1e-9)
        text = f"{runs}/{self._total}  {self._summary.invalid} failed  {rate:.1f}/s  {self._running_text}"
        if phase:
            text += f", {phase}"
        self.update(runs, text)

    def on_running(self, running: Sequence[int], capacity: int) -> None:
        """Show the running seeds."""
        seeds = ", ".join(map(str, running)) or "nothing"
        self._running_text = f"{capacity} in parallel: {seeds}" if capacity else "waiting for a worker"
        self.show()

    def on_message(self, message: str) -> None:
        """Print a message above the bar."""
        with self.hidden():
            click.echo(message, err=True)

    def on_failure(self, outcome: RunResult) -> None:
        """Record a failure now, because the campaign may be killed while it confirms it."""
        self._journal.add_provisional(outcome)

    def on_search(self, hypothetical: RunResult, run_folder: Path | None) -> None:
        """Print why the campaign pauses, and the command that replays the failure."""
        self._search_began = self.elapsed
        self.on_message(
            f"a hypothetical check of {hypothetical.violations[0].property} failed with seed "
            f"{hypothetical.seed}; trying up to {RUNS_MAX} other plans to make it happen\n"
            f"  {hypothetical.reason[:_REASON_CHARS_MAX]}"
        )
        if run_folder is not None:
            arguments = [str(run_folder), *trust_options(hypothetical.plan)]
            self.on_message(f"  replay: {command('tercet', 'campaign', 'replay', *arguments)}")

    def on_search_end(self, runs: int, concrete: RunResult | None) -> None:
        """Print the result of the search."""
        self.search_seconds += self.elapsed - self._search_began
        result = "none has a violation" if concrete is None else "reporting one that has a violation"
        self.on_message(f"tried {counted(runs, 'plan')}; {result}")


class ShrinkProgress(ProgressBar):
    """The progress of shrinking for at most ``seconds``. Without a terminal, it prints occasional lines."""

    def __init__(self, seconds: float) -> None:
        super().__init__("shrinking", round(seconds))
        self.runs = 0
        self.first: RunResult | None = None
        self.smallest: RunResult | None = None
        self._started = time.monotonic()
        self._next_line_seconds = 0.0  # since the start; when to print the next line without a terminal

    def show(self, runs: int, smallest: RunResult) -> None:
        """Show the smallest failure after ``runs`` runs. Keep it and the first one for the final report."""
        self.runs = runs + 1  # including the one that is about to start
        if self.first is None:
            self.first = smallest
        self.smallest = smallest
        elapsed = time.monotonic() - self._started
        text = f"after {runs} runs: {describe_size(smallest)}"
        self.update(round(elapsed), text)
        if not sys.stderr.isatty() and elapsed >= self._next_line_seconds:
            self._next_line_seconds = elapsed + _LINE_SECONDS
            click.echo(f"  {text}", err=True)


def describe_size(outcome: RunResult) -> str:
    """Return the dimensions of a run that shrinking reduces."""
    plan = outcome.plan
    counts = {
        "fault": len(plan.faults),
        "workload": len(plan.workloads),
        "client": plan.clients,
        "operation": outcome.operations,
        "knob": len(plan.knobs),
    }
    sizes = (counted(count, noun) for noun, count in counts.items())
    text = f"{', '.join(sizes)}, {outcome.virtual_seconds:.1f} s"
    if proxy_faults := outcome.faults_fired.get(PROXY_FAULT):  # "0 faults" alone would be false
        text += f", and {counted(proxy_faults, 'proxy fault')}"
    if plan.founding_fault:
        text += f", founded under {plan.founding_fault}"
    return text


def valid_line(outcome: RunResult) -> str:
    """Return a status line for a valid run. Used for real processes, whose runs are slow."""
    faults = ", ".join(f"{kind} {count}" for kind, count in outcome.faults_fired.items())
    line = f"seed {outcome.seed}: valid, {outcome.operations} operations in {outcome.virtual_seconds:.0f} s"
    if faults:
        line += f", despite {faults}"
    if outcome.write_gap_ms:
        line += f"; longest write gap {outcome.write_gap_ms:.0f} ms"
    return line


def show_failure(outcome: RunResult, folder: Path) -> None:
    """Print a run's failure and the commands that replay and shrink it."""
    headline, _ = explain_verdict(outcome.verdict, outcome.violations)
    click.echo(
        f"seed {outcome.seed}: {click.style(outcome.verdict, fg='red')} ({outcome.checker}): {headline}"
    )
    # The reason of a harness failure is a traceback, whose last line has the exception.
    reason = outcome.reason.strip().splitlines()[-1] if outcome.reason else ""
    if len(reason) > _REASON_CHARS_MAX:
        reason = f"{reason[:_REASON_CHARS_MAX]} ..."
    click.echo(f"  {reason}")
    arguments = [str(folder / f"seed-{outcome.seed}"), *trust_options(outcome.plan)]
    click.echo(f"  replay: {command('tercet', 'campaign', 'replay', *arguments)}")
    if can_shrink(outcome):
        click.echo(f"  shrink: {command('tercet', 'campaign', 'shrink', *arguments)}")


def summary_lines(summary: Summary) -> list[str]:
    """Return the summary of a campaign in 4 to 8 lines."""
    return [*total_lines(summary), *activity_lines(summary), *problem_lines(summary)]


def total_lines(summary: Summary) -> list[str]:
    """Return the lines on the verdicts and the size of a campaign."""
    verdicts = f"{summary.valid} valid, {summary.invalid} invalid, {summary.unknown} unknown"
    runs = f"{counted(summary.runs, 'run')}: {verdicts}"
    operations = f"{summary.operations} operations"
    if summary.real:
        operations += f" on real processes in {summary.virtual_seconds:.0f} s"
    else:
        runs += f", {summary.mismatches} digest mismatches"
        operations += f", {summary.virtual_seconds:.0f} virtual s in {summary.cpu_seconds:.0f} CPU s"
    return [runs, operations]


def activity_lines(summary: Summary) -> list[str]:
    """Return the lines on the faults and the features that the runs had."""
    fired = ", ".join(f"{kind} {count}" for kind, count in sorted(summary.faults_fired.items()))
    features = ", ".join(f"{name} {runs}" for name, runs in sorted(summary.features.items()))
    lines = [f"faults fired: {fired or 'none'}", f"runs per feature: {features or 'none'}"]
    if summary.client_statistics:
        counts = (f"{name.replace('_', ' ')} {count}" for name, count in summary.client_statistics.items())
        lines.append(f"shared clients: {', '.join(counts)}")
    return lines


def problem_lines(summary: Summary) -> list[str]:
    """Return the lines on why a campaign is not valid or not complete."""
    lines = []
    if summary.failing:
        lines.append(f"failing seeds: {', '.join(map(str, summary.failing))}")
    if summary.missing:
        lines.append(f"missing seeds: {format_ranges(summary.missing)}")
    for option, seeds in summary.left_out.items():
        lines.append(f"not counted, because {option} stopped the campaign: {seeds_text(seeds)}")
    if not summary.invalid and (reason := missing_campaign_evidence(summary.outcomes)):
        lines.append(f"the verdict is unknown: {reason}")
    return lines


def cause_lines(outcomes: Iterable[RunResult], folder_of_seed: Callable[[int], Path]) -> list[str]:
    """Return, for each cause of failure, an explanation and the simplest run that shows it."""
    lines = []
    for cause in group_by_cause(outcomes):
        example = cause.example
        reason = example.violations[0] if example.violations else example.reason
        heading = f"{counted(len(cause.seeds), 'run')} ({example.checker}): {reason}"
        lines += wrap(heading[:_REASON_CHARS_MAX], _WIDTH, subsequent_indent="  ")
        explanation = ". ".join(explain_verdict(example.verdict, example.violations))
        for text in (explanation, known_issue(example)):
            lines += wrap(text, _WIDTH, initial_indent="  ", subsequent_indent="  ", break_on_hyphens=False)
        lines.append(f"  simplest run: {folder_of_seed(example.seed) / f'seed-{example.seed}'}")
    return lines


def coverage_lines(summary: Summary, folder: Path | None = None) -> list[str]:
    """Return the table of coverage marks, rarest first.

    Args:
        folder: The campaign's directory, to print a short table and the command that shows the rest. None
            lists all marks, including those that were never hit.
    """
    rarest_first = sorted(summary.reached, key=lambda name: (summary.reached[name], name))
    if not rarest_first:
        return []  # real processes do not report coverage marks
    heading = f"coverage: {len(rarest_first)}/{len(COVERAGE_MARKS)} marks hit; "
    if folder is None:
        heading += "rarest first:"
        shown = rarest_first
    else:
        heading += f"rarest ({command('tercet', 'campaign', 'report', str(folder))} shows all):"
        shown = rarest_first[:_RAREST_MARKS_SHOWN]
    lines = [heading, f"{'runs':>7}{'times':>9}"]
    for name in shown:
        runs, times = summary.reached[name]
        lines.append(f"{runs:>7}{times:>9}  {name:<27} {COVERAGE_MARKS.get(name, '')}")
    if folder is None:
        missed = ", ".join(name for name in COVERAGE_MARKS if name not in summary.reached)
        lines += wrap(
            f"never hit: {missed or 'none'}", _WIDTH, subsequent_indent="  ", break_on_hyphens=False
        )
    return lines
