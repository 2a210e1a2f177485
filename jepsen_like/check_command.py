"""The ``tercet check`` command. It imports the simulator only for a story or a user's model."""

from __future__ import annotations

import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import click
import msgspec
from msgspec.structs import replace

from tercet.net.common.user_files import COMPRESSION_SUFFIXES, read_content
from tercet.net.real.pipes import write_output
from tercet.sim.common.output_files import HISTORY_PAGE, InputPath, OutputFile

from .checkers.dispatch import MODEL_NAMES, check_history, validate_operation
from .checkers.evidence import count_outcomes, format_outcomes, missing_evidence
from .checkers.verdict import EXIT_CODES, Limits, Outcomes, Status, Verdict, worst
from .file_hints import file_hint
from .history.edn import parse
from .history.format import History, NemesisEvent, Operation, Scalar, Term
from .history.readers import FORMATS, INCOMPLETE, JEPSEN_FORMATS, detect, read_history, scalar
from .history.robustness import is_report, read_report

if TYPE_CHECKING:
    from .campaign.recorded_history import ExplainedHistory

#: The name of a built-in model, a user's class, or None for the model of the file.
_Model: TypeAlias = str | Callable[[], object] | None

#: Documents and plots. Every other file in a directory gets a verdict.
_NOT_HISTORIES = (".html", ".md", ".png", ".svg")
#: These mark a directory that a campaign wrote; its only history is ``history.cbor``.
_CAMPAIGN_FILES = ("campaign.jsonl", "outcome.json")
#: These mark the directory of one Jepsen or Maelstrom test.
_JEPSEN_FILES = ("results.edn", "test.jepsen", "test.fressian")
#: The files of such a test that have its history, best first. An aborted test has only the last one.
_JEPSEN_HISTORIES = ("history.edn", "history.txt", "jepsen.log")
#: These mark the directory of a Maelstrom test, whose keys start empty.
_MAELSTROM_FILES = ("node-logs", "net-journal")


