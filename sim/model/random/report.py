"""Command-line output of the random search: progress, results and a replay command."""

from __future__ import annotations

import base64
import binascii
import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click
import msgspec

from tercet.core.trace import with_planted_bug
from tercet.net.real.pipes import write_output

from ...common.progress_bar import ProgressBar
from .parallel import explore_in_processes
from .schedule import Schedule, describe
from .search import Exploration, SearchResult, replay
from .shrink import shrink
from .tracing import trace_schedule

_DEFAULT_SCHEDULES = 1000
_SCHEDULES_PER_LINE = 10_000  # between progress lines, when stderr is not a terminal


class Output(msgspec.Struct, frozen=True):
    """Output options."""

    mutation: str | None  # the planted bug, for the replay command
    trace: str | None  # path of the trace file
    as_json: bool


def schedule_to_text(schedule: Schedule) -> str:
    """Encode a schedule as a single command-line argument."""
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(schedule)).decode().rstrip("=")


def schedule_from_text(text: str) -> Schedule:
    """Decode the result of ``schedule_to_text``.

    Raises:
        ValueError: The text is not an encoded schedule.
    """
    try:
        padding = "=" * (-len(text) % 4)
        data = base64.b64decode(text + padding, altchars=b"-_", validate=True)
        return msgspec.msgpack.decode(data, type=Schedule)
    except (binascii.Error, msgspec.DecodeError) as error:
        raise ValueError(f"not a schedule: {error}") from error


def random_search(
    output: Output,
    *,
    seed: int | None,
    schedules: int | None,
    minutes: float | None,
    nodes: int,
    seconds: float,
    strict: bool,
    jobs: int,
) -> int:
    """Run the random search, shrink the first failure and print the result.

    Args:
        seed: The first seed. None picks a random one.
        schedules: Maximum number of schedules. None means 1,000, or unlimited if ``minutes`` is given.
        minutes: CPU time limit. None means no limit.

    Returns:
        The exit code: 0 if all schedules are valid, 1 for a violation.
    """
    if seed is None:
        seed = random.SystemRandom().randrange(1 << 32)
    if not output.as_json:
        click.echo(f"seed {seed}", err=True)
    if schedules is None and minutes is None:
        schedules = _DEFAULT_SCHEDULES
    with _progress(schedules, quiet=output.as_json) as progress:
        exploration = explore_in_processes(
            jobs,
            first_seed=seed,
            schedules=schedules,
            nodes=nodes,
            seconds=seconds,
            cpu_seconds=None if minutes is None else minutes * 60.0,
            strict=strict,
            progress=progress,
        )
    shrunk = None
    if exploration.failure is not None:
        _print_failing_seed(exploration.failure, output, nodes=nodes, seconds=seconds, strict=strict)
        shrunk = _shrink_until_interrupted(exploration.failure)
        _write_trace(shrunk.schedule, output)
    if output.as_json:
        click.echo(msgspec.json.encode(_as_dict(exploration, shrunk, output)).decode())
    else:
        _print_result(exploration, shrunk, output)
    return 0 if shrunk is None else 1


def _print_failing_seed(
    failure: SearchResult, output: Output, *, nodes: int, seconds: float, strict: bool
) -> None:
    """Print a failure before it is shrunk. The command names its seed, because its schedule is long."""
    options = f"--seed {failure.seed} --schedules 1 --nodes {nodes} --seconds {seconds}"
    if not strict:
        options += " --consequences"
    if output.mutation:
        options += f" --mutation {output.mutation}"
    click.echo(f"seed {failure.seed} violates {failure.rule}; shrinking it", err=True)
    click.echo(f"  to find it again: tercet explore --random {options}", err=True)


def _shrink_until_interrupted(failure: SearchResult) -> SearchResult:
    """Return the shrunk failure, or after Ctrl-C the smallest one so far."""
    failures = [failure]
    try:
        return shrink(failure, on_smaller=failures.append)
    except KeyboardInterrupt:
        click.echo("shrinking was interrupted; this is the shortest schedule so far", err=True)
        return failures[-1]


