"""``tercet bench``: benchmark Tercet and etcd side by side."""

from __future__ import annotations

import json
import shutil
import sys
import time
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

from tercet.net.cli.ctl.latency_files import write_latencies

from .compare import Row, compare
from .h2load import Load, LoadFailed, parse_load
from .targets import COMMANDS, TargetFailed

__all__ = ["bench"]

_HISTORIES = Path("tests/jepsen_like/histories")


def _loads(_: click.Context, __: click.Parameter, value: str) -> list[Load]:
    try:
        return [parse_load(part) for part in value.split(",")]
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _members(_: click.Context, __: click.Parameter, value: str) -> list[int]:
    try:
        counts = [int(part) for part in value.split(",")]
    except ValueError:
        raise click.BadParameter(f"expected comma-separated numbers such as 1,3; got {value!r}") from None
    if not all(1 <= count <= 7 for count in counts):
        raise click.BadParameter(f"expected 1 to 7 members, got {value!r}")
    return counts


@click.command()
@click.option("--members", default="1,3", callback=_members, show_default=True, help="Cluster sizes.")
@click.option("--load", "loads", default="1x1,16x16,100x10", callback=_loads, show_default=True,
              help="Comma-separated loads, each CONNECTIONSxSTREAMS.")  # fmt: skip
@click.option("--against", default="etcd", show_default=True,
              help="The reference: etcd, or a command that accepts etcd's flags.")  # fmt: skip
@click.option("--seconds", default=3.0, show_default=True, type=click.FloatRange(0.1, 60),
              help="Approximate duration of one measurement.")  # fmt: skip
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(1, 20),
              help="Number of interleaved rounds; the median is reported.")  # fmt: skip
@click.option("--v2", is_flag=True, help="Measure the v2 API instead; both servers get --enable-v2.")
@click.option("--self", "own", is_flag=True,
              help="Measure the simulator, the explorer and the checkers instead.")  # fmt: skip
@click.option("--scale", is_flag=True, help="Measure large numbers of keys, watchers and leases instead.")
@click.option("--keys", default=1_000_000, show_default=True, type=click.IntRange(0, 10_000_000),
              help="With --scale: number of keys, and of revisions to compact.")  # fmt: skip
@click.option("--watchers", default=10_000, show_default=True, type=click.IntRange(0, 1_000_000),
              help="With --scale: watchers on one prefix; 0 skips them.")  # fmt: skip
@click.option("--leases", default=100_000, show_default=True, type=click.IntRange(0, 10_000_000),
              help="With --scale: number of leases; 0 skips them.")  # fmt: skip
@click.option("--connections", default=5_000, show_default=True, type=click.IntRange(0, 100_000),
              help="With --scale: simultaneous new connections; 0 skips them.")  # fmt: skip
@click.option("--large-values", default=800, show_default=True, type=click.IntRange(0, 10_000),
              help="With --scale: number of 500 kB values; 0 skips them.")  # fmt: skip
@click.option("--v2-watchers", default=1_000, show_default=True, type=click.IntRange(0, 10_000),
              help="With --scale: v2 API watchers on one key; 0 skips them.")  # fmt: skip
@click.option("--machines", is_flag=True,
              help="Measure a user-defined state machine instead, against Put and PySyncObj.")  # fmt: skip
@click.option("--histories", type=click.Path(path_type=Path, file_okay=False), default=_HISTORIES,
              show_default=True, help="Directory of recorded histories for --self.")  # fmt: skip
@click.option("--latencies", type=click.Path(path_type=Path, file_okay=False), metavar="FOLDER",
              help="Write latency histograms here as .hgrm, .hlog (HdrHistogram) and .svg.")  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def bench(
    members: list[int],
    loads: list[Load],
    against: str,
    seconds: float,
    rounds: int,
    v2: bool,
    own: bool,
    scale: bool,
    machines: bool,
    histories: Path,
    latencies: Path | None,
    as_json: bool,
    **counts: int,
) -> None:
    """Benchmark Put and linearizable and serializable Range with h2load and real protobuf payloads.

    Both targets fsync every write to the disk of the current directory. Requests go to the leader. The exit
    status is 2 if a required program is missing or a server fails.
    """
    if own:
        _measure_harness(histories if histories.is_dir() else None, as_json)
        return
    if machines:
        _measure_machines(loads, seconds, rounds, as_json)
        return
    if shutil.which(COMMANDS.get(against, (against.split()[0],))[0]) is None:
        raise _NotRun(f"{against} is not on PATH; on Debian: apt-get install etcd-server")
    if scale:
        _measure_scale(against, counts, as_json)
        return
    console = Console(stderr=True)
    rows: list[Row] = []
    started = time.time()
    try:
        with console.status("starting") as status:
            for row in compare(("tercet", against), members, loads, seconds=seconds, rounds=rounds,
                               progress=status.update, v2=v2):  # fmt: skip
                rows.append(row)
                if as_json:
                    click.echo(json.dumps(row.as_json()))
                    sys.stdout.flush()
    except (LoadFailed, TargetFailed) as error:
        raise _NotRun(str(error)) from error
    if latencies is not None:
        write_latencies(latencies / "bench", {row.name: row.latencies for row in rows}, started)
    if not as_json:
        _show(_table(rows))


