"""``tercet campaign``: run many seeds, replay one, shrink one, say what was found."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import SystemRandom
from typing import Any

import click
import msgspec

from tercet.sim.commands import parse_seeds, tell_faults
from tercet.sim.faults.catalog import describe_schedule, kinds_named
from tercet.sim.output_files import OutputFile

from ..checkers.verdict import EXIT_CODES, Status
from ..mutations.commands import zoo
from ..real.commands import real
from ..real.external_cluster import endpoints_named, require_observable, run_observing
from ..real.processes import NeverStarted
from ..real.runner import require_possible, run_against
from ..real.shrink import TRIES, shrink_for_real
from ..workloads.features.registry import FEATURES, features_named
from ..workloads.kv import PROFILES
from ..workloads.user import load_workload
from .dedupe import causes_of
from .guided import GuidedSearch
from .line_coverage import LineTracer, write_unvisited
from .plan import Plan, RunResult, mutation_named, run_plan, written_out
from .pool import NoWorkers
from .progress import Bar, cause_lines, echo_json, reach_lines, show_failure, summary_lines, tell_valid
from .runner import Summary, can_shrink, run_campaign, shrink_run
from .scenarios import scenarios_named
from .store import load_outcomes, load_plan, load_run, save_run, story, unused
from .trust import NODES_MAX, require_trusted

__all__ = ["campaign"]

_FOLDER = click.Path(path_type=Path)
_TRUST = click.option(
    "--trust", "trusted", multiple=True, metavar="VALUE",
    help="Allow this command, Python file or endpoint of the plan; repeatable. Code runs as your user.",
)  # fmt: skip
_INTERRUPTED = 130  # as a shell says it
_SHRINK_SECONDS = 240.0  # of real time, for one failure of real processes


@click.group("campaign")
def campaign() -> None:
    """Many seeded runs of a whole cluster in a simulated world, each one checked.

    Begin with: tercet campaign run --seeds 1..20 --seconds 8. Or plant a bug and have it found: tercet
    campaign zoo --world explored --mutation vote-ignores-last-term.
    """


campaign.add_command(real)
campaign.add_command(zoo)


class _Order(msgspec.Struct, frozen=True):
    """What ``campaign run`` was asked for; the fields are its options."""

    seeds: str | None
    nodes: str
    seconds: float
    faults: str
    workload: str | None
    mutation: str
    against: str
    endpoints: str
    jobs: int
    on: str
    twice: bool
    minutes: float | None
    features: str
    first: bool
    steer: bool
    lines: bool
    ignore_progress: bool
    shrink_first: int
    folder: Path | None
    as_json: bool

    def chosen(self) -> range:
        """The seeds.

        Raises:
            click.UsageError: they, or other options, are not what they must be.
        """
        _nodes(self.nodes)
        try:
            mutation_named(self.mutation)
            _require_workload(self.workload or "")
            features_named(self.features)
            if self.lines:
                LineTracer()
            if self.on and (self.against or self.endpoints):
                raise ValueError("--dask-scheduler: only simulated runs are carried out elsewhere")
            if self.endpoints:
                require_observable(next(self.plans(range(1))))
            elif self.against:
                require_possible(next(self.plans(range(1))))
            if self.faults.startswith("scenarios"):
                scenarios_named(self.faults)
            else:
                kinds_named(self.faults)
            return parse_seeds(self.seeds) if self.seeds else _drawn_seeds()
        except ValueError as error:
            raise click.UsageError(str(error)) from error

    def plans(self, seeds: range) -> Iterator[Plan]:
        """One run for each seed."""
        sizes = _nodes(self.nodes)
        for seed in seeds:
            yield Plan(
                seed=seed,
                nodes=sizes[seed % len(sizes)],
                seconds=self.seconds,
                faults=self.faults,
                profile=self.workload or "",
                features=features_named(self.features),
                mutation=self.mutation,
                against=self.against,
                endpoints=endpoints_named(self.endpoints),
                ignore_progress=self.ignore_progress,
            )

    def steered(self, seeds: range) -> Iterable[Plan]:
        """The same, pulled to where few runs have been, unless the user says what is to happen."""
        if not self.steer or self.faults != "all" or self.against or self.endpoints:
            return self.plans(seeds)
        return GuidedSearch(self.plans(seeds), ("profile",) if self.workload else ())

    def new_folder(self, seeds: range) -> Path:
        """Where what fails is kept, unless the user says: a folder that no campaign has had yet."""
        program = Path(shlex.split(self.against)[0]).name if self.against else ""
        name = self.mutation or program or ("observed" if self.endpoints else "simulated")
        return unused(Path("runs", f"{name}-{seeds.start}-{seeds.stop - 1}"))

    def is_over(self, outcome: RunResult, spent: float) -> bool:
        """This outcome is the last one wanted."""
        late = self.minutes is not None and spent > self.minutes * 60
        return late or (self.first and outcome.verdict == "invalid")


def _require_workload(name: str) -> None:
    """``ValueError`` when there is no such workload, or its file is not one."""
    written_out(Plan(seed=0, profile=name, schedule=()))
    if name.endswith(".py"):
        load_workload(name)


def _nodes(text: str) -> list[int]:
    try:
        found = [int(part) for part in text.split(",")]
    except ValueError:
        found = []
    if not found or not all(1 <= size <= NODES_MAX for size in found):
        raise click.UsageError(f"--nodes: need sizes from 1 to {NODES_MAX} with commas, got {text!r}")
    return found


@campaign.command("run", short_help="Run seeds, check each, shrink a failure.")
@click.option("--seeds", metavar="N..M", help="Both ends included. Default: 100 seeds from a drawn one.")
@click.option("--nodes", default="3,5", show_default=True, help="Cluster sizes, taken in turn.")
@click.option("--seconds", type=click.FloatRange(min=0.1), default=8.0, show_default=True,
              help="How long faults happen: virtual time, or real with real processes.")  # fmt: skip
@click.option("--faults", default="all", show_default=True, callback=tell_faults,
              help="all, none, scenarios, scenarios:NAME, or kinds, families; '?' lists them.")  # fmt: skip
@click.option("--workload", metavar="NAME|FILE.py",
              help=f"{', '.join(PROFILES)}, or your own file. Default: drawn from each seed.")  # fmt: skip
@click.option("--features", metavar="NAMES", default="",
              help=f"Who else uses the cluster: {', '.join(FEATURES)}, all, none. Default: drawn.")  # fmt: skip
@click.option("--mutation", default="", help="Plant a bug of the zoo, e.g. ack-before-fsync.")
@click.option("--against", metavar="COMMAND", default="",
              help="Real processes instead: etcd, or any command line that takes its flags.")  # fmt: skip
@click.option("--endpoints", metavar="HOST:PORT,...", default="",
              help="Observe a cluster that somebody else runs; no key of theirs is touched.")  # fmt: skip
@click.option("--jobs", type=click.IntRange(1, 256), default=1, show_default=True, help="Processes.")
@click.option("--dask-scheduler", "on", metavar="HOST:PORT", default="",
              help="A Dask scheduler whose workers do it instead; pip install 'tercet[dask]'.")  # fmt: skip
@click.option(
    "--check-determinism",
    "twice",
    is_flag=True,
    help="Run each seed under two hash seeds and compare the digests.",
)
@click.option("--minutes", type=click.FloatRange(min=0.0), help="Stop after so much time.")
@click.option("--fail-fast", "first", is_flag=True, help="Stop at the first failure.")
@click.option("--guided/--no-guided", "steer", default=True, show_default=True,
              help="Pull half of the runs to where few have been; needs --faults all.")  # fmt: skip
@click.option("--coverage", "lines", is_flag=True,
              help="Also say which lines of core and net never ran; takes three times as long.")  # fmt: skip
@click.option("--ignore-progress", is_flag=True,
              help="Look past progress notices of watches: old etcds err there.")  # fmt: skip
@click.option("--shrink", "shrink_first", type=click.IntRange(min=0), default=1, show_default=True,
              help="Shrink so many of the failures, each of another cause.")  # fmt: skip
@click.option("--folder", type=_FOLDER, help="Where failing runs are kept. [default: runs/NAME]")
@click.option("--json", "as_json", is_flag=True, help="One object a line, the summary last.")
def run(**options: Any) -> None:
    """Run seeds. Exit code 0: all valid; 1: one failed; 2: unknown or not run.

    A failing seed is run a second time and its digest compared before it is reported; its folder has the
    history, the schedule, a trace and the command that replays it. Failures of one cause are told
    together in the end, and the simplest is shrunk to a short schedule, which is kept beside it.
    """
    order = _Order(**options)
    seeds = order.chosen()
    folder = order.folder or order.new_folder(seeds)
    click.echo(f"seeds {seeds.start}..{seeds.stop - 1}; runs that fail are kept in {folder}", err=True)
    bar, summary, failures, interrupted = Bar(len(seeds)), Summary(), list[RunResult](), False
    try:
        _carry_out(order, seeds, folder, summary, bar, failures)
    except* KeyboardInterrupt:
        interrupted = True
    bar.wipe()
    spent = bar.spent
    if interrupted:
        click.echo(f"interrupted after {summary.runs} of {len(seeds)} runs; see {folder}", err=True)
    if not order.as_json:
        _tell(order, folder, summary, failures, spent)
    try:
        if not interrupted:
            _shrink_causes(order, folder, failures)
    except* KeyboardInterrupt:
        interrupted = True
    if order.as_json:
        echo_json({"summary": summary, "verdict": summary.verdict, "seconds": round(spent, 1)})
    sys.exit(_INTERRUPTED if interrupted else EXIT_CODES[summary.verdict])


def _tell(order: _Order, folder: Path, summary: Summary, failures: list[RunResult], spent: float) -> None:
    """What it came to, in words; before anything is shrunk, which may take minutes."""
    for line in (*summary_lines(summary), *cause_lines(failures, folder), *reach_lines(summary, folder)):
        click.echo(line)
    if order.lines:
        for line in write_unvisited(load_outcomes(folder), folder / "lines.txt"):
            click.echo(line)
    click.echo(f"{spent:.1f} s, {summary.runs / max(spent, 1e-9):.2f} runs a second")


def _shrink_causes(order: _Order, folder: Path, failures: list[RunResult]) -> None:
    for cause in causes_of(filter(can_shrink, failures))[: order.shrink_first]:
        outcome = cause.example
        target = folder / f"seed-{outcome.seed}" / "shrunk"
        if outcome.plan.against:
            _shrink_processes(target, outcome, order.as_json)
        else:
            _shrink_into(target, outcome.plan, 100, order.as_json)


def _carry_out(
    order: _Order, seeds: range, folder: Path, summary: Summary, bar: Bar, failures: list[RunResult]
) -> None:
    """Run the seeds, count and show their outcomes; those that are not valid go to ``failures``."""
    if order.endpoints:
        outcomes = run_observing(_shown(order.plans(seeds), bar), folder)
    elif order.against:
        outcomes = run_against(_shown(order.plans(seeds), bar), folder, bar.follow)
    else:
        outcomes = run_campaign(
            order.steered(seeds),
            jobs=order.jobs,
            on=order.on,
            folder=folder,
            twice=order.twice,
            lines=order.lines,
            onlooker=bar,
        )
    try:
        for outcome in outcomes:
            summary.add(outcome)
            bar.show(summary)
            if outcome.verdict != "valid":
                failures.append(outcome)
            if order.as_json:
                echo_json(outcome)
            elif outcome.verdict != "valid":
                bar.wipe()
                show_failure(outcome, folder)
            elif outcome.plan.is_real:
                bar.hear(tell_valid(outcome))
            if outcome.verdict != "valid":
                _write_page(folder / f"seed-{outcome.seed}", as_json=order.as_json)
            if order.is_over(outcome, bar.spent):
                break
    except (NoWorkers, NeverStarted) as error:
        if summary.runs and not order.as_json:
            bar.wipe()
            _tell(order, folder, summary, failures, bar.spent)
        raise click.UsageError(str(error)) from error
    finally:
        outcomes.close()


def _shown(plans: Iterable[Plan], bar: Bar) -> Iterator[Plan]:
    """The plans, each shown when its run begins: on real processes that is long before its end."""
    for plan in plans:
        bar.see((plan.seed,), 1)
        yield plan


def _write_page(run_folder: Path, *, as_json: bool) -> bool:
    """Write a kept run's ``report.html`` and say where it is; False when there is no run, or nobody can.

    What writes it comes from above as the command's ``obj``: pages are no business of campaigns.
    """
    write = click.get_current_context().obj
    if write is None or not (run_folder / "outcome.json").exists():
        return False
    page = write(run_folder)
    click.echo(f"  report: {page}", err=as_json)
    return True


def _drawn_seeds() -> range:
    start = SystemRandom().getrandbits(32)
    return range(start, start + 100)


@campaign.command("replay", short_help="Do a kept run again, compare the digest.")
@click.argument("run_folder", type=_FOLDER, metavar="RUN")
@click.option("--trace", type=OutputFile(), help="Write a trace of all members here.")
@_TRUST
@click.option("--json", "as_json", is_flag=True)
def replay(run_folder: Path, trace: Path | None, trusted: tuple[str, ...], as_json: bool) -> None:
    """Replay a stored run (its directory or a plan.json) and compare the digest with the original.

    Real processes get the same faults, but their runs are not deterministic. A plan that names a command,
    a Python file or endpoints needs --trust for each of them.
    """
    plan = _load(run_folder, trusted)
    if plan.is_real:
        if trace is not None:
            raise click.UsageError("--trace: only simulated members write one")
        try:
            sys.exit(EXIT_CODES[_replay_for_real(plan, run_folder, as_json)])
        except (NeverStarted, ValueError) as error:
            raise click.UsageError(str(error)) from error
    parts: list[bytes] = []
    outcome, record = run_plan(plan, parts.append if trace is not None else None)
    if trace is not None:
        trace.write_bytes(b"".join(parts))
    if as_json:
        echo_json(outcome)
    else:
        for line in story(run_folder, outcome, record)[2:]:
            click.echo(line)
        click.echo(f"\n{_agreement(_folder_of(run_folder), outcome)}")
    sys.exit(EXIT_CODES[outcome.verdict])


def _replay_for_real(plan: Plan, run_folder: Path, as_json: bool) -> str:
    """Give real processes the same faults until they fail again, or often enough; the last verdict.

    A failure is kept beside the first one.
    """
    folder = unused(_folder_of(run_folder) / "again")
    click.echo(
        f"the same faults again, for {plan.seconds:g} s, until it fails but {TRIES} times at most; "
        f"a failure is kept in {folder}", err=True,
    )  # fmt: skip
    for outcome in (run_observing if plan.endpoints else run_against)([plan] * TRIES, folder):
        if outcome.verdict != "valid":
            break
        click.echo(tell_valid(outcome), err=True)
    if as_json:
        echo_json(outcome)
    elif outcome.verdict == "valid":
        click.echo(f"valid: nothing went wrong in {TRIES} runs; what failed may need luck: try again")
    else:
        show_failure(outcome, folder)
        _write_page(folder / f"seed-{plan.seed}", as_json=as_json)
    return outcome.verdict


def _folder_of(run: Path) -> Path:
    """The folder of a kept run, of which the plan.json may have been named."""
    return run if run.is_dir() else run.parent


def _agreement(run_folder: Path, outcome: RunResult) -> str:
    try:
        before = msgspec.json.decode((run_folder / "outcome.json").read_bytes(), type=RunResult)
    except (OSError, msgspec.MsgspecError):
        return "nothing to compare with"
    if before.digest == outcome.digest:
        return "the same digest as the first time"
    return f"ANOTHER DIGEST than the first time, which was {before.digest}"


def _load(folder: Path, trusted: tuple[str, ...]) -> Plan:
    """Return a stored plan that may be run; raise ``click.UsageError`` otherwise."""
    try:
        plan = load_plan(folder)
        require_trusted(plan, trusted)
        if plan.endpoints:
            require_observable(plan)
        _require_workload(plan.profile)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    return plan


@campaign.command("shrink", short_help="Make a failing schedule short.")
@click.argument("run_folder", type=_FOLDER, metavar="RUN")
@click.option("--runs", type=click.IntRange(min=1), default=200, show_default=True, help="Runs to spend.")
@click.option("--folder", type=_FOLDER, help="Where the shrunk run is kept. [default: RUN/shrunk]")
@_TRUST
@click.option("--json", "as_json", is_flag=True)
def shrink(run_folder: Path, runs: int, folder: Path | None, trusted: tuple[str, ...], as_json: bool) -> None:
    """Make a failing run's schedule as short as can be, and keep the short run."""
    plan, run_folder = _load(run_folder, trusted), _folder_of(run_folder)
    target = folder or run_folder / "shrunk"
    try:
        if folder is None and target.is_symlink():
            raise ValueError(f"{target} is a symbolic link: choose a directory with --folder")
        if plan.is_real:
            # outcome.json has its own copy of the plan, which was not checked
            found = msgspec.structs.replace(load_run(run_folder).outcome, plan=plan)
            if not can_shrink(found):
                raise ValueError(f"{run_folder} has no failure that fewer faults could show")
            sys.exit(EXIT_CODES[_shrink_processes(target, found, as_json)])
        outcome = _shrink_into(target, plan, runs, as_json)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    sys.exit(EXIT_CODES[outcome.verdict])


