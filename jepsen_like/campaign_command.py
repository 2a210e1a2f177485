"""``tercet campaign``: run many seeds, replay or shrink a run, and report the results."""

from __future__ import annotations

import hashlib
import os
import shlex
import shutil
import signal
import sys
import threading
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import SystemRandom
from typing import Any

import click
import msgspec

from tercet import core
from tercet.net.cli.ctl.credentials import Credentials, GivenFlags, credential_options, read_credentials
from tercet.net.common.command_hints import command
from tercet.net.common.user_input import split_list
from tercet.net.real.cgroup import available_workers
from tercet.net.real.pipes import write_output
from tercet.sim.common.output_files import TRACE, OutputFile
from tercet.sim.faults.catalog import describe_schedule
from tercet.sim.faults.knobs import ALL_KNOBS
from tercet.sim.faults.options import list_faults_callback, parse_seeds

from .campaign.choices import block_start
from .campaign.constraints import parse_constraints
from .campaign.dedupe import group_by_cause
from .campaign.journal import (
    Journal,
    Settings,
    StoredCampaign,
    can_resume,
    format_ranges,
    latest_seeds,
    load_campaign,
    merged_ranges,
    open_journal,
)
from .campaign.plan import (
    NODES_MAX,
    Plan,
    RunResult,
    mutation_named,
    require_valid_plan,
    run_plan,
)
from .campaign.planner import campaign_plans
from .campaign.pool import NoWorkers
from .campaign.progress import (
    CampaignProgress,
    ShrinkProgress,
    cause_lines,
    coverage_lines,
    describe_size,
    echo_json,
    show_failure,
    summary_lines,
    valid_line,
)
from .campaign.runner import Summary, can_shrink, run_campaign, shrink_run
from .campaign.store import counted, describe_run, load_plan, load_run, save_run, unused_path
from .campaign.trust import require_trusted, trust_options
from .campaign.worker import sources_digest
from .checkers.evidence import format_outcomes
from .checkers.verdict import EXIT_CODES, Status
from .mutations.listing import list_mutations_callback
from .real.effects import NoEffect
from .real.external_cluster import observing_plans, parse_endpoints, require_observable, run_observing
from .real.processes import NeverStarted
from .real.runner import power_cut_warning, process_plans, require_supported, run_against
from .real.shrink import TRIES, shrink_on_processes
from .workloads.registry import parse_workloads, require_workloads, workload_names
from .workloads.user import load_workload, neighbor_sources

_DIRECTORY = click.Path(path_type=Path)
_TRUST = click.option(
    "--trust", "trusted", multiple=True, metavar="VALUE",
    help="Allow this program, Python file or endpoint of the plan; repeatable. Code runs as your user.",
)  # fmt: skip
_JOBS = click.option(
    "--jobs", type=click.IntRange(1, 256),
    help="Simulations at a time. Default: one per core, within the container's limits on CPU and memory.",
)  # fmt: skip
_INTERRUPTED = 130  # 128 + SIGINT, as in shells
_DEFAULT_SEED_COUNT = 100
_SHRINK_RUNS = 500
_SHRINK_SECONDS = 60.0  # the default wall time for shrinking one failure
_SHRINK_REAL_SECONDS = 240.0  # the same on real processes


@click.group("campaign")
def campaign() -> None:
    """Run seeded fault-injection tests on a simulated cluster and check each run.

    To start: tercet campaign run --seeds 1..20 --seconds 8. To plant a bug and see it detected: tercet
    campaign run --mutation ack-before-fsync --fail-fast.
    """
    if threading.current_thread() is threading.main_thread():
        click.get_current_context().with_resource(_interrupting_on_sigterm())


@contextmanager
def _interrupting_on_sigterm() -> Iterator[None]:
    """Turn the first SIGTERM into SIGINT, which Trio delivers at a safe point."""

    def interrupt(*_: object) -> None:
        # ``timeout`` sends SIGTERM twice, and the second one must not interrupt the cleanup.
        signal.signal(signal.SIGTERM, lambda *_: None)
        signal.raise_signal(signal.SIGINT)

    # A shell starts a background job with SIGINT ignored.
    previous_sigint = signal.signal(signal.SIGINT, signal.default_int_handler)
    previous_sigterm = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous_sigterm)
        signal.signal(signal.SIGINT, previous_sigint)