def _measure_harness(histories: Path | None, as_json: bool) -> None:
    from .harness_speed import harness_speeds  # imports the simulator, so it is loaded lazily

    table = Table(title="speed of the test harness, in CPU time of one process")
    for name in ("what", "measured", "unit", "budget", ""):
        table.add_column(name, justify="right" if name == "measured" else "left")
    with Console(stderr=True).status("measuring"):
        for speed in harness_speeds(histories):
            if as_json:
                click.echo(json.dumps(speed.as_json()))
                continue
            row = (speed.what, f"{speed.measured:,.6g}", speed.unit, speed.budget)
            table.add_row(*row, "kept" if speed.kept else "missed")
    if not as_json:
        _show(table)


def _measure_machines(loads: list[Load], seconds: float, rounds: int, as_json: bool) -> None:
    from .state_machines import measure_machines

    table = Table(title="3 members, calls per second; ratio = relative to tercet's Put in the same rounds")
    for name in ("load", "call", "calls/s", "ratio", "CPU µs/call"):
        table.add_column(name, justify="left" if name in ("load", "call") else "right")
    try:
        with Console(stderr=True).status("starting") as status:
            for load in loads:
                for row in measure_machines(load, seconds, rounds, status.update):
                    if as_json:
                        click.echo(json.dumps({"load": str(load), **row.as_json()}))
                    else:
                        numbers = (f"{row.throughput:,.0f}", f"{row.ratio:.2f}", f"{row.cpu_us:.0f}")
                        table.add_row(str(load), row.what, *numbers)
    except (LoadFailed, TargetFailed) as error:
        raise _NotRun(str(error)) from error
    if not as_json:
        _show(table)


def _measure_scale(against: str, counts: dict[str, int], as_json: bool) -> None:
    from .scale import measure_scale

    table = Table(title="1 member at scale; ratio = reference / tercet")
    for name in ("what", "unit", "tercet", against, "ratio"):
        table.add_column(name, justify="left" if name in ("what", "unit") else "right")
    try:
        with Console(stderr=True).status("starting") as status:
            for row in measure_scale(("tercet", against), counts, status.update):
                if as_json:
                    click.echo(json.dumps(row.as_json()))
                else:
                    ratio = "" if row.ratio is None else f"{row.ratio:.2f}"
                    table.add_row(row.what, row.unit, *(f"{figure:,.1f}" for figure in row.figures), ratio)
    except (LoadFailed, TargetFailed) as error:
        raise _NotRun(str(error)) from error
    if not as_json:
        _show(table)


def _show(table: Table) -> None:
    """Print a table. If the output is not a terminal, use a width of 160."""
    console = Console()
    if not console.is_terminal:
        console.width = 160
    console.print(table)


class _NotRun(click.ClickException):
    exit_code = 2


def _table(rows: list[Row]) -> Table:
    table = Table(title="requests per second; ratio = tercet / reference in the same round")
    for name in ("members", "load", "operation", "target"):
        table.add_column(name)
    for name in ("req/s", "p50 ms", "p99 ms", "p99.9 ms", "CPU µs/req", "ratio"):
        table.add_column(name, justify="right")
    for row in rows:
        ratio = "" if row.ratio is None else f"{row.ratio:.2f}"
        latency = [f"{row.latencies.at(percent) * 1000:.2f}" for percent in (50, 99, 99.9)]
        numbers = (f"{row.throughput:,.0f}", *latency, f"{row.cpu_us:.1f}", ratio)
        table.add_row(str(row.members), row.load, row.operation, row.target, *numbers)
    return table
