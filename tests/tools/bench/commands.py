"""Benchmark Tercet and etcd side by side."""

from __future__ import annotations

import itertools
import json
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from math import inf
from pathlib import Path
from typing import TypeAlias

import click
from rich.console import Console
from rich.table import Table

from tercet.net.cli.ctl.latency_files import write_latencies

from ..fixed_rate import GOOD_SHARE
from .compare import Row, compare
from .failover import RATE_DIVISORS, SIGNALS, STATE_MACHINE_KINDS, Recovery, Trial, measure_failover
from .h2load import Load, LoadFailed, parse_load
from .targets import TargetFailed, command_of

_HISTORIES = Path("tests/jepsen_like/checkers/histories")
_ROLES = ("follower", "leader")
_INSTALL_HINTS = {
    "etcd37": "`python -m tests.tools install etcd` builds it. Or pass another server as --against.",
    "etcd": "On Debian: apt-get install etcd-server",
}

#: For each row, its JSON object and its table cells by heading.
_Rows: TypeAlias = Iterator[tuple[Mapping[str, object], dict[str, str]]]
_Progress: TypeAlias = Callable[[str], None]


def _parse_loads(_: click.Context, __: click.Parameter, value: str) -> list[Load]:
    try:
        return [parse_load(part) for part in value.split(",")]
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _parse_members(_: click.Context, __: click.Parameter, value: str) -> list[int]:
    try:
        counts = [int(part) for part in value.split(",")]
    except ValueError:
        raise click.BadParameter(f"expected comma-separated numbers such as 1,3; got {value!r}") from None
    if not all(1 <= count <= 7 for count in counts):
        raise click.BadParameter(f"expected 1 to 7 members, got {value!r}")
    return counts


@click.command()
@click.option("--members", default="1,3", callback=_parse_members, show_default=True, help="Cluster sizes.")
@click.option("--load", "loads", default="1x1,16x16,100x10", callback=_parse_loads, show_default=True,
              help="Comma-separated loads, each CONNECTIONSxSTREAMS.")  # fmt: skip
@click.option("--against", metavar="COMMAND",
              help="A server with etcd's flags.  [default: etcd37; with --v2: etcd]")  # fmt: skip
@click.option("--seconds", default=3.0, show_default=True, type=click.FloatRange(0.1, 60),
              help="Approximate duration of one measurement.")  # fmt: skip
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(1, 20),
              help="Number of interleaved rounds; the median is reported.")  # fmt: skip
@click.option("--v2", is_flag=True, help="Measure the v2 API instead; both servers get --enable-v2.")
@click.option("--kubernetes", is_flag=True,
              help="Measure CPU time under the loads of a Kubernetes API server instead.")  # fmt: skip
@click.option("--self", "harness", is_flag=True,
              help="Measure the simulator, the explorer and the checkers instead.")  # fmt: skip
@click.option("--scale", is_flag=True, help="Measure large numbers of keys, watchers and leases instead.")
@click.option("--keys", default=1_000_000, show_default=True, type=click.IntRange(0, 10_000_000),
              help="With --scale: number of keys, and of revisions to compact.")  # fmt: skip
@click.option("--watchers", default=10_000, show_default=True, type=click.IntRange(0, 1_000_000),
              help="With --scale: number of watchers; 0 skips them.")  # fmt: skip
@click.option("--leases", default=100_000, show_default=True, type=click.IntRange(0, 10_000_000),
              help="With --scale: number of leases; 0 skips them.")  # fmt: skip
@click.option("--connections", default=5_000, show_default=True, type=click.IntRange(0, 100_000),
              help="With --scale: simultaneous new connections; 0 skips them.")  # fmt: skip
@click.option("--large-values", default=800, show_default=True, type=click.IntRange(0, 10_000),
              help="With --scale: number of 500 kB values; 0 skips them.")  # fmt: skip