class _RunOptions(msgspec.Struct, frozen=True):
    """The options of ``campaign run``."""

    seeds: str | None
    nodes: str
    seconds: float | None
    faults: str
    workload: str
    mutation: str
    against: str
    endpoints: tuple[str, ...]  # URLs
    credentials: Credentials
    jobs: int | None
    dask_scheduler: str
    check_determinism: bool
    minutes: float | None
    fail_fast: bool
    ignore_progress: bool
    shrink_first: int
    folder: Path | None
    as_json: bool

    def validated_seeds(self) -> range:
        """Validate the options and return the seeds.

        Raises:
            click.UsageError: The seeds or another option are invalid.
        """
        try:
            seeds = parse_seeds(self.seeds) if self.seeds else self._default_seeds()
            mutation_named(self.mutation)  # raises if the name is unknown
            _require_loadable(parse_workloads(self.workload))
            if self.dask_scheduler and (self.against or self.endpoints):
                raise ValueError("--dask-scheduler supports only simulated runs")
            [sample] = self.plans([block_start(seeds.start)])
            require_valid_plan(sample)  # a workload file may have added a fault that cannot fire
            if self.endpoints:
                require_observable(sample)
            elif self.against:
                require_supported(sample)
                _warn_if_only_killing(sample)
        except ValueError as error:
            raise click.UsageError(str(error)) from error
        return seeds

    def _default_seeds(self) -> range:
        recorded = latest_seeds(self.folder) if self.folder else None
        return recorded or _random_seeds()

    def settings(self) -> Settings:
        """Return what all parts of a campaign must have in common. The options must be valid."""
        settings: Settings = {
            "version of Tercet": f"{core.__version__} with sources {sources_digest()}",
            "--nodes": self.nodes,
            "--seconds": self.seconds,
            "--faults": self.faults,
            "--workload": self.workload,
            "--mutation": self.mutation,
            "--against": self.against,
            "--endpoints": ",".join(self.endpoints),
            "--check-determinism": self.check_determinism,
            "--ignore-progress": self.ignore_progress,
        }
        if self.workload.endswith(".py"):
            settings["digest of the workload file"] = _file_digest(self.workload)
            directory = Path(self.workload).resolve().parent
            for name in sorted(neighbor_sources(self.workload)):
                settings[f"digest of {name}"] = _file_digest(directory / name)
        if self.against:
            program = shlex.split(self.against)[0]
            settings["digest of the program"] = _file_digest(shutil.which(program) or program)
        return settings

    def plans(self, seeds: Iterable[int]) -> Iterator[Plan]:
        """Yield the plan of each seed. Raise ``click.UsageError`` if the options allow none."""
        try:
            for plan in self._drawn_plans(seeds):
                yield msgspec.structs.replace(
                    plan,
                    mutation=self.mutation,
                    against=self.against,
                    endpoints=self.endpoints,
                    ignore_progress=self.ignore_progress,
                )
        except ValueError as error:  # a workload file's ``faults`` may fail for any seed
            raise click.UsageError(str(error)) from error

    def _drawn_plans(self, seeds: Iterable[int]) -> Iterator[Plan]:
        sizes = _parse_cluster_sizes(self.nodes)
        constraints = parse_constraints(self.faults, self.workload, sizes, self.seconds)
        if self.endpoints:
            return observing_plans(seeds, constraints)
        if self.against:
            return process_plans(seeds, constraints, self.against)
        return campaign_plans(seeds, constraints)

    def default_directory(self, seeds: range, settings: Settings) -> Path:
        """Return the default directory: that of the same campaign if it is unfinished, or else a new one."""
        program = Path(shlex.split(self.against)[0]).name if self.against else ""
        name = self.mutation or program or ("observed" if self.endpoints else "simulated")
        directory = Path("runs", f"{name}-{seeds.start}-{seeds.stop - 1}")
        return unused_path(directory, lambda path: can_resume(path, settings, fail_fast=self.fail_fast))

    def stopping_option(self, outcome: RunResult, elapsed_seconds: float) -> str:
        """Return the option that stops the campaign after this result, or "" if it goes on."""
        if self.fail_fast and outcome.verdict == "invalid":
            return "--fail-fast"
        is_out_of_time = self.minutes is not None and elapsed_seconds > self.minutes * 60
        return "--minutes" if is_out_of_time else ""


def _file_digest(path: str | Path) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()[:16]


def _require_loadable(workloads: tuple[str, ...]) -> None:
    """Raise ``ValueError`` if the selection is invalid or its file is not a valid workload."""
    require_workloads(workloads)
    for name in workloads:
        if name.endswith(".py"):
            load_workload(name)


def _parse_cluster_sizes(text: str) -> list[int]:
    try:
        return [int(part) for part in split_list(text)]
    except ValueError:
        raise ValueError(f"--nodes: need comma-separated sizes from 1 to {NODES_MAX}, got {text!r}") from None


@campaign.command("run", short_help="Run and check seeds, and shrink a failure.")
@click.option("--seeds", metavar="N..M", help="Inclusive range. Default: 100 seeds from a random start.")
@click.option("--nodes", default="", metavar="N,...",
              help="Numbers of members, used equally often. Default: 1, 2, 3 and 5; for real processes and "
              "workload files, 3 and 5.")  # fmt: skip
