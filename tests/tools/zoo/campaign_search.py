"""Measure how soon the default campaign finds planted bugs, without the hints of ``simulator_search``."""

from __future__ import annotations

import itertools
import math
import random
import statistics
from collections.abc import Sequence
from contextlib import closing
from functools import partial

import click
import msgspec

from tercet.jepsen_like.campaign.progress import echo_json
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.sim.common.process_pool import parallel_map

from ..default_campaign import default_plans, run_within
from .commands import resolve_names


class Search(msgspec.Struct, frozen=True):
    """The result of one campaign with a planted bug."""

    mutation: str
    first_seed: int
    runs: int
    cpu_seconds: float
    violation: str  # "" if no run has failed


def search_campaign(bug_and_first_seed: tuple[str, int], cpu_seconds: float) -> Search:
    """Run the default campaign with a planted bug until a run fails, or the CPU time is used up."""
    mutation, first_seed = bug_and_first_seed
    plans = default_plans(itertools.count(first_seed), mutation)
    with closing(run_within(plans, cpu_seconds)) as results:
        for runs, (outcome, used_seconds) in enumerate(results, 1):
            violation = ": ".join(outcome.violations[0].cause()) if outcome.verdict == "invalid" else ""
            search = Search(mutation, first_seed, runs, round(used_seconds, 2), violation)
            if violation:
                break
    return search


def summarize(searches: Sequence[Search]) -> str:
    """Return the number of finds and the median time, in which a miss is slower than any find."""
    found = sum(bool(search.violation) for search in searches)
    median = statistics.median(search.cpu_seconds if search.violation else math.inf for search in searches)
    median_text = "above the limit" if median == math.inf else f"{median:.1f} CPU s"
    return f"found {found} of {len(searches)}; median {median_text}"


@click.command()
@click.option("--mutation", "chosen", multiple=True, metavar="NAME", callback=resolve_names,
              help="Plant this bug instead of a sample; '?' lists them. May be repeated.")  # fmt: skip
@click.option("--sample", type=click.IntRange(1, len(MUTATIONS)), default=30, show_default=True,
              help="How many bugs to draw. The sample changes only with the list of bugs.")  # fmt: skip
@click.option("--seed", "first_seeds", type=click.IntRange(min=0), multiple=True, default=(1,),
              show_default=True, help="The first seed of a campaign. May be repeated.")  # fmt: skip
@click.option("--cpu-seconds", type=click.FloatRange(min=0, min_open=True), default=60.0, show_default=True,
              help="A campaign starts no further run after this CPU time.")  # fmt: skip
@click.option("--jobs", type=click.IntRange(1, 256), default=1, show_default=True,
              help="How many campaigns to run at the same time.")  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object for each campaign.")
def main(
    chosen: tuple[str, ...],
    sample: int,
    first_seeds: tuple[int, ...],
    cpu_seconds: float,
    jobs: int,
    as_json: bool,
) -> None:
    """Plant each bug, and report the runs and CPU seconds until the default campaign first fails.

    The plans are those of `tercet campaign run --mutation NAME`. Any failure counts, also a hypothetical
    one: it is neither repeated nor shrunk. A missed bug does not change the exit code.
    """
    names = chosen or random.Random(0).sample(sorted(MUTATIONS), sample)
    campaigns = list(itertools.product(names, first_seeds))
    searches = []
    for search in parallel_map(partial(search_campaign, cpu_seconds=cpu_seconds), campaigns, jobs):
        searches.append(search)
        if as_json:
            echo_json(search)
        else:
            click.echo(
                f"{search.mutation:36} from seed {search.first_seed:<6} {search.runs:4} runs "
                f"{search.cpu_seconds:6.1f} CPU s  {search.violation or 'not found'}"
            )
    click.echo(summarize(searches), err=as_json)