@click.option("--v2-watchers", default=0, show_default=True, type=click.IntRange(0, 10_000),
              help="With --scale: v2 API watchers on one key; needs etcd 3.5 or older.")  # fmt: skip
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
    against: str | None,
    seconds: float,
    rounds: int,
    v2: bool,
    kubernetes: bool,
    harness: bool,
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
    try:
        with Console(stderr=True).status("starting") as status:
            if harness:
                rows = _harness_rows(histories if histories.is_dir() else None)
            elif machines:
                rows = _machine_rows(loads, seconds, rounds, status.update)
            elif scale:
                rows = _scale_rows(_targets(against, v2), counts, status.update)
            elif kubernetes:
                rows = _kubernetes_rows(_targets(against, v2), seconds, rounds, status.update)
            else:
                targets = _targets(against, v2)
                results = compare(
                    targets, members, loads, seconds=seconds, rounds=rounds, progress=status.update, v2=v2
                )
                rows = _request_rows(results, latencies)
            table = _collect(rows, as_json)
    except (LoadFailed, TargetFailed) as error:
        raise _NotRun(str(error)) from error
    if not as_json:
        _print_table(table)


@click.command()
@click.option("--kind", "kinds", multiple=True, type=click.Choice(list(RATE_DIVISORS)),
              default=list(RATE_DIVISORS), help="A kind of call.  [default: all]")  # fmt: skip
@click.option("--fault", "faults", multiple=True, type=click.Choice(list(SIGNALS)), default=list(SIGNALS),
              help="The failure of the leader.  [default: both]")  # fmt: skip
@click.option("--via", "roles", multiple=True, type=click.Choice(_ROLES), default=_ROLES,
              help="The client's first endpoint.  [default: both]")  # fmt: skip
@click.option("--rate", default=500, show_default=True, type=click.IntRange(min=10),
              help="Calls per second. Transactions get 50% of it, or 10% on one hot key.")  # fmt: skip
@click.option("--seconds", default=20, show_default=True, type=click.IntRange(min=3),
              help="Duration of the load after the fault.")  # fmt: skip
@click.option("--rounds", default=1, show_default=True, type=click.IntRange(1, 20),
              help="Number of interleaved rounds; the median is reported.")  # fmt: skip
