"""Report the branches of ``core`` and of the member's drivers that no run of a campaign has taken.

This process runs the plans under coverage.py. Only functions count, because other code runs at import.
``unreached.yaml`` records why the default campaign does not reach some branches in ``CRITICAL_AREAS``. Those
branches still count as missed.
"""

from __future__ import annotations

import gc
import json
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import groupby
from pathlib import Path
from typing import Any, Final, NamedTuple

import click
import coverage
import msgspec

from tercet import core

#: Patterns of paths, and the area of the files that match. The first match counts. No simulated member runs
#: the code whose area is "".
_AREAS: Final[Mapping[str, str]] = {
    "net/config/member_config.py": "rest of net",
    "core/etcd/* core/wire/proto/* net/cli/* net/config/* net/proxies/* net/real/* net/tls/* "
    "net/embed/* net/client/bridges/* net/common/portable.py "
    "net/statemachine/standalone.py net/statemachine/admin/export_file.py": "",
    "net/statemachine/classes/class_checks.py net/statemachine/declare.py "
    "net/statemachine/classes/definition.py net/values/models.py": "class definitions",
    "net/values/constraints.py net/values/records.py net/values/type_rules.py": "class definitions",
    "core/raft/snapshot.py net/peers/snapshot*": "snapshots",
    "core/raft/initial_state.py core/wal/reader.py net/startup/recovery.py */startup_gate.py": "recovery",
    "core/raft/* net/replica/*": "Raft",
    "core/wal/* core/mvcc/* core/backend_schema.py net/storage/*": "storage",
    "core/machine*.py core/group.py net/statemachine/* net/server/*machine*": "state machines",
    "net/client/*": "client",
    "core/*": "rest of core",
    "net/*": "rest of net",
}
#: In these areas, each branch must be reached or have a reason.
CRITICAL_AREAS: Final = ("Raft", "storage", "recovery", "snapshots", "state machines")
_REASONS: Final = Path(__file__).with_name("unreached.yaml")


def source_root() -> Path:
    """Return the directory that contains ``core`` and ``net``, with symbolic links resolved."""
    return Path(core.__file__).resolve().parent.parent


class Function(NamedTuple):
    """The coverage of one function."""

    area: str
    path: str
    name: str  # with its class
    branches: int
    missed: list[tuple[int, int]]
    was_entered: bool
    reason: str  # from ``unreached.yaml``, or ""


def load_reasons() -> dict[tuple[str, str], str]:
    """Return the reasons for unreached branches, by path and function."""
    listed = msgspec.yaml.decode(_REASONS.read_bytes(), type=dict[str, dict[str, str]])
    return {(path, name): reason for path, reasons in listed.items() for name, reason in reasons.items()}


def _area_of(path: str) -> str:
    return next(
        area
        for patterns, area in _AREAS.items()
        if any(fnmatchcase(path, pattern) for pattern in patterns.split())
    )


def _json_report(measured: coverage.Coverage) -> Any:
    """Return coverage.py's JSON report for each file that a simulated member runs."""
    root = source_root()
    files = sorted([*(root / "core").rglob("*.py"), *(root / "net").rglob("*.py")])
    simulated = [str(file) for file in files if _area_of(file.relative_to(root).as_posix())]
    with tempfile.TemporaryDirectory(prefix="tercet-") as directory:
        output = Path(directory, "coverage.json")
        measured.json_report(simulated, outfile=str(output))
        return json.loads(output.read_bytes())


def analyze(measured: coverage.Coverage) -> Iterator[Function]:
    """Yield the coverage of each function, in the order of the source. This takes several seconds."""
    root = source_root()
    report = _json_report(measured)
    reasons = load_reasons()
    for file, details in report["files"].items():
        path = Path(file).resolve().relative_to(root).as_posix()
        for name, function in details["functions"].items():
            # coverage.py lists the code outside all functions under the name "".
            if name and function["summary"]["num_statements"]:
                missed = [(source, target) for source, target in function["missing_branches"]]
                yield Function(
                    area=_area_of(path),
                    path=path,
                    name=name,
                    branches=function["summary"]["num_branches"],
                    missed=missed,
                    was_entered=bool(function["executed_lines"]),
                    reason=reasons.get((path, name), ""),
                )