@click.option("--seconds", type=click.FloatRange(min=0.1),
              help="Duration of faults: virtual time, or wall time for real processes. Default: as long as "
              "the run needs; for real processes and workload files, 8.")  # fmt: skip
@click.option("--faults", default="all", show_default=True, callback=list_faults_callback,
              help="all, none, scenarios[:NAME], lasting[:NAME], "
              "or kinds and families, which '?' lists.")  # fmt: skip
@click.option("--workload", metavar="NAME,...|FILE.py", default="",
              help=f"One main workload ({', '.join(workload_names(features=False))}, any) and any number of "
              f"feature workloads ({', '.join(workload_names(features=True))}, all), or your own file. "
              "Default: chosen by the seed.")  # fmt: skip
@click.option("--mutation", default="", metavar="NAME", callback=list_mutations_callback,
              help="Plant a known bug, e.g. ack-before-fsync; '?' lists them.")  # fmt: skip
@click.option("--against", metavar="COMMAND", default="",
              help="Test real processes: etcd, or any program that accepts etcd's flags.")  # fmt: skip
@click.option("--endpoints", metavar="HOST:PORT,...", default="",
              help="Test an existing cluster. Its existing keys are not modified. The TLS and login options "
              "below are those of tercetctl.")  # fmt: skip
@credential_options
@_JOBS
@click.option("--dask-scheduler", metavar="HOST:PORT", default="",
              help="Run on this Dask scheduler's workers; needs the 'dask' extra.")  # fmt: skip
@click.option(
    "--check-determinism",
    is_flag=True,
    help="Run each seed under two hash seeds and compare the digests.",
)
@click.option("--minutes", type=click.FloatRange(min=0.0), help="Stop after this many minutes.")
@click.option("--fail-fast", is_flag=True, help="Stop at the first failure.")
@click.option("--ignore-progress", is_flag=True,
              help="Do not check watch progress notifications (buggy in old etcd versions).")  # fmt: skip
@click.option("--shrink", "shrink_first", type=click.IntRange(min=0), default=1, show_default=True,
              help="Number of failures to shrink, each with a different cause.")  # fmt: skip
@click.option("--folder", type=_DIRECTORY, help="Directory to record in or resume. [default: runs/NAME]")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line, the summary last.")
def run(endpoints: str, credential_flags: GivenFlags, **options: Any) -> None:
    """Run seeds. Exit code 0: all valid; 1: at least one failed; 2: unknown or not run.

    A failing seed is run again to confirm its digest before it is reported. Its directory contains the
    history, the fault schedule, a trace and the replay command. The summary groups failures by cause. The
    simplest failure is shrunk for at most a minute, and the result is saved next to it.

    Repeat the command to resume a campaign that was interrupted or killed.

    Without --folder, it resumes an unfinished campaign in 'runs' with the same seeds and options. Without
    --seeds, it resumes the directory's latest range. It notices edits of the workload file, of the modules
    next to it that it imports at its top level, and of the --against program, but not of a server that a
    script starts.

    Each process needs 512 MiB. Runs of real processes happen one at a time. After Ctrl-C or SIGTERM, the exit
    code is 130. A later seed that had already failed when the campaign stopped is counted or saved in the
    subdirectory 'uncounted'.

    A workload file can import the modules in its directory, which are reloaded for each run. Its output goes
    to standard error. It is rejected under 'python -O', which disables assert. Its run is unknown if a
    function never returns, if no call of 'client' succeeds, or if 'check' raises a TercetError. A stored
    history keeps the results of 'client' that are None, booleans, 64-bit integers, strings or flat tuples of
    integers and strings, and the text of any others.

    With --endpoints, the members' hashes are compared only if the user has the role root.

    In the directory, starts.jsonl lists the options, the seeds and the version, and campaign.jsonl gets each
    result. With --fail-fast, a campaign that has failed counts as finished.

    By default, most runs have a state machine, and about half have spread. In the summary, 'runs per feature'
    counts the runs in which a workload has completed an iteration. 'shared clients' counts the batches and
    hedges of machine-register. The search after a hypothetical failure ignores --faults, --workload, --nodes
    and --minutes.

    --faults none also disables the faults of a workload file. Dask's workers receive that file with the
    modules that it imports from its directory. A worker with another version of Tercet is reported and left
    out.

    With --against, each server's process group is killed when the campaign ends, even after SIGKILL. A
    partition counts as fired only if a relay has held back data. After rot and cut-tail, the member is
    replaced whether or not it detects the damage. With --endpoints, the campaign exits with 2 and names its
    prefix if it cannot delete that.
    """
    credentials = _credentials_for(credential_flags, has_endpoints=bool(endpoints))
    urls = parse_endpoints(endpoints, has_tls=credentials.tls is not None)
    run_options = _RunOptions(endpoints=urls, credentials=credentials, **options)
    seeds = run_options.validated_seeds()
    try:
        settings = run_options.settings()
        folder = run_options.folder or run_options.default_directory(seeds, settings)
        journal = click.get_current_context().with_resource(open_journal(folder, settings, seeds))
    except (ValueError, OSError) as error:
        raise click.UsageError(str(error)) from error
    click.echo(f"seeds {seeds.start}..{seeds.stop - 1}; failing runs are saved in {folder}", err=True)
    if journal.resumed:
        click.echo(f"resuming after {counted(len(journal.resumed), 'recorded run')}", err=True)
    summary = Summary()
    failures: list[RunResult] = []
    interrupted = False
    fatal_error: Exception | None = None
    bar = CampaignProgress(len(seeds), summary, journal)
    try:
        with bar:
            stopped_by = _run_seeds(run_options, seeds, journal, summary, bar, failures)
        if left_out := journal.unfinished():
            journal.add_stop(stopped_by)
            summary.left_out[stopped_by] = left_out
    except* KeyboardInterrupt:
        interrupted = True
    except* (NoWorkers, NeverStarted, NoEffect) as errors:
        fatal_error = errors.exceptions[0]
    elapsed_seconds = bar.elapsed
    if interrupted or fatal_error:  # --minutes and --fail-fast end a campaign as requested
        summary.missing = journal.unfinished()
    if fatal_error:
        # The campaign cannot continue, but the user still gets the results of the runs so far.
        if summary.runs and not run_options.as_json:
            _print_summary(journal, summary, failures, elapsed_seconds)
        raise click.UsageError(str(fatal_error)) from fatal_error
    if interrupted:
        click.echo(f"interrupted after {summary.runs} of {len(seeds)} runs; see {folder}", err=True)
    if not run_options.as_json:
        _print_summary(journal, summary, failures, elapsed_seconds)
    try:
        if not interrupted:
            _shrink_causes(run_options, folder, failures)
    except* KeyboardInterrupt:
        interrupted = True
    _write_summary_page(folder)
    if run_options.as_json:
        echo_json({"summary": summary, "verdict": summary.verdict, "seconds": round(elapsed_seconds, 1)})
    sys.exit(_INTERRUPTED if interrupted else EXIT_CODES[summary.verdict])