def _shrink_into(target: Path, plan: Plan, runs: int, as_json: bool) -> RunResult:
    """Shrink a failing plan, keep and print the short run; ``ValueError`` when it does not fail."""
    shrunk, _ = shrink_run(plan, runs=runs, progress=_tell_smaller)
    parts: list[bytes] = []
    outcome, record = run_plan(shrunk.plan, parts.append)
    save_run(target, outcome, record, b"".join(parts))
    if as_json:
        echo_json(outcome)
    else:
        click.echo(
            f"{len(plan.schedule or ())} faults -> {len(shrunk.plan.schedule or ())} in {shrunk.runs} runs"
        )
        for line in story(target, outcome, record):
            click.echo(line)
    _write_page(target, as_json=as_json)
    return outcome


def _shrink_processes(target: Path, found: RunResult, as_json: bool) -> Status:
    """Shrink a run of real processes for some minutes; keep and print the short run. Its verdict."""
    click.echo(
        f"looking for fewer of the {len(found.plan.schedule or ())} faults that fail, too, for at most "
        f"{_SHRINK_SECONDS / 60:g} minutes; Ctrl-C ends that, --shrink 0 leaves it out", err=True,
    )  # fmt: skip
    short = shrink_for_real(found.plan, found, target, seconds=_SHRINK_SECONDS, tell=_tell_tried)
    if short is None:
        click.echo("no run failed like that again: nothing was shrunk", err=True)
        return "unknown"
    if as_json:
        echo_json(short.outcome)
    else:
        for line in story(target, short.outcome, short.record):
            click.echo(line)
    _write_page(target, as_json=as_json)
    return short.outcome.verdict


