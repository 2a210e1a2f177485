"""Store a run as a directory: its inputs, its history, its verdict and the command that replays it.

CAMPAIGN/*.jsonl                 the settings, the seeds and their results (``journal``)
CAMPAIGN/campaign.html           the summary, with links to the reports
CAMPAIGN/seed-N/plan.json        every input of the run
                outcome.json     digest, verdict and statistics
                verdict.json     the checker's verdict with the failing core
                history.cbor     the clients' requests and responses (for ``tercet check``)
                schedule.json    the faults, one per line
                timeline.jsonl   the violations, and then all events (``sim.recording.timeline``)
                logs.jsonl       the members' logs, timed from the start of the run
                run.trace        every step of every member
                hypothetical.trace  for a hypothetical failure: the real steps, and then the invented ones
                n1.log, ...      the output of each member, for real processes
                replay.txt       a text description of the run, and the replay command
                report.html      the HTML report (``tercet.reports.run``)
CAMPAIGN/hypothetical/seed-N/    a hypothetical failure, for which the campaign has found a concrete one
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from textwrap import wrap
from types import MappingProxyType

import msgspec

from tercet.net.common.user_files import UnusableFile, read_text
from tercet.sim.faults.catalog import describe_schedule
from tercet.sim.faults.nemesis import PROXY_FAULT
from tercet.sim.faults.schedules import format_fault
from tercet.sim.recording.timeline import TimelineEvent
from tercet.sim.world.host import LogLine

from ..checkers.verdict import Verdict
from ..file_hints import file_hint
from ..history.format import History, decode, encode
from .explanations import explain_verdict
from .hypothetical_trace import hypothetical_trace
from .plan import Plan, Record, RunResult, timeline_of, unfired_faults
from .trust import trust_options

_encoder = msgspec.json.Encoder()


def save_run(
    directory: Path,
    outcome: RunResult,
    record: Record,
    trace: bytes = b"",
    *,
    logs: Mapping[str, bytes] = MappingProxyType({}),
) -> None:
    """Write a run's directory, overwriting files of the same names."""
    _remove_earlier_result(directory)
    write_files(directory, run_files(outcome, record, trace, logs=logs))


def save_plan(directory: Path, plan: Plan) -> None:
    """Write only the plan of a run, which is enough to replay and shrink it."""
    _remove_earlier_result(directory)
    write_files(directory, {"plan.json": _indented_json(plan)})


def _remove_earlier_result(directory: Path) -> None:
    """Delete the files of an earlier attempt that would be taken for those of the next one."""
    for name in ("outcome.json", "report.html", "run.trace", "hypothetical.trace"):
        (directory / name).unlink(missing_ok=True)


def _indented_json(value: object) -> bytes:
    return msgspec.json.format(_encoder.encode(value)) + b"\n"


def write_files(directory: Path, files: Mapping[str, bytes]) -> None:
    """Write files into a directory, which need not exist. A symbolic link is replaced, not followed."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, data in files.items():
        (directory / name).unlink(missing_ok=True)
        (directory / name).write_bytes(data)


def run_files(
    outcome: RunResult,
    record: Record,
    trace: bytes = b"",
    *,
    logs: Mapping[str, bytes] = MappingProxyType({}),
) -> dict[str, bytes]:
    """Return the files of a run's directory by name. None of them names it, because it may be copied."""
    timeline = timeline_of(outcome, record.history, record.verdict)
    files = {
        "plan.json": _indented_json(outcome.plan),
        "outcome.json": _indented_json(outcome),
        "verdict.json": _indented_json(record.verdict),
        "schedule.json": _encoder.encode_lines(outcome.plan.faults),
        "timeline.jsonl": _encoder.encode_lines(timeline.events(record.result, record.recorded)),
        "logs.jsonl": _encoder.encode_lines(_merged_logs(record.result.logs)),
        "history.cbor": encode(record.history),
    }
    if trace:
        files["run.trace"] = trace
    for name, text in logs.items():
        files[f"{name}.log"] = text
    if trace and outcome.is_hypothetical:
        files["hypothetical.trace"] = hypothetical_trace(trace, outcome.violations[0], record.result)
    *description, replay_command = describe_run(Path(), outcome, record)
    lines = [*description, '# "." is the directory of this file', replay_command, ""]
    files["replay.txt"] = "\n".join(lines).encode()
    return files


def describe_run(directory: Path, outcome: RunResult, record: Record) -> list[str]:
    """Return a text description of the run, from its violation and story to its replay command."""
    plan = outcome.plan
    headline, guarantee = explain_verdict(outcome.verdict, outcome.violations)
    checker = f" ({outcome.checker})" if outcome.checker else ""
    lines = [headline, *wrap(guarantee, 100, initial_indent="  ", subsequent_indent="  "), ""]
    if outcome.verdict == "invalid":
        timeline = timeline_of(outcome, record.history, record.verdict)
        lines += [*timeline.lines(record.result, record.recorded), ""]
    lines += [f"verdict   {outcome.verdict}{checker}", f"reason    {outcome.reason or 'none'}"]
    if outcome.digest:
        lines.append(f"digest    {outcome.digest}")
    lines += _describe_settings(plan)
    lines += _describe_faults(outcome, record)
    return [*lines, "", shlex.join(["tercet", "campaign", "replay", str(directory), *trust_options(plan)])]


