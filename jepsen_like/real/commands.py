"""``tercet campaign real``: run scenarios on real processes, check their histories and report
measurements.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import click
import msgspec
import trio

from ..checkers.verdict import EXIT_CODES
from .load import Report
from .processes import ClusterFailed
from .scenarios import catch_up, grow, move_leaders, replace

__all__ = ["format_report", "real"]

#: For each scenario: its description, and templates for its measurements.
SCENARIOS: Final[Mapping[str, tuple[str, tuple[str, ...]]]] = {
    "grow": (
        "grow the cluster from 1 member to {largest}, then shrink it to 3",
        ("{members:g} members remain",),
    ),
    "moves": (
        "transfer leadership among 3 members every second, for {seconds:g} s",
        ("{moves:g} leadership transfers; the slowest took {slowest_move_ms:.0f} ms",),
    ),
    "replace": (
        "kill and wipe a follower, then the leader, and replace each with a new member",
        (
            "follower: writes stalled for {follower_unavailable_ms:.0f} ms; the replacement was a voter "
            "after {follower_replaced_seconds:g} s",
            "leader: writes stalled for {leader_unavailable_ms:.0f} ms; the replacement was a voter "
            "after {leader_replaced_seconds:g} s",
        ),
    ),
    "catch-up": (
        "a follower misses {megabytes} MB, and its connection is cut during the snapshot transfer",
        (
            "the follower caught up after {caught_up_seconds:g} s",
            "memory: the leader grew by {leader_memory_grew_megabytes:g} MB; the follower peaked at "
            "{follower_memory_peak_megabytes:g} MB",
        ),
    ),
}
_VERDICTS: Final = {
    "valid": "valid: the history is linearizable, and no acknowledged write was lost",
    "invalid": "INVALID: the history is not linearizable",
    "unknown": "unknown: the checker could not reach a verdict",
}


@click.command("real", short_help="Reconfigure a cluster of real processes under load.")
@click.argument(
    "scenarios", nargs=-1, type=click.Choice(list(SCENARIOS)), metavar=f"[{'|'.join(SCENARIOS)}]..."
)
@click.option("--seconds", default=60.0, show_default=True, type=click.FloatRange(1),
              help="Duration of the moves scenario.")  # fmt: skip
@click.option("--megabytes", default=100, show_default=True, type=click.IntRange(1),
              help="Amount of data that the follower misses in catch-up.")  # fmt: skip
@click.option("--largest", default=5, show_default=True, type=click.IntRange(2, 7),
              help="Maximum cluster size of the grow scenario.")  # fmt: skip
@click.option(
    "--etcdctl", default="etcdctl", show_default=True, help="The etcdctl binary for membership changes."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def real(
    scenarios: tuple[str, ...], seconds: float, megabytes: int, largest: int, etcdctl: str, as_json: bool
) -> None:
    """Reconfigure a local cluster of real processes while clients write, and check the history.

    \b
    grow      add members one at a time, then remove them
    moves     transfer leadership every second
    replace   kill and wipe a follower, then the leader, and replace each
    catch-up  restart a lagging follower, which catches up from a snapshot

    Without arguments, all four run in order. Exit code 0: all histories are valid; 1: a history is invalid;
    2: a scenario could not be completed.
    """
    worst = 0
    for scenario in scenarios or SCENARIOS:
        done = SCENARIOS[scenario][0].format(largest=largest, seconds=seconds, megabytes=megabytes)
        click.echo(f"{scenario}: {done}", err=as_json)
        with tempfile.TemporaryDirectory(prefix="tercet-real-") as directory:
            try:
                report = trio.run(
                    _run_scenario, scenario, Path(directory), seconds, megabytes, largest, etcdctl
                )
            except ClusterFailed as error:
                sys.stderr.write(f"{scenario}: {error}\n")
                worst = max(worst, EXIT_CODES["unknown"])
                continue
        worst = max(worst, EXIT_CODES[report.verdict])
        click.echo(msgspec.json.encode(report).decode() if as_json else format_report(report))
    sys.exit(worst)


async def _run_scenario(
    iteration: str, directory: Path, seconds: float, megabytes: int, largest: int, etcdctl: str
) -> Report:
    if iteration == "grow":
        return await grow(directory, largest=largest, etcdctl=etcdctl)
    if iteration == "moves":
        return await move_leaders(directory, seconds=seconds)
    if iteration == "replace":
        return await replace(directory, etcdctl=etcdctl)
    return await catch_up(directory, megabytes=megabytes)


def format_report(report: Report) -> str:
    """Format a report for the terminal."""
    unknown = f", {report.unknown_operations} with an unknown outcome" if report.unknown_operations else ""
    lines = [
        _VERDICTS[report.verdict] + (f": {report.reason}" if report.reason else ""),
        f"{report.operations} operations in {report.seconds:.0f} s{unknown}",
        f"longest period without an acknowledged write: {report.longest_unavailable_ms:.0f} ms",
        *(line.format(**report.numbers) for line in SCENARIOS[report.scenario][1]),
    ]
    return "".join(f"  {line}\n" for line in lines)
