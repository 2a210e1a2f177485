"""``tercet campaign zoo``: find, shrink and replay every planted bug, and print the results as tables."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import click

from ..campaign.progress import echo_json
from . import MUTATIONS, resolve_mutation
from .model_search import Row, as_table, hunt
from .simulator_search import MutationResult, hunt_simulated

__all__ = ["zoo"]


def _resolve_names(_: click.Context, __: click.Parameter, names: tuple[str, ...]) -> tuple[str, ...]:
    try:
        return tuple(resolve_mutation(name).name for name in names)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


@click.command("zoo", short_help="Find, shrink and replay every planted bug.")
@click.option(
    "--world", type=click.Choice(["both", "explored", "simulated"]), default="both", show_default=True
)
@click.option("--mutation", "chosen", multiple=True, metavar="NAME", callback=_resolve_names,
              help=f"Test only this bug: {', '.join(MUTATIONS)}.")  # fmt: skip
@click.option("--seed", type=int, default=0, show_default=True, help="The first seed.")
@click.option("--minutes", type=click.FloatRange(min=0.0), default=2.0, show_default=True,
              help="Time limit for each bug in each world.")  # fmt: skip
@click.option("--jobs", type=click.IntRange(1, 256), default=1, show_default=True,
              help="Processes.")  # fmt: skip
@click.option("--starts", type=click.IntRange(1, 1000), default=1, show_default=True,
              help="Search from this many start seeds in the explored world; report median and worst "
                  "time.")  # fmt: skip
@click.option("--replays", type=click.IntRange(min=1), default=100, show_default=True,
              help="How many times to replay each shrunk schedule.")  # fmt: skip
@click.option("--exhaustive", is_flag=True,
              help="Also search every interleaving of each bug's small scope.")  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def zoo(
    world: str,
    chosen: tuple[str, ...],
    seed: int,
    minutes: float,
    jobs: int,
    starts: int,
    replays: int,
    exhaustive: bool,
    as_json: bool,
) -> None:
    """Plant each known bug in turn; find, shrink and replay it; and print a table.

    Every bug must be found in the explored world. The exit code is 0 if so, and 1 otherwise.
    """
    names = chosen or tuple(MUTATIONS)
    missed = False
    if world != "simulated":
        wanted = [MUTATIONS[name] for name in names if MUTATIONS[name].world == "both"]
        found = hunt(
            wanted,
            first_seed=seed,
            cpu_seconds=minutes * 60,
            replays=replays,
            exhaustive=exhaustive,
            starts=starts,
            jobs=jobs,
        )
        missed = _show_explored(found, as_json)
    if world != "explored":
        failed = _show_simulated(_simulated_results(names, seed, minutes, jobs, replays), as_json)
        missed = missed or (failed and world == "simulated")
    sys.exit(1 if missed else 0)


def _show_explored(found: Iterator[Row], as_json: bool) -> bool:
    """Print the rows. Return True if a bug was not found, did not replay, or fails without its mutation."""
    rows = []
    try:
        for row in found:
            rows.append(row)
            if as_json:
                echo_json({"world": "explored", "row": row})
    finally:  # also after Ctrl-C
        if rows and not as_json:
            click.echo("explored world: the Raft core only\n" + as_table(rows))
    return any(not (row.found and row.replayed and row.shipped_valid) for row in rows)


def _simulated_results(
    names: tuple[str, ...], seed: int, minutes: float, jobs: int, replays: int
) -> Iterator[MutationResult]:
    for name in names:
        click.echo(f"searching for {name} in the simulated world", err=True)
        yield hunt_simulated(
            name, first_seed=seed, seeds=100_000, minutes=minutes, jobs=jobs, replays=replays
        )


def _show_simulated(found: Iterator[MutationResult], as_json: bool) -> bool:
    """Print the results. Return True if a bug was not found, did not replay, or fails without its
    mutation.
    """
    results = []
    try:
        for result in found:
            results.append(result)
            if as_json:
                echo_json({"world": "simulated", "row": result})
    finally:
        if results and not as_json:
            click.echo(
                "\nsimulated world: members, disks, sockets and clients; alternating between 3 and 5 members"
            )
            click.echo("\n".join(_result_table(results)))
    return any(not (result.found and result.replayed and result.shipped_valid) for result in results)


def _result_table(results: list[MutationResult]) -> list[str]:
    lines = [f"{'bug':<17}{'seeds':>7}{'cpu s':>9}  {'found by':<12}{'faults':>10}  replayed"]
    for result in results:
        start = f"{result.mutation:<17}{result.seeds_tried:>7}{result.cpu_seconds:>9.1f}  "
        if not result.found:
            lines.append(f"{start}not found")
            continue
        good = result.replayed and result.shipped_valid
        replayed = f"{result.replays}/{result.replays}" if good else "NO"
        lines.append(f"{start}{result.checker:<12}{f'{result.faults} -> {result.shrunk_to}':>10}  {replayed}")
    return lines