@click.option("--against", metavar="COMMAND", help="A server with etcd's flags.  [default: etcd37]")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line; null means never.")
def failover(
    kinds: tuple[str, ...],
    faults: tuple[str, ...],
    roles: tuple[str, ...],
    rate: int,
    seconds: int,
    rounds: int,
    against: str | None,
    as_json: bool,
) -> None:
    """Fail the leader of three members while one client starts calls at a fixed rate. Use an idle host.

    A call is good if it succeeds within 1 s of its scheduled time. Goodput has recovered once 95% of the
    calls of every later second are good. Each row takes about 30 s per round, and there are 32 by default.

    The exit status is 1 if Tercet does not recover, and 2 if it was overloaded before a fault, or a server
    is missing or fails.
    """
    targets = _targets(against, v2=False)
    ours: list[Recovery] = []

    def rows(progress: _Progress) -> _Rows:
        """Run the trials, and also collect Tercet's results in ``ours``."""
        for fault, via, kind in itertools.product(faults, roles, kinds):
            progress(f"{kind} through a {via}: {fault} the leader")
            trial = Trial(kind, fault, via, rate // RATE_DIVISORS[kind], seconds)
            results = measure_failover(["tercet"] if kind in STATE_MACHINE_KINDS else targets, trial, rounds)
            ours.append(results["tercet"])
            for target, result in results.items():
                figures = {name: None if value == inf else value for name, value in result._asdict().items()}
                yield {**trial._asdict(), "target": target, **figures}, {
                    "fault": fault, "via": via, "kind": kind, "target": target, "calls/s": str(trial.rate),
                    "good before": f"{result.good_share_before:.1%}",
                    "succeeded after": f"{result.success_share:.1%}",
                    "first success, ms": f"{result.first_success * 1000:,.0f}",
                    "slowest, s": f"{result.latency_max:.1f}", "recovery, s": f"{result.recovery:g}",
                }  # fmt: skip

    try:
        with Console(stderr=True).status("starting") as status:
            table = _collect(rows(status.update), as_json)
    except TargetFailed as error:
        raise _NotRun(str(error)) from error
    if not as_json:
        _print_table(table)
    if any(result.good_share_before < GOOD_SHARE for result in ours):
        raise _NotRun("Tercet was overloaded before a fault: use an idle host, or a lower --rate")
    if any(result.recovery == inf for result in ours):
        raise click.ClickException(f"Tercet's goodput did not return within {seconds} s")


def _print_table(table: Table) -> None:
    console = Console()
    if not console.is_terminal:
        console.width = 160  # so that a table in a file or pipe is not wrapped
    console.print(table)


class _NotRun(click.ClickException):
    exit_code = 2


def _targets(against: str | None, v2: bool) -> tuple[str, str]:
    """Return Tercet and the reference. Raises ``_NotRun`` if the reference is not installed."""
    against = against or ("etcd" if v2 else "etcd37")
    program = next(iter(command_of(against)), "")
    if shutil.which(program) is None:
        hint = _INSTALL_HINTS.get(program, "Pass the path of a server with --against.")
        raise _NotRun(f"{program!r} is not on PATH. {hint}")
    return "tercet", against


def _collect(rows: _Rows, as_json: bool) -> Table:
    """Run a benchmark and return its table. With ``as_json``, print each row once it is measured."""
    table = Table()
    for record, cells in rows:
        if as_json:
            click.echo(json.dumps(record))
        if not table.columns:
            for heading, cell in cells.items():
                table.add_column(heading, justify="right" if cell[:1].isdigit() else "left")
        table.add_row(*cells.values())
    return table


def _ratio(ratio: float | None) -> str:
    return "" if ratio is None else f"{ratio:.2f}"


def _request_rows(measured: Iterator[Row], latencies: Path | None) -> _Rows:
    """Yield the rows of ``compare``. At the end, write the histograms to ``latencies`` unless it is None."""
    started = time.time()
    histograms = {}
    for row in measured:
        histograms[row.name] = row.latencies
        yield row.as_json(), {
            "members": str(row.members), "load": row.load, "operation": row.operation, "target": row.target,
            "req/s": f"{row.throughput:,.0f}",
            **{f"p{percent} ms": f"{row.latencies.at(percent) * 1000:.2f}" for percent in (50, 99, 99.9)},
            "CPU µs/req": f"{row.cpu_us:.1f}", "req/s / reference": _ratio(row.ratio),
        }  # fmt: skip
    if latencies is not None:
        write_latencies(latencies / "bench", histograms, started)


def _kubernetes_rows(targets: tuple[str, str], seconds: float, rounds: int, progress: _Progress) -> _Rows:
    from .kubernetes import measure_kubernetes

    for row in measure_kubernetes(targets, seconds, rounds, progress):
        ours, theirs = (f"{cpu_ms:.2f}" for cpu_ms in row.cpu_ms)
        yield row.as_json(), {
            "load": row.load, "tercet, CPU ms": ours, "reference, CPU ms": theirs,
            "tercet / reference": _ratio(row.ratio),
        }  # fmt: skip


def _harness_rows(histories: Path | None) -> _Rows:
    from .harness_speed import harness_speeds  # imports the simulator, so it is loaded lazily

    for speed in harness_speeds(histories):
        yield speed.as_json(), {
            "what": speed.what, "measured in CPU time": f"{speed.measured:,.6g}", "unit": speed.unit,
            "budget": speed.budget, "": "kept" if speed.kept else "missed",
        }  # fmt: skip


def _machine_rows(loads: list[Load], seconds: float, rounds: int, progress: _Progress) -> _Rows:
    from .state_machines import measure_machines

    for load in loads:
        for row in measure_machines(load, seconds, rounds, progress):
            yield {"load": str(load), **row.as_json()}, {
                "load": str(load), "call on 3 members": row.what, "calls/s": f"{row.throughput:,.0f}",
                "calls/s / Put": _ratio(row.ratio), "CPU µs/call": f"{row.cpu_us:.0f}",
            }  # fmt: skip


def _scale_rows(targets: tuple[str, str], counts: dict[str, int], progress: _Progress) -> _Rows:
    from .scale import measure_scale

    for row in measure_scale(targets, counts, progress):
        ours, theirs = (f"{figure:,.2f}" for figure in row.figures)
        yield row.as_json(), {
            "what": row.what, "unit": row.unit, "tercet": ours, "reference": theirs,
            "tercet / reference": _ratio(row.ratio),
        }  # fmt: skip
