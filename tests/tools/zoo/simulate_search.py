"""Measure how soon ``tercet.simulate`` finds each bug, or check that the correct versions pass."""

from __future__ import annotations

import inspect
import re
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import click
import hypothesis

import tercet
from tercet.sim.search.hypothesis_calls import is_rejection
from tercet.sim.search.source_counts import SourceCounts

from tests.support.sim.search.invocations import invoke
from tests.support.sim.search.systems import on_asyncio, on_threads, on_trio

CPU_SECONDS_MAX = 60
FAULTS_MAX = 3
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
    sources: SourceCounts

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

    sources = invoke(test, collects_summary=True).summary.sources
    begun = time.process_time()
    try:
        test()
    except Exception as error:
        return Outcome(runs, time.process_time() - begun, error, sources)
    return Outcome(runs, time.process_time() - begun, None, sources)


@click.command(help=__doc__)
@click.argument("pattern", default="")
@click.option("--seeds", default=5, show_default=True, help="The number of Hypothesis seeds for each bug.")
@click.option("--fixed", is_flag=True, help="Run each correct version 500 times instead.")
@click.option("--verbose", is_flag=True, help="Print the failure reports.")
def main(pattern: str, seeds: int, fixed: bool, verbose: bool) -> None:
    """Print a row for each system and for each source, and exit with 1 if a result is unexpected."""
    is_met = True
    runs: Counter[str] = Counter()
    failures: Counter[str] = Counter()
    for name, system in SYSTEMS.items():
        if not re.search(pattern, name):
            continue
        click.echo(f"{name:36}", nl=False)
        for seed in range(1 if fixed else seeds):
            outcome = search(system, seed, fixed=fixed, examples=500 if fixed else 100)
            runs += outcome.sources.runs
            failures += outcome.sources.failures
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
    for source, count in runs.most_common():
        click.echo(f"{source:36} {failures[source]:4} failures in {count:5} runs")
    sys.exit(not is_met)
