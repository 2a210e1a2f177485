"""Measure how soon ``tercet.simulate`` finds each bug, or check that the correct versions pass."""

from __future__ import annotations

import inspect
import re
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import NamedTuple

import click
import hypothesis

import tercet
from tercet.sim.faults.catalog import Environment, parse_kinds
from tercet.sim.search.hypothesis_calls import is_rejection
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.random_plans import HypothesisOptions, settings_for_simulations
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.search.search import Search
from tercet.sim.search.source_counts import SourceCounts
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.summary import Summary
from tercet.sim.search.tables import DefaultTable

from tests.support.sim.search.systems import on_asyncio, on_threads, on_trio

CPU_SECONDS_MAX = 60
FAULTS_MAX = 3
EXAMPLES_FOR_SOURCES = 60
SYSTEMS = {
    name: function
    for module in (on_trio, on_asyncio, on_threads)
    for name, function in vars(module).items()
    if inspect.iscoroutinefunction(function) and "fixed" in inspect.signature(function).parameters
}


class Outcome(NamedTuple):
    runs: int  # until the first failure
    seconds: float  # CPU time, including shrinking
    error: Exception | None

    @property
    def faults(self) -> int:
        assert self.error is not None
        found = re.search(r"Fails with (\d+)", self.error.__notes__[-1])
        return int(found[1]) if found else 0


def search(
    system: Callable[..., Awaitable[None]], seed: int, *, fixed: bool = False, examples: int = 100
) -> Outcome:
    """Run a system as a simulated test with this Hypothesis seed."""
    runs = 0
    has_failed = False

    @hypothesis.seed(seed)
    @hypothesis.settings(database=None, max_examples=examples)
    @tercet.simulate()
    async def test(world: tercet.SimulatedWorld) -> None:
        nonlocal runs, has_failed
        runs += not has_failed
        try:
            await system(world, fixed)
        except Exception as error:
            has_failed |= not is_rejection(error)  # the search goes on after a run that had nothing to check
            raise

    begun = time.process_time()
    try:
        test()
    except Exception as error:
        return Outcome(runs, time.process_time() - begun, error)
    return Outcome(runs, time.process_time() - begun, None)


def count_sources(system: Callable[..., Awaitable[None]], seed: int) -> SourceCounts:
    """Make a short search that goes on after a failure, so that an early source hides no later one."""
    run = partial(run_test, partial(system, fixed=False), WorldConfig(members=0, clients=0, limit=600))
    space = SearchSpace(run(TestPlan()), parse_kinds("all", Environment.SIMULATOR | Environment.PROGRAMS))
    settings = settings_for_simulations(hypothesis.settings(database=None, max_examples=EXAMPLES_FOR_SOURCES))
    summary = Summary()
    table = DefaultTable(space, summary, HypothesisOptions(settings, system.__name__, seed))
    Search(table, run, on_failure=lambda failure: False).find_failure()
    return summary.sources


def compare_sources(systems: Mapping[str, Callable[..., Awaitable[None]]], seeds: int) -> None:
    """Print the sources that find each bug, and then a row for each source."""
    runs: Counter[str] = Counter()
    failures: Counter[str] = Counter()
    found_systems: Counter[str] = Counter()
    for name, system in systems.items():
        failures_of_system: Counter[str] = Counter()
        for seed in range(seeds):
            counts = count_sources(system, seed)
            runs += counts.runs
            failures_of_system += counts.failures
        failures += failures_of_system
        found_systems.update(failures_of_system.keys())
        found_by = ", ".join(f"{source} {count}" for source, count in failures_of_system.items())
        click.echo(f"{name:38}{found_by or 'no failure'}")
    for source, count in runs.most_common():
        click.echo(
            f"{source:38}{failures[source]:4} of {count:5} runs fail, in {found_systems[source]} systems"
        )


@click.command(help=__doc__)
@click.argument("pattern", default="")
@click.option("--seeds", default=5, show_default=True, help="The number of Hypothesis seeds for each bug.")
@click.option("--fixed", is_flag=True, help="Run each correct version 500 times instead.")
@click.option("--verbose", is_flag=True, help="Print the failure reports.")
@click.option("--sources", is_flag=True, help="Count the failing runs of each source instead.")
def main(pattern: str, seeds: int, fixed: bool, verbose: bool, sources: bool) -> None:
    """Print a row for each system, and exit with 1 if a result is unexpected."""
    systems = {name: system for name, system in SYSTEMS.items() if re.search(pattern, name)}
    if sources:
        if fixed or verbose:
            raise click.UsageError("--sources cannot be combined with --fixed or --verbose")
        compare_sources(systems, seeds)
        return
    is_met = True
    for name, system in systems.items():
        click.echo(f"{name:36}", nl=False)
        for seed in range(1 if fixed else seeds):
            outcome = search(system, seed, fixed=fixed, examples=500 if fixed else 100)
            error = outcome.error
            result = "passes" if error is None else f"{outcome.faults} faults"
            click.echo(f" | {outcome.runs:4} runs {outcome.seconds:4.1f} s {result}", nl=False)
            if fixed or not isinstance(error, AssertionError):
                is_expected = fixed and error is None
            else:
                is_expected = outcome.seconds <= CPU_SECONDS_MAX and outcome.faults <= FAULTS_MAX
            is_met &= is_expected
            if error is not None and (verbose or not is_expected):
                click.echo("\n".join(["", f"{type(error).__name__}: {error}", *error.__notes__]))
        click.echo()
    sys.exit(not is_met)
