"""Command-line output of the exhaustive search: progress, verdict, counterexample and trace."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click
import msgspec

from tercet.core.raft import ChangeKind
from tercet.core.trace import with_planted_bug
from tercet.net.real.pipes import write_output

from ...common.progress_bar import ProgressBar
from . import search
from .counterexample import Replayed, moves_of, replay_moves
from .scope import BUDGETS, Move, Scope, describe_move

_LINE_EVERY = 500_000  # states
_EXIT_CODES = {"valid": 0, "invalid": 1, "unknown": 2}
_KINDS = {"add": ChangeKind.ADD_VOTER, "remove": ChangeKind.REMOVE, "learner": ChangeKind.ADD_LEARNER}


def parse_changes(text: str) -> tuple[tuple[int, int], ...]:
    """Parse a configuration change such as ``add 4``, ``remove 1, add 4`` or ``learner 4``.

    Returns:
        A (``ChangeKind``, node ID) pair for each part.

    Raises:
        ValueError: The syntax is invalid.
    """
    changes = []
    for part in text.split(","):
        match part.split():
            case [verb, node_id] if verb in _KINDS and node_id.isdecimal() and node_id != "0":
                changes.append((int(_KINDS[verb]), int(node_id)))
            case _:
                raise ValueError(f"need changes like 'add 4' or 'remove 1, add 4', got {text!r}")
    return tuple(changes)


def command_of(scope: Scope, mutation: str | None = None) -> str:
    """Return the command line that searches ``scope``."""
    tokens = ["tercet explore --exhaustive", f"--nodes {scope.nodes}"]
    for name in scope.__struct_fields__:
        value = getattr(scope, name)
        has_nonzero_default = name in ("terms", "entries")
        is_count = name in BUDGETS and name != "changes"
        if has_nonzero_default or (is_count and value > 0):
            tokens.append(f"--{name.replace('_', '-')} {value}")
    tokens += [f"--change '{_change_text(change)}'" for change in scope.changes]
    if scope.batch:
        tokens.append(f"--batch {scope.batch}")
    if not scope.lasting:
        tokens.append("--once")
    if scope.pre_vote:
        tokens.append("--pre-vote")
    if not scope.strict:
        tokens.append("--consequences")
    if mutation:
        tokens.append(f"--mutation {mutation}")
    return " ".join(tokens)


def _change_text(change: tuple[tuple[int, int], ...]) -> str:
    names = {kind: name for name, kind in _KINDS.items()}
    return ", ".join([f"{names[ChangeKind(kind)]} {node}" for kind, node in change])


def search_scope(
    scope: Scope,
    mutation: str | None = None,
    *,
    memory_mb: int,
    minutes: float | None,
    trace: str | None,
    as_json: bool,
) -> int:
    """Search ``scope``, print the result, and write any counterexample to the file ``trace``.

    Args:
        memory_mb: Memory limit for the process.
        minutes: CPU time limit. None means no limit.
        mutation: The planted bug, to be named in the trace.

    Returns:
        The exit code: 0 if valid, 1 if invalid, 2 if a limit was hit.
    """
    with _progress_reporter() as progress:
        run = search.Search(
            scope,
            memory_mb=memory_mb,
            cpu_seconds=None if minutes is None else minutes * 60,
            progress=progress,
        )
        finding = run.run()
    moves: tuple[Move, ...] = ()
    if finding.verdict == "invalid":
        moves = moves_of(run, finding)
        replayed = replay_moves(scope, moves, command_of(scope, mutation))
        if trace is not None:
            _write_trace(trace, with_planted_bug(replayed.trace, mutation))
        _check_replay_agrees(finding, replayed)
    if as_json:
        click.echo(msgspec.json.encode(_as_dict(finding, moves)).decode())
    else:
        _print_result(finding, moves)
    return _EXIT_CODES[finding.verdict]


def _write_trace(path: str, data: bytes) -> None:
    try:
        write_output(path, data)
    except OSError as error:
        raise click.FileError(path, str(error)) from error


def _check_replay_agrees(finding: search.Finding, replayed: Replayed) -> None:
    if replayed.rule != finding.rule:
        raise AssertionError(f"replay violates {replayed.rule or 'nothing'}, search found {finding.rule}")


def _as_dict(finding: search.Finding, moves: tuple[Move, ...]) -> dict[str, object]:
    """Return the output of ``--json``. ``moves`` is the counterexample, and is empty if there is none."""
    return {
        "states": finding.states,
        "transitions": finding.transitions,
        "depth": finding.depth,
        "node_states": finding.node_states,
        "messages": finding.messages,
        "cpu_seconds": round(finding.cpu_seconds, 3),
        "memory_mb": finding.memory_mb,
        "verdict": finding.verdict,
        "reason": finding.reason or None,
        "violation": f"{finding.rule}: {finding.text}" if finding.rule else None,
        "trace": [describe_move(move) for move in moves] or None,
        "scope": msgspec.structs.asdict(finding.scope),
    }


def _print_result(finding: search.Finding, moves: tuple[Move, ...]) -> None:
    """Print the statistics, the verdict and, for a violation, the numbered ``moves`` that lead to it."""
    speed = finding.states / max(finding.cpu_seconds, 1e-9)
    click.echo(
        f"{finding.states} states and {finding.transitions} transitions, up to {finding.depth} moves "
        f"deep, from {finding.node_states} member states and {finding.messages} messages\n"
        f"{finding.cpu_seconds:.1f} CPU seconds, {speed:.0f} states/s, {finding.memory_mb} MB"
    )
    if finding.verdict == "unknown":
        click.echo(f"unknown: {finding.reason}")
    elif finding.verdict == "valid":
        click.echo("valid: every interleaving of the scope")
    else:
        click.echo(f"invalid: {finding.rule}, after {len(moves)} moves\n  {finding.text}")
        for number, move in enumerate(moves, 1):
            click.echo(f"  {number:>3}. {describe_move(move)}")


def _progress_text(progress: search.Progress) -> str:
    speed = progress.states / max(progress.cpu_seconds, 1e-9)
    return (
        f"{progress.states} states, {progress.waiting} waiting, depth {progress.depth}, {speed:.0f}/s, "
        f"{progress.memory_mb} MB"
    )


def _line_printer() -> Callable[[search.Progress], None]:
    """Return a callback that prints a progress line every ``_LINE_EVERY`` states."""
    lines_printed = 0

    def update(progress: search.Progress) -> None:
        nonlocal lines_printed
        if progress.states // _LINE_EVERY > lines_printed:
            lines_printed = progress.states // _LINE_EVERY
            click.echo(_progress_text(progress), err=True)

    return update


@contextmanager
def _progress_reporter() -> Iterator[Callable[[search.Progress], None]]:
    """Yield a progress callback: a bar of expanded states on a terminal, otherwise periodic lines."""
    if not sys.stderr.isatty():
        yield _line_printer()
        return
    with ProgressBar("searching", None) as bar:

        def update(progress: search.Progress) -> None:
            expanded = progress.states - progress.waiting
            bar.update(expanded, _progress_text(progress), total=progress.states)

        yield update