def _credentials_for(flags: GivenFlags, *, has_endpoints: bool) -> Credentials:
    """Return the credentials for an existing cluster. Other runs have none, whatever the environment has."""
    if has_endpoints:
        return read_credentials(flags, os.environ)
    if flags:
        raise click.UsageError(
            f"--{min(flags)} applies only to runs against an existing cluster (--endpoints)"
        )
    return Credentials(tls=None, login=None, token="")


def _print_summary(
    journal: Journal, summary: Summary, failures: list[RunResult], elapsed_seconds: float
) -> None:
    """Print the summary. Called before shrinking, which may take minutes."""
    folder = journal.directory
    causes = cause_lines(failures, lambda seed: folder)
    for line in (*summary_lines(summary), *causes, *coverage_lines(summary, folder)):
        click.echo(line)
    new_runs = summary.runs - len(journal.resumed)
    click.echo(f"{elapsed_seconds:.1f} s, {new_runs / max(elapsed_seconds, 1e-9):.2f} runs/s")


def _shrink_causes(run_options: _RunOptions, folder: Path, failures: list[RunResult]) -> None:
    """Shrink the simplest run of each of the most frequent causes of failure, up to ``--shrink`` causes."""
    causes = group_by_cause(filter(can_shrink, failures))
    for cause in causes[: run_options.shrink_first]:
        outcome = cause.example
        target = folder / f"seed-{outcome.seed}" / "shrunk"
        if (target / "outcome.json").exists():
            continue  # an earlier start has shrunk it
        try:
            # A resumed plan comes from a file, so it may run only the code that the command line names.
            require_trusted(outcome.plan, (run_options.against, run_options.workload))
        except ValueError:
            click.echo(f"seed {outcome.seed} is not shrunk: its plan does not match the options", err=True)
            continue
        if outcome.plan.against:
            _shrink_real(target, outcome, _SHRINK_RUNS, _SHRINK_REAL_SECONDS, run_options.as_json)
        else:
            _shrink_simulated(
                target, outcome.plan, _SHRINK_RUNS, _SHRINK_SECONDS, run_options.jobs, run_options.as_json
            )


