"""The ``tercet sim run`` command. A higher layer adds ``tercet sim explore`` to the same group.

Workloads, history checkers and mutations also belong to the higher layer, which passes them in as a
``Harness``.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from random import SystemRandom
from typing import Any, Protocol

import click
import msgspec

from .cluster import member_names
from .faults.catalog import KINDS, Schedule, describe_schedule, generate_schedule, parse_kinds
from .output_files import OutputFile
from .progress_bar import ProgressBar
from .run import Experiment, Result, run_simulation

__all__ = ["Harness", "RunRow", "list_faults_callback", "make_sim_group", "parse_seeds"]

_EXIT = {"valid": 0, "invalid": 1, "unknown": 2}


class Harness(Protocol):
    """The workloads, checkers and mutations that ``sim run`` depends on."""

    @property
    def workloads(self) -> tuple[str, ...]:
        """Names for ``--workload``; the first is the default."""

    def experiment(self, workload: str, seed: int) -> Experiment:
        """Return a new experiment for one run."""

    def check(self, experiment: Experiment) -> tuple[str, str]:
        """Check the history of a finished run. Return the verdict (valid, invalid or unknown) and a
        reason.
        """

    def mutation(self, name: str) -> AbstractContextManager[None]:
        """Return a context manager that plants a bug. Raise ``ValueError`` for an unknown name."""


class RunRow(msgspec.Struct, kw_only=True):
    """One line of ``--json``."""

    seed: int
    digest: str
    verdict: str
    reason: str
    nodes: int
    virtual_seconds: float
    cpu_seconds: float
    faults_fired: dict[str, int]
    operations: int
    events: int
    problems: list[str]


def make_sim_group(harness: Harness) -> click.Group:
    """Return the ``sim`` command group with ``run``. Callers may add more commands."""

    @click.group("sim", help="Run a cluster in a deterministic simulation. The seed reproduces a run.")
    def sim() -> None: ...

    @sim.command("run")
    @click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True)
    @click.option("--clients", type=click.IntRange(1, 64), default=5, show_default=True)
    @click.option("--seconds", type=click.FloatRange(min=0.1), default=15.0, show_default=True,
                  help="Length of the fault phase in virtual time.")  # fmt: skip
    @click.option("--seed", type=int, help="Default: a random seed, which is printed.")
    @click.option("--seeds", help="An inclusive range of seeds, N..M.")
    @click.option("--faults", default="all", show_default=True, callback=list_faults_callback,
                  help="all, none, or comma-separated fault kinds and families; '?' lists them.")  # fmt: skip
    @click.option("--schedule", "schedule_file", type=click.Path(path_type=Path, exists=True),
                  help="Read the fault schedule from a JSON file instead of generating it.")  # fmt: skip
    @click.option("--write-schedule", "written", type=OutputFile(), metavar="FILE",
                  help="Write the fault schedule as JSON, for --schedule (single seed only).")  # fmt: skip
    @click.option("--workload", type=click.Choice(harness.workloads), default=harness.workloads[0],
                  show_default=True, help="The client workload.")  # fmt: skip
    @click.option(
        "--mutation", help="Plant a bug, e.g. commit-old-term; tercet campaign zoo --help lists them."
    )
    @click.option("--trace", type=OutputFile(), help="Write a trace to this file (single seed only).")
    @click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
    def run(
        nodes: int,
        clients: int,
        seconds: float,
        seed: int | None,
        seeds: str | None,
        faults: str,
        schedule_file: Path | None,
        written: Path | None,
        workload: str,
        mutation: str | None,
        trace: Path | None,
        as_json: bool,
    ) -> None:
        """Simulate a cluster for each seed and check its history. The same seed always gives the same run.

        Exit code: 0 if all runs are valid, 1 if any is invalid, otherwise 2 if any is unknown.
        """
        chosen = _seeds(seed, seeds)
        if trace is not None and len(chosen) != 1:
            raise click.UsageError("--trace requires a single seed")
        if written is not None and len(chosen) != 1:
            raise click.UsageError("--write-schedule requires a single seed")
        schedule = _read_schedule(schedule_file)
        try:
            kinds = parse_kinds(faults)
            planted: AbstractContextManager[None] = harness.mutation(mutation) if mutation else nullcontext()
        except ValueError as error:
            raise click.UsageError(str(error)) from error
        if written is not None:
            if schedule is None:
                schedule = generate_schedule(chosen[0], member_names(nodes), seconds, kinds)
            written.write_bytes(msgspec.json.format(msgspec.json.encode(schedule)) + b"\n")
        with planted:
            worst = _simulate(
                harness, workload, chosen, trace, as_json, nodes=nodes, seconds=seconds, clients=clients,
                kinds=kinds, schedule=schedule,
            )  # fmt: skip
        sys.exit(worst)

    return sim


def _simulate(
    harness: Harness, workload: str, seeds: Sequence[int], trace: Path | None, as_json: bool, **options: Any
) -> int:
    """Run and print each seed, and return the worst exit code. ``options`` go to ``run_simulation``."""
    worst = 0
    with ProgressBar("", len(seeds)) as bar:
        for number, seed in enumerate(seeds):
            bar.update(number, f"seed {seed}, {number} of {len(seeds)} done")
            parts: list[bytes] = []
            experiment = harness.experiment(workload, seed)
            recorder = None if trace is None else parts.append
            result = run_simulation(seed, experiment, trace=recorder, **options)
            row = _row(result, *harness.check(experiment))
            if trace is not None:
                trace.write_bytes(b"".join(parts))
            with bar.hidden():
                _print(row, result, as_json)
            worst = max(worst, _EXIT[row.verdict], key=(0, 2, 1).index)
    return worst


def list_faults_callback(context: click.Context, _: click.Parameter, value: str) -> str:
    """Click callback for a faults option: if the value is "?", list the faults by family and exit."""
    if value != "?":
        return value
    for family in dict.fromkeys(kind.family for kind in KINDS.values() if not kind.testbed):
        click.echo(f"{family}:")
        for name, kind in KINDS.items():
            if kind.family == family and not kind.testbed:
                click.echo(f"  {name:<20} {kind.summary}")
    click.echo(
        "\nSeparate names with commas. A family selects all its kinds; all selects every "
        "non-destructive kind."
    )
    context.exit()


def parse_seeds(text: str) -> range:
    """Parse an inclusive range ``N..M`` or a single number. Raise ``ValueError`` if it is invalid."""
    first, dots, last = text.partition("..")
    try:
        found = range(int(first), int(last if dots else first) + 1)
    except ValueError:
        raise ValueError(f"expected N..M or a single number, got {text!r}") from None
    if not found:
        raise ValueError(f"need N <= M, got {text}")
    return found


def _seeds(seed: int | None, seeds: str | None) -> range:
    if seed is not None and seeds is not None:
        raise click.UsageError("--seed and --seeds are mutually exclusive")
    if seeds is not None:
        try:
            return parse_seeds(seeds)
        except ValueError as error:
            raise click.UsageError(f"--seeds: {error}") from error
    chosen = SystemRandom().getrandbits(32) if seed is None else seed
    return range(chosen, chosen + 1)


def _read_schedule(path: Path | None) -> Schedule | None:
    if path is None:
        return None
    try:
        return msgspec.json.decode(path.read_bytes(), type=Schedule)
    except msgspec.DecodeError as error:
        raise click.UsageError(f"{path} is not a schedule: {error}") from error


def _row(result: Result, verdict: str, reason: str) -> RunRow:
    if result.problems:
        verdict, reason = "invalid", "; ".join(result.problems)
    return RunRow(
        seed=result.seed,
        digest=result.digest,
        verdict=verdict,
        reason=reason,
        nodes=result.nodes,
        virtual_seconds=round(result.virtual_seconds, 3),
        cpu_seconds=round(result.cpu_seconds, 3),
        faults_fired=result.faults_fired,
        operations=result.operations,
        events=result.events,
        problems=result.problems,
    )


def _print(row: RunRow, result: Result, as_json: bool) -> None:
    if as_json:
        click.echo(msgspec.json.encode(row).decode())
        return
    fired = ", ".join(f"{kind} {count}" for kind, count in row.faults_fired.items()) or "none"
    click.echo(
        f"seed {row.seed}  {row.verdict}  digest {row.digest}  {row.operations} operations, "
        f"{row.virtual_seconds:.1f} virtual s in {row.cpu_seconds:.2f} CPU s  faults: {fired}"
    )
    if row.verdict != "valid":
        _explain(row.reason, describe_schedule(result.schedule))


def _explain(reason: str, schedule: Iterable[str]) -> None:
    click.echo(f"  {reason}")
    for line in schedule:
        click.echo(f"    {line}")