def replay_schedule(schedule: Schedule, output: Output) -> int:
    """Replay one schedule, print the result and return the exit code, as ``random_search`` does."""
    _write_trace(schedule, output)
    outcome = replay(schedule)
    verdict = "valid" if outcome.valid else "invalid"
    if output.as_json:
        row = {
            "seed": outcome.seed,
            "schedules": 1,
            "digest": outcome.digest,
            "mutation": output.mutation,
            "verdict": verdict,
            "violation": f"{outcome.rule}: {outcome.text}" if outcome.rule else None,
            "trace": [describe(action) for action in schedule.actions],
        }
        click.echo(msgspec.json.encode(row).decode())
    else:
        for action in schedule.actions:
            click.echo(f"  {describe(action)}")
        click.echo(f"{verdict}, digest {outcome.digest}")
        if not outcome.valid:
            click.echo(f"  {outcome.rule}: {outcome.text}")
    return 0 if outcome.valid else 1


def _write_trace(schedule: Schedule, output: Output) -> None:
    if output.trace is None:
        return
    _, data = trace_schedule(schedule, _replay_command(schedule, output))
    try:
        write_output(output.trace, with_planted_bug(data, output.mutation))
    except OSError as error:
        raise click.FileError(output.trace, str(error)) from error


def _replay_command(schedule: Schedule, output: Output) -> str:
    planted = f"--mutation {output.mutation} " if output.mutation else ""
    return f"tercet explore {planted}--replay {schedule_to_text(schedule)}"


@contextmanager
def _progress(schedules: int | None, *, quiet: bool) -> Iterator[Callable[[int, float], None] | None]:
    """Report progress on standard error: a bar on a terminal, otherwise periodic lines."""
    if quiet:
        yield None
    elif not sys.stderr.isatty():
        yield _print_progress_line
    else:
        with ProgressBar("exploring", schedules) as bar:
            yield lambda count, cpu_seconds: bar.update(count, _progress_text(count, cpu_seconds))


def _print_progress_line(count: int, cpu_seconds: float) -> None:
    if count % _SCHEDULES_PER_LINE == 0:
        click.echo(_progress_text(count, cpu_seconds), err=True)


def _progress_text(count: int, cpu_seconds: float) -> str:
    return f"{count} schedules, {count / max(cpu_seconds, 1e-9):.0f} per CPU second"


def _as_dict(exploration: Exploration, shrunk: SearchResult | None, output: Output) -> dict[str, object]:
    """Return the output of ``--json``. ``shrunk`` is the shrunk failure, or None if all runs are valid."""
    return {
        "schedules": exploration.schedules,
        "seed": exploration.first_seed,
        "cpu_seconds": round(exploration.cpu_seconds, 3),
        "virtual_seconds": round(exploration.virtual_seconds, 3),
        "steps": exploration.steps,
        "digest": exploration.digest,
        "mutation": output.mutation,
        "verdict": "valid" if shrunk is None else "invalid",
        "failing_seed": None if shrunk is None else shrunk.seed,
        "violation": None if shrunk is None else f"{shrunk.rule}: {shrunk.text}",
        "trace": None if shrunk is None else [describe(act) for act in shrunk.schedule.actions],
        "replay": None if shrunk is None else _replay_command(shrunk.schedule, output),
    }


def _print_result(exploration: Exploration, shrunk: SearchResult | None, output: Output) -> None:
    """Print the totals and the verdict. For a failure, add the ``shrunk`` schedule and how to replay it."""
    speed = exploration.schedules / max(exploration.cpu_seconds, 1e-9)
    click.echo(
        f"{exploration.schedules} schedules, {exploration.virtual_seconds:.0f} virtual seconds in "
        f"{exploration.cpu_seconds:.1f} CPU seconds ({speed:.0f} schedules/s), digest {exploration.digest}"
    )
    if shrunk is None:
        click.echo("valid")
        return
    assert exploration.failure is not None
    click.echo(f"invalid: seed {shrunk.seed} violates {shrunk.rule}")
    click.echo(f"  {shrunk.text}")
    original_count = len(exploration.failure.schedule.actions)
    click.echo(f"shrunk from {original_count} actions to {len(shrunk.schedule.actions)}:")
    for action in shrunk.schedule.actions:
        click.echo(f"  {describe(action)}")
    click.echo(f"reproduce with: {_replay_command(shrunk.schedule, output)}")
