"""``tercet campaign real``: scenes with real processes, each checked and measured."""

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

__all__ = ["real", "told"]

#: Scene -> what is done in it, and what its numbers say.
SCENES: Final[Mapping[str, tuple[str, tuple[str, ...]]]] = {
    "grow": (
        "one member grows to {largest}, which shrink to three again",
        ("{members:g} members are left in the end",),
    ),
    "moves": (
        "every second another of three members leads, for {seconds:g} s",
        ("leadership moved {moves:g} times; the slowest move took {slowest_move_ms:.0f} ms",),
    ),
    "replace": (
        "a follower, then the leader, dies with its disk; a new member takes its place",
        (
            "follower: writes stood still for {follower_unavailable_ms:.0f} ms, and its successor voted "
            "after {follower_replaced_seconds:g} s",
            "leader: writes stood still for {leader_unavailable_ms:.0f} ms, and its successor voted "
            "after {leader_replaced_seconds:g} s",
        ),
    ),
    "catch-up": (
        "a follower misses {megabytes} MB, and its connection is cut while it gets them as a snapshot",
        (
            "it had all of them after {caught_up_seconds:g} s",
            "memory: the leader's grew by {leader_memory_grew_megabytes:g} MB meanwhile, the follower had "
            "{follower_memory_peak_megabytes:g} MB at most",
        ),
    ),
}
_VERDICTS: Final = {
    "valid": "right: no confirmed write was lost, and no client read anything that was not so",
    "invalid": "WRONG: the answers contradict each other",
    "unknown": "nobody can tell whether all answers were right",
}


@click.command("real", short_help="Change a cluster of real processes under load.")
@click.argument("scenes", nargs=-1, type=click.Choice(list(SCENES)), metavar=f"[{'|'.join(SCENES)}]...")
@click.option("--seconds", default=60.0, show_default=True, type=click.FloatRange(1),
              help="How long moves lasts.")  # fmt: skip
@click.option("--megabytes", default=100, show_default=True, type=click.IntRange(1),
              help="How much the follower of catch-up misses.")  # fmt: skip
@click.option("--largest", default=5, show_default=True, type=click.IntRange(2, 7),
              help="How many members grow has at most.")  # fmt: skip
@click.option("--etcdctl", default="etcdctl", show_default=True, help="The program that changes members.")
@click.option("--json", "as_json", is_flag=True, help="One object a line.")
def real(
    scenes: tuple[str, ...], seconds: float, megabytes: int, largest: int, etcdctl: str, as_json: bool
) -> None:
    """Change a cluster of real processes on this machine while clients write, and check every answer.

    \b
    grow      members are added one by one, then removed again
    moves     another member leads every second
    replace   a follower, then the leader, dies with its disk and is replaced
    catch-up  a follower comes back late, and gets what it has missed as a snapshot

    Without a name all four, one after the other. Exit code 0: all answers were right; 1: some were not; 2:
    something could not be done.
    """
    worst = 0
    for scene in scenes or SCENES:
        done = SCENES[scene][0].format(largest=largest, seconds=seconds, megabytes=megabytes)
        click.echo(f"{scene}: {done}", err=as_json)
        with tempfile.TemporaryDirectory(prefix="tercet-real-") as folder:
            try:
                report = trio.run(_play, scene, Path(folder), seconds, megabytes, largest, etcdctl)
            except ClusterFailed as problem:
                sys.stderr.write(f"{scene}: {problem}\n")
                worst = max(worst, EXIT_CODES["unknown"])
                continue
        worst = max(worst, EXIT_CODES[report.verdict])
        click.echo(msgspec.json.encode(report).decode() if as_json else told(report))
    sys.exit(worst)


async def _play(
    scene: str, folder: Path, seconds: float, megabytes: int, largest: int, etcdctl: str
) -> Report:
    if scene == "grow":
        return await grow(folder, largest=largest, etcdctl=etcdctl)
    if scene == "moves":
        return await move_leaders(folder, seconds=seconds)
    if scene == "replace":
        return await replace(folder, etcdctl=etcdctl)
    return await catch_up(folder, megabytes=megabytes)


def told(report: Report) -> str:
    """What happened, for somebody who has not read anything else."""
    unanswered = f", {report.unknown_operations} of them never answered" if report.unknown_operations else ""
    lines = [
        _VERDICTS[report.verdict] + (f": {report.reason}" if report.reason else ""),
        f"{report.operations} calls in {report.seconds:.0f} s{unanswered}",
        f"the longest time in which no write was confirmed: {report.longest_unavailable_ms:.0f} ms",
        *(line.format(**report.numbers) for line in SCENES[report.scene][1]),
    ]
    return "".join(f"  {line}\n" for line in lines)