def _run_seeds(
    run_options: _RunOptions,
    seeds: range,
    journal: Journal,
    summary: Summary,
    bar: CampaignProgress,
    failures: list[RunResult],
) -> str:
    """Run and record the unfinished seeds. Count all results, and add those not valid to ``failures``.

    Returns:
        The option that has stopped the campaign, or "".
    """
    folder = journal.directory

    def count(outcome: RunResult) -> None:
        summary.add(outcome)
        if outcome.verdict != "valid":
            failures.append(outcome)

    for outcome in journal.resumed:
        count(outcome)
    for outcome in failures:
        _print_outcome(outcome, folder, bar, as_json=run_options.as_json)
    plans = run_options.plans(seed for seed in seeds if seed not in journal.finished)
    try:
        if run_options.fail_fast and summary.invalid:
            return "--fail-fast"
        with closing(_start_runs(run_options, plans, folder, bar)) as outcomes:
            for outcome in outcomes:
                final = journal.add(outcome)
                count(final)
                bar.show()
                _print_outcome(final, folder, bar, as_json=run_options.as_json)
                # The searches for concrete failures do not count toward --minutes.
                if option := run_options.stopping_option(final, bar.elapsed - bar.search_seconds):
                    return option
        return ""
    finally:
        for outcome in journal.provisional.values():
            count(outcome)
            _print_outcome(outcome, folder, bar, as_json=run_options.as_json)


