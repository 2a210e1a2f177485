"""Find, shrink and replay every planted bug, and print the results as tables."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import partial

import click

from tercet.jepsen_like.campaign.progress import echo_json
from tercet.jepsen_like.mutations import MUTATIONS, resolve_mutation
from tercet.jepsen_like.mutations.listing import list_mutations_if_requested
from tercet.sim.common.process_pool import parallel_map

from .model_search import search_model
from .results import MutationResult, format_results
from .simulator_search import search_simulator

_TITLES = {
    "explored": "explored world: the Raft core only",
    "simulated": "\nsimulated world: members, disks, sockets and clients",
}

#: The default number of replays. One takes milliseconds in the explored world, and seconds in the simulator.
_EXPLORED_REPLAYS = 100
_SIMULATED_REPLAYS = 2
#: The default CPU minutes of a search. They leave room for a slow host, on which the rarest bugs need
#: 5 minutes in the explored world, and 2 in the simulator.
_EXPLORED_MINUTES = 15.0
_SIMULATED_MINUTES = 10.0


def resolve_names(_: click.Context, __: click.Parameter, names: tuple[str, ...]) -> tuple[str, ...]:
    for name in names:
        list_mutations_if_requested(name)
    try:
        return tuple(resolve_mutation(name).name for name in names)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


@click.command("zoo", short_help="Find, shrink and replay every planted bug.")
@click.option(
    "--world", type=click.Choice(["both", "explored", "simulated"]), default="both", show_default=True
)
@click.option("--mutation", "chosen", multiple=True, metavar="NAME", callback=resolve_names,
              help="Test only this bug; '?' lists them. May be repeated.")  # fmt: skip
@click.option("--seed", type=int, default=1, show_default=True, help="The first seed.")
@click.option("--minutes", type=click.FloatRange(min=0.0),
              show_default=f"{_EXPLORED_MINUTES:g} explored, {_SIMULATED_MINUTES:g} simulated",
              help="CPU time limit of the search for each bug in each world.")  # fmt: skip
@click.option("--jobs", type=click.IntRange(1, 256), default=1, show_default=True,
              help="How many bugs to test at the same time.")  # fmt: skip
@click.option("--starts", type=click.IntRange(1, 1000), default=1, show_default=True,
              help="Search from this many start seeds in the explored world; report median and worst "
                  "time.")  # fmt: skip
@click.option("--replays", type=click.IntRange(min=1),
              show_default=f"{_EXPLORED_REPLAYS} explored, {_SIMULATED_REPLAYS} simulated",
              help="How many times to replay each shrunk schedule.")  # fmt: skip
@click.option("--exhaustive", is_flag=True,
              help="Also search every interleaving of each bug's small scope.")  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def zoo(
    world: str,
    chosen: tuple[str, ...],
    seed: int,
    minutes: float | None,
    jobs: int,
    starts: int,
    replays: int | None,
    exhaustive: bool,
    as_json: bool,
) -> None:
    """Plant each known bug in turn; find, shrink and replay it; and print a table.

    Every bug must be found. If both worlds are searched, the explored world decides for a bug in the Raft
    core. No failure in the simulated world may stay hypothetical without a known reason. The exit code is 0
    if all of this holds, and 1 otherwise.
    """
    names = chosen or tuple(MUTATIONS)
    explored: list[MutationResult] = []
    simulated: list[MutationResult] = []
    if world != "simulated":
        search = partial(
            search_model,
            first_seed=seed,
            cpu_seconds=60 * (_EXPLORED_MINUTES if minutes is None else minutes),
            replays=replays or _EXPLORED_REPLAYS,
            exhaustive=exhaustive,
            starts=starts,
        )
        in_core = [name for name in names if MUTATIONS[name].world == "both"]
        explored = _print_results("explored", parallel_map(search, in_core, jobs), as_json)
    if world != "explored":
        search = partial(
            search_simulator,
            first_seed=seed,
            seeds=100_000,
            cpu_seconds=60 * (_SIMULATED_MINUTES if minutes is None else minutes),
            replays=replays or _SIMULATED_REPLAYS,
        )
        simulated = _print_results("simulated", parallel_map(search, names, jobs), as_json)
    sys.exit(0 if _is_success(explored, simulated) else 1)


def _is_success(explored: list[MutationResult], simulated: list[MutationResult]) -> bool:
    """Return whether each bug is confirmed, and no simulated failure is hypothetical without a reason."""
    # For a bug that both worlds have searched, the result of the explored world replaces the other.
    results_by_bug = {result.mutation: result for result in (*simulated, *explored)}
    is_confirmed = all(result.confirmed for result in results_by_bug.values())
    return is_confirmed and not any(result.lacks_concrete_run for result in simulated)


def _print_results(world: str, searches: Iterable[MutationResult], as_json: bool) -> list[MutationResult]:
    """Print the results of one world, and return them."""
    results = []
    try:
        for result in searches:
            results.append(result)
            if as_json:
                echo_json({"world": world, "row": result})
            else:
                verdict = "found" if result.found else "not found"
                click.echo(f"{world} world, bug {len(results)}: {result.mutation} {verdict}", err=True)
    finally:  # also after Ctrl-C
        if results and not as_json:
            click.echo(f"{_TITLES[world]}\n{format_results(results)}")
    return results