def _describe_settings(plan: Plan) -> Iterator[str]:
    """Yield the lines of ``describe_run`` for the inputs of a run other than its faults."""
    mutation = f", mutation {plan.mutation}" if plan.mutation else ""
    yield (
        f"seed      {plan.seed}, {counted(plan.nodes, 'member')}, {counted(plan.clients, 'client')}, "
        f"workload {','.join(plan.workloads)}, {plan.seconds:g} s of faults{mutation}"
    )
    knobs = ", ".join(f"{name} {size}" for name, size in plan.knobs.items())
    yield f"knobs     {knobs or 'default'}"
    if plan.has_peers:
        yield f"founded   with --peers, under {plan.founding_fault or 'no fault'}"
    if plan.mixed_settings:
        yield "settings  differ between members and starts; see logs.jsonl"
    if plan.runbook:
        yield f"runbook   {plan.runbook}, after the clients have finished"


def _describe_faults(outcome: RunResult, record: Record) -> Iterator[str]:
    """Yield the lines of ``describe_run`` for the faults. The story of an invalid run already lists them."""
    plan = outcome.plan
    faults = plan.faults
    yield f"schedule  {counted(len(faults), 'fault')}"
    if plan.lasting:
        yield f"lasting   {plan.lasting}, with its own timers and knobs"
    if faults and outcome.verdict != "invalid":
        yield f"faults    timed from the start of the clients at {outcome.began_seconds:.3f} s"
        yield from (f"  {line}" for line in describe_schedule(faults))
    if proxy_faults := outcome.faults_fired.get(PROXY_FAULT):
        yield f"proxies   {counted(proxy_faults, 'fault')}, injected by the workloads themselves"
    if outcome.verdict == "valid":
        yield from (f"not fired {format_fault(fault)}" for fault in unfired_faults(record.result))


def counted(count: int, noun: str) -> str:
    """Return "1 fault" or "2 faults"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def unused_path(directory: Path, can_reuse: Callable[[Path], bool] = lambda path: False) -> Path:
    """Return the path, with a numeric suffix if it exists and cannot be reused."""
    path = directory
    number = 1
    while path.exists() and not can_reuse(path):
        number += 1
        path = directory.with_name(f"{directory.name}-{number}")
    return path


def load_plan(directory: Path) -> Plan:
    """Return the plan of a stored run. Raise ``ValueError`` if it is missing or unreadable."""
    path = directory / "plan.json" if directory.is_dir() else directory
    try:
        return msgspec.json.decode(read_text(path), type=Plan)
    except (OSError, UnusableFile, msgspec.MsgspecError) as error:
        raise _unreadable_run(directory, path, error) from error


class StoredLogLine(msgspec.Struct, frozen=True, order=True):
    """A line of a member's log."""

    seconds: float  # since the start of the run
    member: str
    level: str
    message: str
    details: str  # name=value, ...


def _merged_logs(logs: Mapping[str, Iterable[LogLine]]) -> list[StoredLogLine]:
    """Return the log lines of all members in time order."""
    merged = []
    for member, lines in logs.items():
        for time_ns, level, message, fields in lines:
            details = " ".join(f"{key}={value}" for key, value in fields.items())
            merged.append(StoredLogLine(time_ns / 1e9, member, level, message, details))
    return sorted(merged)


class StoredRun(msgspec.Struct, frozen=True):
    """A run loaded from disk. ``trace`` is empty if none was written."""

    outcome: RunResult
    verdict: Verdict
    history: History
    timeline: list[TimelineEvent]
    trace: bytes
    logs: list[StoredLogLine] = []
    hypothetical_trace: bytes = b""  # empty unless the failure is hypothetical


def load_run(directory: Path) -> StoredRun:
    """Load a run's directory. Raise ``ValueError`` if it is not a run or is incomplete."""
    trace = directory / "run.trace"
    timeline = directory / "timeline.jsonl"
    logs = directory / "logs.jsonl"
    hypothetical = directory / "hypothetical.trace"
    try:
        outcome = msgspec.json.decode((directory / "outcome.json").read_bytes(), type=RunResult)
        log_lines = logs.read_bytes() if logs.exists() else b""
        has_hypothetical_trace = outcome.is_hypothetical and hypothetical.exists()
        return StoredRun(
            outcome=outcome,
            verdict=msgspec.json.decode((directory / "verdict.json").read_bytes(), type=Verdict),
            history=decode((directory / "history.cbor").read_bytes()),
            timeline=msgspec.json.Decoder(TimelineEvent).decode_lines(timeline.read_bytes()),
            trace=trace.read_bytes() if trace.exists() else b"",
            logs=msgspec.json.Decoder(StoredLogLine).decode_lines(log_lines),
            hypothetical_trace=hypothetical.read_bytes() if has_hypothetical_trace else b"",
        )
    except (OSError, msgspec.MsgspecError) as error:
        raise _unreadable_run(directory, directory, error) from error


def _unreadable_run(directory: Path, path: Path, error: Exception) -> ValueError:
    if (directory / "outcome.json").is_file():  # it is a stored run, but it was edited or is incomplete
        return ValueError(f"cannot read {path}: {error}")
    return ValueError(f"{path} is not a stored run: {_reason(error)}{file_hint(directory)}")


def _reason(error: Exception) -> str:
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error)