def _tell_tried(sentence: str) -> None:
    click.echo(f"  {sentence}", err=True)


def _tell_smaller(plan: Plan) -> None:
    if sys.stderr.isatty():
        click.echo(f"shrinking: {len(plan.schedule or ())} faults in {plan.seconds:g} s", err=True)


@campaign.command("report", short_help="A kept run as a page, or what a campaign came to.")
@click.argument("folder", type=_FOLDER, metavar="RUN|CAMPAIGN")
@click.option("--json", "as_json", is_flag=True)
def report(folder: Path, as_json: bool) -> None:
    """Write a kept run's report.html anew; of a campaign, say what it came to and how each failure arose."""
    try:
        if _write_page(folder, as_json=as_json):
            return
        outcomes = load_outcomes(folder)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    summary = Summary()
    for outcome in outcomes:
        summary.add(outcome)
    if as_json:
        echo_json({"summary": summary, "verdict": summary.verdict})
        sys.exit(EXIT_CODES[summary.verdict])
    for line in (*summary_lines(summary), *reach_lines(summary)):
        click.echo(line)
    for outcome in outcomes:
        if outcome.verdict != "valid":
            show_failure(outcome, folder)
            for line in describe_schedule(outcome.plan.schedule or ()):
                click.echo(f"    {line}")
    for line in cause_lines(outcomes, folder):
        click.echo(line)
    sys.exit(EXIT_CODES[summary.verdict])


@campaign.command("list", short_help="The campaigns kept in a folder.")
@click.argument("folder", type=_FOLDER, default=Path("runs"), metavar="[FOLDER]")
@click.option("--json", "as_json", is_flag=True)
def list_(folder: Path, as_json: bool) -> None:
    """The campaigns kept in a folder."""
    found = sorted(path.parent for path in folder.glob("*/campaign.jsonl"))
    for path in found:
        summary = Summary()
        for outcome in load_outcomes(path):
            summary.add(outcome)
        if as_json:
            echo_json({"campaign": str(path), "runs": summary.runs, "failing": summary.failing})
        else:
            click.echo(f"{path}  {summary.runs} runs, {len(summary.failing)} failed")
    if not found and not as_json:
        click.echo(f"no campaigns in {folder}")