def _start_runs(
    run_options: _RunOptions, plans: Iterable[Plan], folder: Path, bar: CampaignProgress
) -> Generator[RunResult, None, None]:
    """Return a generator that runs the plans: on an existing cluster, on real processes, or in simulation."""
    if run_options.endpoints:
        return run_observing(_showing_each_seed(plans, bar), folder, run_options.credentials)
    if run_options.against:
        return run_against(_showing_each_seed(plans, bar), folder, bar.show)
    processes_per_job = 2 if run_options.check_determinism else 1
    return run_campaign(
        plans,
        jobs=run_options.jobs or max(available_workers() // processes_per_job, 1),
        dask_scheduler=run_options.dask_scheduler,
        folder=folder,
        check_determinism=run_options.check_determinism,
        listener=bar,
    )


def _print_outcome(outcome: RunResult, folder: Path, bar: CampaignProgress, *, as_json: bool) -> None:
    """Print the result of one run, and write the report of a failure.

    Without ``as_json``, a valid simulated run prints nothing: only the progress bar counts it.
    """
    if outcome.verdict != "valid":
        with bar.hidden():
            if as_json:
                echo_json(outcome)
            else:
                show_failure(outcome, folder)
            _write_report(folder / f"seed-{outcome.seed}", as_json=as_json)
    elif as_json:
        with bar.hidden():
            echo_json(outcome)
    elif outcome.plan.is_real:
        bar.on_message(valid_line(outcome))


def _showing_each_seed(plans: Iterable[Plan], bar: CampaignProgress) -> Iterator[Plan]:
    """Yield the plans and show each seed as its run starts, because real runs take a long time."""
    for plan in plans:
        bar.on_running((plan.seed,), 1)
        yield plan


def _write_report(run_folder: Path, *, as_json: bool) -> bool:
    """Write a stored run's ``report.html`` and print its path. Return False if there is no run or no writer.

    The writer is injected as the click context's ``obj``, because this layer does not import the reports.
    """
    write = click.get_current_context().obj
    if write is None or not (run_folder / "outcome.json").exists():
        return False
    page = write(run_folder)
    click.echo(f"  report: {page}", err=as_json)
    return True


def _write_summary_page(folder: Path) -> None:
    """Write a campaign's page and print its path, or why it cannot be written. The verdict stands anyway."""
    write = click.get_current_context().obj  # as in ``_write_report``
    if write is None:
        return
    try:
        click.echo(f"summary page: {write(folder)}", err=True)
    except OSError as error:
        click.echo(f"cannot write the summary page in {folder}: {error.strerror}", err=True)


def _random_seeds() -> range:
    start = block_start(1 + SystemRandom().getrandbits(32))
    return range(start, start + _DEFAULT_SEED_COUNT)


@campaign.command("replay", short_help="Replay a stored run and compare the digest.")
@click.argument("run_folder", type=_DIRECTORY, metavar="RUN")
@click.option("--trace", type=OutputFile(TRACE), help="Write a trace of all members to this file.")
@_TRUST
@credential_options
@click.option("--json", "as_json", is_flag=True)
def replay(
    run_folder: Path,
    trace: Path | None,
    trusted: tuple[str, ...],
    credential_flags: GivenFlags,
    as_json: bool,
) -> None:
    """Replay a stored run (its directory or a plan.json) and compare the digest with the original.

    Real processes get the same faults, but their runs are not deterministic. A plan that names a program,
    a Python file or endpoints needs --trust for each of them. A stored run has no credentials, so repeat the
    TLS and login options for its endpoints.

    A retired knob causes a warning, and is ignored.
    """
    plan = _load_trusted_plan(run_folder, trusted)
    credentials = _credentials_for(credential_flags, has_endpoints=bool(plan.endpoints))
    if plan.is_real:
        if trace is not None:
            raise click.UsageError("--trace is supported only for simulated runs")
        try:
            sys.exit(EXIT_CODES[_replay_real(plan, run_folder, credentials, as_json)])
        except (NeverStarted, NoEffect, ValueError) as error:
            raise click.UsageError(str(error)) from error
    trace_parts: list[bytes] = []
    outcome, record = run_plan(plan, trace_parts.append if trace is not None else None, explains=not as_json)
    if trace is not None:
        write_output(trace, b"".join(trace_parts))
    if as_json:
        echo_json(outcome)
    else:
        # The last two lines have the replay command, which the user has just run.
        for line in describe_run(run_folder, outcome, record)[:-2]:
            click.echo(line)
        click.echo(f"\n{_compare_digest(_run_directory(run_folder), outcome)}")
    sys.exit(EXIT_CODES[outcome.verdict])


def _replay_real(plan: Plan, run_folder: Path, credentials: Credentials, as_json: bool) -> str:
    """Repeat the faults on real processes until a run fails or the tries run out. Return the last verdict.

    A new failure is saved next to the original.
    """
    folder = unused_path(_run_directory(run_folder) / "again")
    click.echo(
        f"repeating the faults ({plan.seconds:g} s per run) until a run fails, at most {TRIES} times; a "
        f"failure is saved in {folder}", err=True,
    )  # fmt: skip
    plans = [plan] * TRIES
    outcomes = run_observing(plans, folder, credentials) if plan.endpoints else run_against(plans, folder)
    for outcome in outcomes:
        if outcome.verdict != "valid":
            break
        click.echo(valid_line(outcome), err=True)
    if as_json:
        echo_json(outcome)
    elif outcome.verdict == "valid":
        click.echo(f"valid: no failure in {TRIES} runs; the failure may depend on timing, so try again")
    else:
        show_failure(outcome, folder)
        _write_report(folder / f"seed-{plan.seed}", as_json=as_json)
    return outcome.verdict


def _run_directory(run: Path) -> Path:
    """Return the directory of a stored run, given that directory or its plan.json."""
    return run if run.is_dir() else run.parent


def _compare_digest(run_folder: Path, outcome: RunResult) -> str:
    """Return a line that says whether a replay has the digest of the run stored in ``run_folder``."""
    try:
        original = msgspec.json.decode((run_folder / "outcome.json").read_bytes(), type=RunResult)
    except (OSError, msgspec.MsgspecError):
        return "no original digest to compare with"
    if original.digest == outcome.digest:
        return "digest matches the original run"
    return f"DIGEST MISMATCH: the original run had {original.digest}"


def _load_trusted_plan(folder: Path, trusted: tuple[str, ...]) -> Plan:
    """Return a stored plan that may be run; raise ``click.UsageError`` otherwise."""
    try:
        plan = _without_retired_knobs(load_plan(folder))
        require_trusted(plan, trusted)
        if plan.endpoints:
            require_observable(plan)
        _require_loadable(plan.workloads)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    _warn_if_only_killing(plan)
    return plan


def _without_retired_knobs(plan: Plan) -> Plan:
    if plan.against or not plan.knobs:  # the knobs of real members are their flags
        return plan
    for name in sorted(plan.knobs.keys() - ALL_KNOBS.keys()):
        click.echo(f"warning: ignoring the retired or unknown knob {name!r}; the run may differ", err=True)
    known = {name: value for name, value in plan.knobs.items() if name in ALL_KNOBS}
    return msgspec.structs.replace(plan, knobs=known)


def _warn_if_only_killing(plan: Plan) -> None:
    warning = power_cut_warning(plan)
    if warning:
        click.echo(warning, err=True)


@campaign.command("shrink", short_help="Minimize a failing run.")
@click.argument("run_folder", type=_DIRECTORY, metavar="RUN")
@click.option(
    "--runs",
    type=click.IntRange(min=1),
    default=_SHRINK_RUNS,
    show_default=True,
    help=f"Maximum number of plans to try. On real processes, each gets up to {TRIES} runs.",
)
@click.option(
    "--seconds", type=click.FloatRange(min=0, min_open=True),
    help=f"Time limit. [default: {_SHRINK_SECONDS:g}, or {_SHRINK_REAL_SECONDS:g} for real processes]",
)  # fmt: skip
@click.option("--folder", type=_DIRECTORY, help="Directory for the shrunk run. [default: RUN/shrunk]")
@_JOBS
@_TRUST
@click.option("--json", "as_json", is_flag=True)
def shrink(
    run_folder: Path,
    runs: int,
    seconds: float | None,
    folder: Path | None,
    jobs: int | None,
    trusted: tuple[str, ...],
    as_json: bool,
) -> None:
    """Remove workloads, faults, clients and operations from a failing run, and save the shrunk run.

    The shrunk run has the same first violation and stops there. Ctrl-C saves the best result so far.
    """
    plan = _load_trusted_plan(run_folder, trusted)
    run_folder = _run_directory(run_folder)
    target = folder or run_folder / "shrunk"
    try:
        if folder is None and target.is_symlink():
            raise ValueError(f"{target} is a symbolic link: choose a directory with --folder")
        if folder is not None:
            _require_replaceable_run(folder, original=run_folder)
        if plan.is_real:
            # outcome.json has its own copy of the plan, which was not checked
            failure = msgspec.structs.replace(load_run(run_folder).outcome, plan=plan)
            if not can_shrink(failure):
                raise ValueError(f"{run_folder} has no failure that can be shrunk")
            verdict = _shrink_real(target, failure, runs, seconds or _SHRINK_REAL_SECONDS, as_json)
            sys.exit(EXIT_CODES[verdict])
        outcome = _shrink_simulated(target, plan, runs, seconds or _SHRINK_SECONDS, jobs, as_json)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    sys.exit(EXIT_CODES[outcome.verdict])


def _require_replaceable_run(folder: Path, original: Path) -> None:
    """Raise ``ValueError`` unless the folder is new, empty, or a stored run other than the original."""
    if not folder.exists():
        return
    if folder.samefile(original):
        raise ValueError(f"--folder {folder} has the run to shrink, so it is not overwritten")
    if not folder.is_dir() or (any(folder.iterdir()) and not (folder / "outcome.json").exists()):
        raise ValueError(f"--folder {folder} exists and is not a stored run, so it is not overwritten")


def _shrink_simulated(
    target: Path, plan: Plan, runs: int, seconds: float, jobs: int | None, as_json: bool
) -> RunResult:
    """Shrink a failing plan, then save and print the result. Raise ``ValueError`` if the plan passes."""
    click.echo(f"shrinking for at most {seconds:g} s; Ctrl-C keeps the best result so far", err=True)
    try:
        with ShrinkProgress(seconds) as bar:
            shrunk, bar.smallest = shrink_run(
                plan, runs=runs, seconds=seconds, jobs=jobs or available_workers(), progress=bar.show
            )
    except KeyboardInterrupt:
        if bar.smallest is not None:
            _save_shrunk(target, bar, is_complete=False, as_json=as_json)
        raise
    return _save_shrunk(target, bar, is_complete=shrunk.is_complete, as_json=as_json)


def _save_shrunk(target: Path, bar: ShrinkProgress, *, is_complete: bool, as_json: bool) -> RunResult:
    """Run the smallest failing plan again with a trace, then save and print it.

    Args:
        bar: Has the first and the smallest failure that the shrinker has seen.
        is_complete: False if a limit or Ctrl-C has stopped the shrinker.
    """
    assert bar.smallest is not None
    trace_parts: list[bytes] = []
    outcome, record = run_plan(bar.smallest.plan, trace_parts.append, explains=True)
    save_run(target, outcome, record, b"".join(trace_parts))
    if as_json:
        echo_json(outcome)
    else:
        click.echo(f"shrunk in {bar.runs} runs from {describe_size(bar.first or outcome)}")
        click.echo(f"  to {describe_size(outcome)}")
        if not is_complete:
            shrink_command = command(
                "tercet", "campaign", "shrink", str(target), *trust_options(outcome.plan)
            )
            click.echo(f"  shrinking stopped early; to continue: {shrink_command}")
        for line in describe_run(target, outcome, record):
            click.echo(line)
    _write_report(target, as_json=as_json)
    return outcome


def _shrink_real(target: Path, failure: RunResult, plans: int, seconds: float, as_json: bool) -> Status:
    """Shrink a run of real processes within a time budget, save and print it, and return its verdict."""
    click.echo(
        f"shrinking {len(failure.plan.schedule)} faults for at most {seconds:g} s; "
        "press Ctrl-C to stop, or pass --shrink 0 to skip this step", err=True,
    )  # fmt: skip
    shrunk = shrink_on_processes(
        failure.plan, failure, target, plans=plans, seconds=seconds, progress=_print_attempt
    )
    if shrunk is None:
        click.echo("the failure did not reproduce: nothing was shrunk", err=True)
        return "unknown"
    if as_json:
        echo_json(shrunk.outcome)
    else:
        for line in describe_run(target, shrunk.outcome, shrunk.record):
            click.echo(line)
    _write_report(target, as_json=as_json)
    return shrunk.outcome.verdict


def _print_attempt(message: str) -> None:
    click.echo(f"  {message}", err=True)


@campaign.command("report", short_help="Write a run's HTML report, or summarize a campaign.")
@click.argument("folders", type=_DIRECTORY, nargs=-1, required=True, metavar="RUN|CAMPAIGN...")
@click.option("--seeds", metavar="N..M", help="Also require these seeds, in case a whole directory is lost.")
@click.option("--seed", type=int, help="Write the report of this seed of the campaign, even if it is valid.")
@_TRUST
@click.option("--json", "as_json", is_flag=True)
def report(
    folders: tuple[Path, ...], seeds: str | None, seed: int | None, trusted: tuple[str, ...], as_json: bool
) -> None:
    """Regenerate a stored run's report.html, or print a campaign's summary and write its campaign.html.

    Several directories of one campaign are merged. Exit code 0: all seeds are valid; 1: at least one failed;
    2: a seed is unknown or missing, or the directories have different options or versions.

    If several directories have the same seed, its worst result counts. The seeds that a campaign has left out
    because of --minutes count as missing.
    """
    if seed is not None and seeds:
        raise click.UsageError("--seeds applies to a summary, and not to the report of one --seed")
    if seed is None and trusted:
        raise click.UsageError("--trust applies only to --seed")
    try:
        if seed is not None:
            _report_seed(load_campaign(*folders), seed, trusted, as_json=as_json)
            return
        is_single_run = len(folders) == 1 and _write_report(folders[0], as_json=as_json)
        if is_single_run:
            return
        stored = load_campaign(*folders)
        if seeds:
            required = parse_seeds(seeds)
            stored.requested.append((required[0], required[-1]))
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    for folder in folders:
        _write_summary_page(folder)
    summary = Summary.of_campaign(stored)
    requested = merged_ranges(stored.requested)
    if as_json:
        echo_json(
            {"summary": summary, "verdict": summary.verdict, "seeds": requested, "settings": stored.settings}
        )
        sys.exit(EXIT_CODES[summary.verdict])
    for line in (*summary_lines(summary), *format_outcomes(summary.outcomes), *coverage_lines(summary)):
        click.echo(line)
    for outcome in stored.outcomes:
        if outcome.verdict != "valid":
            show_failure(outcome, stored.directories[outcome.seed])
            for line in describe_schedule(outcome.plan.faults):
                click.echo(f"    {line}")
    for line in cause_lines(stored.outcomes, lambda seed: stored.directories[seed]):
        click.echo(line)
    click.echo(f"verdict for seeds {format_ranges(requested)}: {summary.verdict}")
    sys.exit(EXIT_CODES[summary.verdict])


def _report_seed(stored: StoredCampaign, seed: int, trusted: tuple[str, ...], *, as_json: bool) -> None:
    """Write the report of one seed. Raise ``ValueError`` if its run is neither stored nor repeatable."""
    if seed not in stored.directories:
        finished = format_ranges(merged_ranges((number, number) for number in stored.directories))
        raise ValueError(f"--seed {seed} has no result; the finished seeds are {finished or 'none'}")
    run_folder = stored.directories[seed] / f"seed-{seed}"
    if not (run_folder / "outcome.json").exists():
        [recorded] = (outcome for outcome in stored.outcomes if outcome.seed == seed)
        _repeat_and_save(recorded, run_folder, trusted)
    _write_report(run_folder, as_json=as_json)
    _write_summary_page(stored.directories[seed])  # it now links to the report


def _repeat_and_save(recorded: RunResult, run_folder: Path, trusted: tuple[str, ...]) -> None:
    """Store a run of which a campaign has only the result. Raise ``ValueError`` if it does not repeat."""
    if recorded.plan.is_real:
        raise ValueError(f"seed {recorded.seed} is not stored, and real processes do not repeat a run")
    require_trusted(recorded.plan, trusted)
    _require_loadable(recorded.plan.workloads)
    trace_parts: list[bytes] = []
    outcome, record = run_plan(recorded.plan, trace_parts.append, explains=True)
    if (outcome.digest, outcome.verdict) != (recorded.digest, recorded.verdict):
        raise ValueError(
            f"seed {recorded.seed} is now {outcome.verdict} with digest {outcome.digest}, but was "
            f"{recorded.verdict} with {recorded.digest}: Tercet or the workload has changed"
        )
    save_run(run_folder, outcome, record, b"".join(trace_parts))


@campaign.command("list", short_help="List the campaigns in a directory.")
@click.argument("folder", type=_DIRECTORY, default=Path("runs"), metavar="[FOLDER]")
@click.option("--json", "as_json", is_flag=True)
def list_(folder: Path, as_json: bool) -> None:
    """List the campaigns stored in a directory."""
    campaigns = sorted(path.parent for path in folder.glob("*/campaign.jsonl"))
    for path in campaigns:
        try:
            summary = Summary.of_campaign(load_campaign(path))
        except ValueError as error:
            click.echo(f"warning: {error}", err=True)
            continue
        if as_json:
            echo_json(
                {
                    "campaign": str(path),
                    "runs": summary.runs,
                    "failing": summary.failing,
                    "missing": summary.missing,
                }
            )
        else:
            missing = f"; missing seeds: {format_ranges(summary.missing)}" if summary.missing else ""
            click.echo(f"{path}  {counted(summary.runs, 'run')}, {len(summary.failing)} failed{missing}")
    if not campaigns and not as_json:
        click.echo(f"no campaigns in {folder}")
