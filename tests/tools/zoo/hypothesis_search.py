"""Measure how soon the README's Hypothesis test finds planted bugs."""

from __future__ import annotations

import time
from contextlib import suppress

import click
import msgspec
from hypothesis import given, seed

from tercet import PropertyViolation
from tercet.jepsen_like.campaign.plan import mutation_named
from tercet.jepsen_like.campaign.progress import echo_json
from tercet.strategies import Plan, check, plans

from .commands import resolve_names


class Search(msgspec.Struct):
    """The result of one test. ``runs`` and ``cpu_seconds`` count until its first failing run."""

    mutation: str
    seed: int
    runs: int = 0
    cpu_seconds: float = 0.0
    violation: str = ""  # the property; "" if no run has failed
    report: str = ""


class _Stop(BaseException):
    """Ends a test without counting as its failure."""


def search_hypothesis(
    mutation: str, hypothesis_seed: int, cpu_seconds: float, *, reports: bool = False
) -> Search:
    """Run the test with a planted bug until it fails, ends, or has used up the CPU time."""
    search = Search(mutation, hypothesis_seed)
    plant_bug = mutation_named(mutation)
    started = time.process_time()

    @seed(hypothesis_seed)  # this also turns the example database off
    @given(plans())
    def test_linearizable(plan: Plan) -> None:
        """Check the plan as the README does, and count the run."""
        if search.violation and reports:  # Hypothesis replays the failure
            check(plan)
        if search.violation or search.cpu_seconds >= cpu_seconds:
            raise _Stop
        try:
            check(plan)
        except PropertyViolation as violation:
            search.violation = violation.name
            raise
        finally:
            search.runs += 1
            search.cpu_seconds = round(time.process_time() - started, 2)

    try:
        with suppress(_Stop), plant_bug():
            test_linearizable()
    except (PropertyViolation, RuntimeError) as error:  # a run without a verdict ends the test, as a miss
        search.report = str(error)
    return search


@click.command()
@click.argument("bugs", nargs=-1, callback=resolve_names, metavar="[BUG]...")
@click.option("--seed", "seeds", type=int, multiple=True, default=(1,), help="Hypothesis seed; repeatable.")
@click.option("--cpu-seconds", type=click.FloatRange(min=0, min_open=True), default=120.0, show_default=True,
              help="A test starts no further run after this CPU time.")  # fmt: skip
@click.option("--report", "reports", is_flag=True, help="Also shrink and show each failure.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object for each test.")
def main(
    bugs: tuple[str, ...], seeds: tuple[int, ...], cpu_seconds: float, reports: bool, as_json: bool
) -> None:
    """Plant each bug, and report the runs and CPU seconds until the documented test first fails.

    The test has Hypothesis's default of 100 examples. A missed bug does not change the exit code.
    Without BUG, it tests the source as it is, for a bug that you have planted by hand.
    """
    for name in bugs or ("",):
        for hypothesis_seed in seeds:
            search = search_hypothesis(name, hypothesis_seed, cpu_seconds, reports=reports)
            if as_json:
                echo_json(search)
                continue
            cost = f"{search.runs:4} runs {search.cpu_seconds:6.1f} CPU s"
            click.echo(f"{name:36} seed {hypothesis_seed:<6} {cost}  {search.violation or 'not found'}")
            if search.report:
                click.echo(search.report)