def write_coverage(measured: coverage.Coverage, path: Path) -> list[str]:
    """Write what was not reached to ``path``, and return the lines of a table with a row for each area."""
    functions = list(analyze(measured))
    incomplete = [function for function in functions if function.missed or not function.was_entered]
    with path.open("w", encoding="utf-8") as file:
        for (source, area), group in groupby(incomplete, lambda function: (function.path, function.area)):
            print(f"{source} ({area})", *map(_describe_missed, group), "", sep="\n", file=file)
    other_areas = [area for area in _AREAS.values() if area and area not in CRITICAL_AREAS]
    return [
        f"{'branch coverage':<20}{'reached':>8}{'of':>7}{'':>8}  missed without a reason",
        *(_table_row(area, [area], functions) for area in CRITICAL_AREAS),
        _table_row("these together", CRITICAL_AREAS, functions),
        *(_table_row(area, [area], functions) for area in other_areas),
        _table_row("all areas", [*other_areas, *CRITICAL_AREAS], functions),
        f"{path} lists the missed branches",
    ]


def _describe_missed(function: Function) -> str:
    arcs = ", ".join(f"{source}->{target if target > 0 else 'exit'}" for source, target in function.missed)
    reason = f"  # {function.reason}" if function.reason else ""
    return f"  {function.name}: {arcs if function.was_entered else 'never entered'}{reason}"


def _table_row(title: str, areas: Sequence[str], functions: Iterable[Function]) -> str:
    selected = [function for function in functions if function.area in areas]
    total = sum(function.branches for function in selected)
    reached = total - sum(len(function.missed) for function in selected)
    row = f"{title:<20}{reached:>8}{total:>7}{reached / total:>8.1%}"
    if areas[0] in CRITICAL_AREAS:
        row += f"  {sum(len(function.missed) for function in selected if not function.reason)}"
    return row


@click.command()
@click.option("--seeds", default="1..140", show_default=True, metavar="N..M", help="Inclusive range.")
@click.option("--cpu-seconds", type=click.FloatRange(min=0, min_open=True),
              help="Use only the first seeds, until their runs have taken this CPU time without "
              "coverage.py. Each seed then runs twice.")  # fmt: skip
@click.option("--output", type=click.Path(path_type=Path, dir_okay=False), default="build/branches.txt",
              show_default=True, help="The file that lists the missed branches.")  # fmt: skip
def main(seeds: str, cpu_seconds: float | None, output: Path) -> None:
    """Report the branches of core and net that the default campaign reaches. Exit with 1 if a run fails.

    Before Python 3.14, coverage.py makes the runs three times slower.
    """
    include = [f"{source_root() / part}/*" for part in ("core", "net")]
    measured = coverage.Coverage(data_file=None, config_file=False, branch=True, include=include)
    output.parent.mkdir(parents=True, exist_ok=True)
    with measured.collect():
        has_failed = _run_seeds(seeds, cpu_seconds)
    click.echo("\n".join(write_coverage(measured, output)))
    raise SystemExit(1 if has_failed else 0)


def _run_seeds(seed_range: str, cpu_seconds: float | None) -> bool:
    """Run the default campaign's plans in this process, and return whether one has failed."""
    # The measurement must begin first, because workloads define their state machines when they are imported.
    from tercet.jepsen_like.campaign.plan import run_plan
    from tercet.sim.faults.options import parse_seeds

    from .default_campaign import default_plans, run_within

    try:
        seeds = parse_seeds(seed_range)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    if cpu_seconds is not None:
        totals = [total for _, total in run_within(default_plans(seeds), cpu_seconds)]
        seeds = seeds[: len(totals)]
        click.echo(f"seeds {seeds[0]}..{seeds[-1]} take {totals[-1]:.1f} CPU seconds")
    gc.freeze()  # exclude loaded modules from the collections between runs
    has_failed = False
    for plan in default_plans(seeds):
        outcome, _ = run_plan(plan)
        click.echo(f"seed {plan.seed}: {outcome.verdict}", err=True)
        has_failed |= outcome.verdict == "invalid"
    return has_failed