class Row(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One line of ``tercet check --json``."""

    history: str
    verdict: Verdict
    outcomes: dict[str, Outcomes] = {}  # by kind of operation
    nemesis: tuple[NemesisEvent, ...] = ()  # if the verdict is invalid, its operations until the core ends
    cpu_seconds: float


class _Checked(NamedTuple):
    """A verdict, and the history that has it. That is None if the input was not understood."""

    verdict: Verdict
    history: History | None = None
    has_contradiction: bool = False


class _Input(NamedTuple):
    """A file, or the directory of a robustness report. ``problem`` is why it cannot be checked, or ""."""

    path: Path
    problem: str = ""


def _initial_values(
    _context: click.Context, _option: click.Parameter, text: str | None
) -> tuple[Scalar, ...]:
    """Parse ``--initial``: one value, or none if the option is absent (nil is a value)."""
    try:
        forms = parse(text or "")
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    if text is not None and len(forms) != 1:
        raise click.BadParameter(f"need one EDN value, got {text!r}")
    return tuple(map(scalar, forms))


def _parse_model(_context: click.Context, _option: click.Parameter, text: str | None) -> _Model:
    """Parse ``--model``, and load the class if it names one."""
    if text is None or text in MODEL_NAMES:
        return text
    if ".py:" not in text:
        raise click.BadParameter(f"need FILE.py:CLASS or one of {', '.join(MODEL_NAMES)}, got {text!r}")
    from .testing.model_file import load_model  # imported lazily: it takes longer than most checks

    try:
        with redirect_stdout(sys.stderr):  # what the file prints must not end up in the output of --json
            return load_model(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command("check")
@click.argument("histories", nargs=-1, required=True, type=InputPath(), metavar="HISTORY...")
@click.option(
    "--model",
    metavar="MODEL",
    callback=_parse_model,
    help=f"Your own class as FILE.py:CLASS, or one of {', '.join(MODEL_NAMES)}. "
    "Default: the model that the file names or its format implies.",
)
@click.option("--format", "format_", type=click.Choice(FORMATS), help="Default: detected from the content.")
@click.option(
    "--initial", metavar="VALUE", callback=_initial_values,
    help="Value of a register or a counter before its first write, in EDN. Default: nil, or 0.",
)  # fmt: skip
@click.option(
    "--seconds", type=click.FloatRange(min=0), default=60.0, show_default=True, help="Time limit per history."
)
@click.option(
    "--states",
    type=click.IntRange(min=1),
    default=1_000_000,
    show_default=True,
    help="Maximum number of cached search states (150-250 bytes each).",
)
@click.option("--core/--no-core", default=True, show_default=True, help="Look for the smallest failing core.")
@click.option(
    "--report",
    type=OutputFile(HISTORY_PAGE),
    help="Write an HTML report on the first invalid history to this file. An earlier one is deleted.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def check(
    histories: tuple[Path, ...],
    model: _Model,
    format_: str | None,
    initial: tuple[Scalar, ...],
    seconds: float,
    states: int,
    core: bool,
    report: Path | None,
    as_json: bool,
) -> None:
    """Check recorded histories: Tercet's, Jepsen's, Maelstrom's, Porcupine's, and etcd's robustness reports.

    A directory is searched recursively. Files may be compressed with gzip, bzip2 or xz. - is standard input.

    Exit code 0: all are valid. 1: at least one is invalid. 2: none is invalid, but at least one is unknown
    because it was not understood, has no operation that could have been wrong, or exceeded a limit.

    In the directory of a campaign, or of a Jepsen or Maelstrom test, only the history is checked. In any
    other, all files are, except hidden ones, documents and plots. A file may have up to 1 GiB of content.

    In Jepsen's formats, values are compared as in Clojure: 1, 1.0, "1" and true all differ. Operations of
    :nemesis do not affect the verdict. "Process N crashed" in a log counts as :info. The story's times count
    the clients' events from 0. Key tuples are recognized by a read of [key nil] or a cas of [key [expected
    new]]. Sets and eventually consistent counters are unknown. So is an invalid history that does not look
    like a register, unless --model or --initial is given.

    With a class as the model, values are compared as in Python, and [key value] is an ordinary argument. The
    verdict is unknown if a call changes a container that is a class attribute, or if no order fits and the
    class has raised an error such as NameError. A class is rejected under 'python -O', which disables assert.

    In etcd's robustness reports, the store starts empty, leases never expire, and a request that returned an
    error may still take effect. Create revisions, leases and versions are derived from the writes and events.
    If those lack a revision, a contradiction gives unknown. So does an unknown field.

    For Maelstrom's lin-kv, run 'tercet check store/latest'. Its keys start empty. In a log, keys and values
    must be UTF-8, or the whole file UTF-16.
    """
    if initial and callable(model):
        raise click.UsageError("--initial does not apply to a class: set the initial state in the class")
    if report is not None:
        HISTORY_PAGE.require_replaceable(report, inputs=histories)
        HISTORY_PAGE.remove_earlier(report)
    limits = Limits(states=states, seconds=seconds, clock=time.monotonic)
    statuses: list[Status] = []
    try:
        for path, problem in chain.from_iterable(map(_inputs_named_by, histories)):
            started = time.process_time()
            if problem:
                checked = _Checked(_not_understood(problem))
            else:
                checked = _check_path(path, format_, model, initial, limits, core=core)
            verdict, history, has_contradiction = checked
            statuses.append(verdict.verdict)
            cpu_seconds = time.process_time() - started
            if as_json:
                _print_json(path, verdict, history, cpu_seconds)
            else:
                _print_verdict(path, verdict, history, cpu_seconds)
            if history is None or not has_contradiction:
                continue
            if core and not as_json:
                click.echo("\n".join(_explain(path, history, verdict).lines()))
            if report is not None and verdict.verdict == "invalid":
                _write_report(report, _explain(path, history, verdict), str(path), as_json=as_json)
                report = None  # only the first invalid history gets one
    except BrokenPipeError:  # the reader has seen enough, as with `| head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or the flush at exit fails too
        statuses.append("unknown")
    except Exception:  # Python would exit with 1, which means "invalid"
        traceback.print_exc()
        statuses.append("unknown")
    sys.exit(EXIT_CODES[worst(statuses)])


def _not_understood(reason: str) -> Verdict:
    return Verdict(verdict="unknown", checker="reader", reason=reason)


def _check_path(
    path: Path,
    format_: str | None,
    model: _Model,
    initial: tuple[Scalar, ...],
    limits: Limits,
    *,
    core: bool,
) -> _Checked:
    """Return the verdict of one file or report. Every failure to read or check it is the verdict unknown."""
    try:
        if callable(model):
            return _check_file_against_class(path, format_, model, limits)
        if path.is_dir():
            return _check_report(path, model, limits)
        return _check_file(path, format_, model, initial, limits, core=core)
    except OSError as error:
        return _Checked(_not_understood(error.strerror or str(error)))
    except ValueError as error:
        return _Checked(_not_understood(f"{error}{file_hint(path)}"))
    except (Exception, SystemExit) as error:  # a user's model must not choose the exit code
        traceback.print_exc()
        reason = f"the checker crashed: {error!r}"
        return _Checked(Verdict(verdict="unknown", checker="checker", reason=reason))


def _check_file_against_class(
    path: Path, format_: str | None, factory: Callable[[], object], limits: Limits
) -> _Checked:
    from .testing.model_file import check_against_class  # imported lazily, as above

    history = read_history(read_content(path), format_, has_own_model=True)
    with redirect_stdout(sys.stderr):
        verdict = check_against_class(history, factory, limits)
    if verdict.verdict == "valid":
        verdict = _with_truncation_warning(verdict, history)
    return _Checked(verdict, history, has_contradiction=verdict.verdict == "invalid")


def _check_file(
    path: Path,
    format_: str | None,
    model: str | None,
    initial: tuple[Scalar, ...],
    limits: Limits,
    *,
    core: bool,
) -> _Checked:
    """Read and check a file. The verdict is unknown if it may depend on a wrong guess about the model."""
    data = read_content(path)
    format_ = format_ or detect(data)
    history = read_history(data, format_, partial(validate_operation, model))
    if history.header.model == "counter" and model is None:
        if reason := _counter_doubt(history, path):
            advice = "pass --model counter to check it as a linearizable counter"
            return _Checked(_not_understood(f"{reason}; {advice}"), history)
    verdict = _check(_starting_at(history, *initial) if initial else history, model, limits, core=core)
    if verdict.verdict == "valid":
        return _Checked(_with_truncation_warning(verdict, history), history)
    if verdict.verdict == "unknown":
        return _Checked(verdict, history)

    is_jepsen_register = format_ in JEPSEN_FORMATS and history.header.model == "cas-register"
    is_initial_value_guessed = is_jepsen_register and not initial and not _is_of_maelstrom(path)
    if is_initial_value_guessed and (reason := _register_doubt(history, model, limits)):
        unknown = Verdict(verdict="unknown", checker=verdict.checker, reason=reason, total=verdict.total)
        return _Checked(unknown, history)
    return _Checked(verdict, history, has_contradiction=True)


def _with_truncation_warning(verdict: Verdict, history: History) -> Verdict:
    """Return a valid verdict, with a warning as its reason if the reader has found incomplete operations."""
    errors = [call.error for call in history.operations if call.error.startswith(INCOMPLETE)]
    if not errors:
        return verdict
    return replace(verdict, reason=f"{errors[0]} ({len(errors)} in total); check that the file is complete")


def _nemesis_until_violation(history: History, verdict: Verdict) -> tuple[NemesisEvent, ...]:
    """Return the operations of the nemesis up to the end of the failing core.

    A history does not record how long a fault lasts, so any earlier one may have caused the violation.
    """
    if verdict.verdict != "invalid" or not verdict.core:
        return ()
    end = max(operation.returned or operation.invoke for operation in verdict.core)
    return tuple(event for event in history.nemesis if event.time <= end)


def _is_of_maelstrom(path: Path) -> bool:
    return any((path.parent / name).is_dir() for name in _MAELSTROM_FILES)


def _counter_doubt(history: History, path: Path) -> str:
    """Return why a history with :add may not be that of a linearizable counter, or ""."""
    if _is_of_maelstrom(path):
        return "Maelstrom's counters are only eventually consistent"
    if not any(call.f == "read" and call.outcome == "ok" for call in history.operations):
        return "no read has succeeded, so this may be the history of a set"
    return ""


def _register_doubt(history: History, model: str | None, limits: Limits) -> str:
    """Return why an invalid Jepsen history may be correct after all, or "".

    Jepsen's formats record neither the model nor the initial value. Its register tests use nil or 0.
    """
    if model is None and (foreign := _foreign_read(history)) is not None:
        return (
            f"this does not look like a register: reads return values that were never written, such as "
            f"{foreign.result!r:.100}; pass --model cas-register to check it as one"
        )
    if not any(call.result == 0 or call.f == "cas" for call in history.operations):
        return ""  # nothing can have observed an initial 0
    verdict_at_zero = check_history(_starting_at(history, 0), model, limits, core=False).verdict
    if verdict_at_zero == "invalid":
        return ""
    return f"invalid if registers start at nil, {verdict_at_zero} if at 0: pass --initial"


def _foreign_read(history: History) -> Operation | None:
    """Return a read that suggests that :read and :write mean something else, as in a bank or a graph test.

    That is so if nothing is written, or if most reads return values that no operation wrote, and these are
    collections or have several values. A faulty register returns stale values, or an occasional wrong one.
    """
    writes = [call for call in history.operations if call.f != "read"]
    # The value of a cas is the pair (expected, new).
    written = {write.value[1] if isinstance(write.value, tuple) else write.value for write in writes}
    reads = [call for call in history.operations if call.f == "read" and call.result not in (None, 0)]
    foreign = [read for read in reads if read.result not in written]
    if not foreign:
        return None
    values = {read.result for read in foreign}
    has_collection = any(isinstance(value, Term) and value.text.endswith(("]", "}")) for value in values)
    are_most_foreign = len(history) > 2 and 2 * len(foreign) > len(reads)
    is_systematic = are_most_foreign and (has_collection or len(values) > 2)
    return foreign[0] if is_systematic or not writes else None


def _check(history: History, model: str | None, limits: Limits, *, core: bool) -> Verdict:
    if not any(operation.outcome == "ok" for operation in history.operations):
        return _not_understood(f"nothing to check: none of {len(history)} operations completed successfully")
    verdict = check_history(history, model, limits, core=core)
    if verdict.verdict == "valid" and (reason := missing_evidence(history, model or history.header.model)):
        return replace(verdict, verdict="unknown", reason=f"nothing to check: {reason}")
    return verdict


def _check_report(directory: Path, model: str | None, limits: Limits) -> _Checked:
    """Check one of etcd's robustness reports.

    If no response or watch shows some revision, the write of that revision may explain a contradiction. The
    verdict is then unknown instead of invalid.
    """
    history, unobserved_revision = read_report(directory)
    for operation in history.operations:
        validate_operation(model, history.header, operation)
    verdict = _check(history, model, limits, core=True)
    if verdict.verdict == "invalid" and unobserved_revision is not None:
        reason = (
            f"no response or watch shows revision {unobserved_revision}, which may explain this: "
            f"{verdict.reason}"
        )
        return _Checked(replace(verdict, verdict="unknown", reason=reason), history, has_contradiction=True)
    return _Checked(verdict, history, has_contradiction=verdict.verdict == "invalid")


def _starting_at(history: History, initial: Scalar) -> History:
    return replace(history, header=replace(history.header, initial=initial))


def _inputs_named_by(argument: Path) -> list[_Input]:
    """Return the inputs that an argument names. A directory without any is an input with a problem."""
    if not os.path.isdir(argument):
        return [_Input(argument)]
    inputs = list(_walk(argument, set()))
    return inputs or [_Input(argument, f"no history in this directory{file_hint(argument)}")]


def _walk(directory: Path, visited: set[Path]) -> Iterator[_Input]:
    """Yield the inputs below a directory, following symbolic links.

    Unlike ``rglob``, this reports the directories that it cannot list.
    """
    if directory.resolve() in visited:
        return
    visited.add(directory.resolve())
    try:
        paths = sorted(path for path in directory.iterdir() if not path.name.startswith("."))
    except OSError as error:
        yield _Input(directory, error.strerror or str(error))
        return
    if is_report(directory):
        yield _Input(directory)
        return
    yield from _inputs_among(paths, visited)


def _inputs_among(paths: list[Path], visited: set[Path]) -> Iterator[_Input]:
    """Yield the inputs among and below ``paths``, which are the sorted entries of one directory.

    The directory of a Jepsen test or of a campaign has one history. Its other files are skipped.
    """
    # "history.edn" sorts before "history.edn.gz", so in reverse order the uncompressed file wins.
    by_name = {_without_compression_suffix(path).name: path for path in reversed(paths)}
    is_jepsen_test = any(name in by_name for name in (*_JEPSEN_FILES, *_MAELSTROM_FILES))
    # A run that was interrupted, or that failed after its campaign had stopped, may have only its plan.
    is_planned_run = "plan.json" in by_name and by_name["plan.json"].parent.name.startswith("seed-")
    is_campaign = is_planned_run or any(name in by_name for name in _CAMPAIGN_FILES)
    jepsen_histories = [by_name[name] for name in _JEPSEN_HISTORIES if name in by_name]
    if is_jepsen_test and jepsen_histories:
        paths = jepsen_histories[:1]  # they all have the same history
    for path in paths:
        if os.path.isdir(path):
            yield from _walk(path, visited)
            continue
        uncompressed = _without_compression_suffix(path)
        if is_campaign:
            is_history = uncompressed.name == "history.cbor"
        else:
            is_history = uncompressed.suffix not in _NOT_HISTORIES
        if is_history:
            yield _Input(path, "" if os.path.isfile(path) else "not a readable regular file")


def _without_compression_suffix(path: Path) -> Path:
    return path.with_suffix("") if path.suffix in COMPRESSION_SUFFIXES else path


def _print_json(path: Path, verdict: Verdict, history: History | None, cpu_seconds: float) -> None:
    nemesis = () if history is None else _nemesis_until_violation(history, verdict)
    outcomes = {} if history is None else count_outcomes(history.operations)
    row = Row(
        history=str(path),
        verdict=verdict,
        outcomes=outcomes,
        nemesis=nemesis,
        cpu_seconds=round(cpu_seconds, 6),
    )
    click.echo(msgspec.json.encode(row).decode())


def _print_verdict(path: Path, verdict: Verdict, history: History | None, cpu_seconds: float) -> None:
    """Print a verdict for people, and the outcomes of each kind of operation."""
    _print_headline(path, verdict, cpu_seconds)
    if history is not None:
        for line in format_outcomes(count_outcomes(history.operations)):
            click.echo(f"  {line}")


def _print_headline(path: Path, verdict: Verdict, cpu_seconds: float) -> None:
    """Print one line, and the reason if there is one."""
    if verdict.checker == "reader":
        click.echo(f"{path}: {click.style('unknown', fg='yellow')}: {verdict.reason}")
        return
    color = {"valid": "green", "invalid": "red", "unknown": "yellow"}[verdict.verdict]
    size = f"{verdict.checked} of {verdict.total}" if verdict.verdict != "valid" else str(verdict.total)
    click.echo(
        f"{path}: {click.style(verdict.verdict, fg=color)} ({verdict.checker}, {size} operations, "
        f"{cpu_seconds * 1000:.1f} ms)"
    )
    if verdict.reason:
        click.echo(f"  {verdict.property}: {verdict.reason}" if verdict.property else f"  {verdict.reason}")


def _explain(path: Path, history: History, verdict: Verdict) -> ExplainedHistory:
    # This import takes longer than the check of most histories.
    from .campaign.recorded_history import explain_history

    return explain_history(history, verdict, process_prefix="client-" if path.is_dir() else "p")


def _write_report(file: Path, explained: ExplainedHistory, name: str, *, as_json: bool) -> None:
    """Write a page and print its path, or the reason why it cannot be written. The verdict stands anyway.

    The renderer is injected as the click context's ``obj``, because this layer does not import the reports.
    """
    render = click.get_current_context().obj
    try:
        write_output(file, render(explained, name).encode())
    except OSError as error:
        click.echo(f"cannot write the report to {file}: {error.strerror}", err=True)
        return
    click.echo(f"  report: {file}", err=as_json)
