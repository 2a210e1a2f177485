"""``tercet trace``: verify, show, play and export recorded traces.

Each member of a real cluster writes one file; multiple files are merged by time into one trace. Exit codes
follow the verdict: 0 valid, 1 invalid, 2 unknown or not run.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import click

from tercet.core.suggest import unknown_name_message
from tercet.core.trace import BadTrace, Trace, Verification, merge, verify
from tercet.jepsen_like.file_hints import file_hint
from tercet.net.common.user_files import UnusableFile, read_content
from tercet.net.real.pipes import write_output
from tercet.sim.common.output_files import CBOR_TRACE, EXPORT, InputPath, OutputFile, is_stream

from ..i18n import render_phrase
from ..trace.cbor import load_trace, pack_trace
from ..trace.svg import render_still
from ..trace.text import lines_of
from ..trace.view import omissions
from .export import core_option, export_page
from .page import play_of
from .server import PlayerServer, serve

_EXIT_CODES = {"valid": 0, "invalid": 1, "unknown": 2}
_files = click.argument("files", nargs=-1, required=True, type=InputPath(), metavar="FILE...")


@click.group("trace")
def trace() -> None:
    """Verify, show and play recorded traces.

    Traces are written by tercet campaign replay RUN --trace FILE (one file for all members), by explored
    runs (also with --trace), and by a real member started with tercet --trace FILE. Pass the files of several
    members together to merge them.
    """


def _read(files: tuple[Path, ...]) -> Trace:
    """Merge the files into one trace, and warn if it lacks steps of a member.

    Print an error and exit with code 2 if a file cannot be read.
    """
    traces = []
    for file in files:
        try:
            traces.append(load_trace(read_content(file)))
        except (OSError, UnusableFile, BadTrace) as problem:
            text = problem.strerror if isinstance(problem, OSError) else str(problem)
            click.echo(f"tercet trace: {file}: {text}{file_hint(file)}", err=True)
            sys.exit(2)
    merged = merge(traces)
    for omission in omissions(merged):
        click.echo(f"warning: {render_phrase(omission)}", err=True)
    return merged


@trace.command("verify", short_help="Replay a trace and verify every step.")
@_files
@click.option("--json", "as_json", is_flag=True, help="Print the result as a JSON object.")
def verify_command(files: tuple[Path, ...], as_json: bool) -> None:
    """Replay a trace through the core and compare every effect and digest.

    Exit codes: 0 if the trace is complete and every step matches (valid), 1 if a step differs (invalid),
    and 2 if the trace is incomplete, empty or unreadable (unknown). A trace is incomplete if it lacks the
    file, the beginning or later steps of a member. A last record that a kill has truncated does not count.
    """
    merged = _read(files)
    result = verify(merged.records, truncated=merged.truncated)
    click.echo(json.dumps(_as_dict(merged, result)) if as_json else _as_text(merged, result))
    sys.exit(_EXIT_CODES[_verdict(merged, result)])


def _verdict(merged: Trace, result: Verification) -> str:
    """Return the verdict of the replay, but "unknown" instead of "valid" if it could not check all steps."""
    is_incomplete = bool(result.skipped or omissions(merged))
    return "unknown" if result.verdict == "valid" and is_incomplete else result.verdict


def _as_dict(merged: Trace, result: Verification) -> dict[str, object]:
    """Return the output of ``verify --json``, with nodes by name."""
    return {
        "verdict": _verdict(merged, result),
        "records": len(merged.records),
        "steps": result.steps,
        "skipped": result.skipped,
        "nodes": sorted(merged.name_of(node) for node in result.nodes),
        "seed": merged.header.seed,
        "truncated": result.truncated,
        "missing_beginnings": sorted(merged.name_of(node) for node in merged.missing_beginnings()),
        "gaps": sorted(merged.name_of(node) for node in merged.members_with_gaps()),
        "mismatches": [
            {
                "record": mismatch.position,
                "node": merged.name_of(mismatch.node),
                "sequence": mismatch.sequence,
                "what": mismatch.what,
                "text": mismatch.text,
            }
            for mismatch in result.mismatches
        ],
    }


def _as_text(merged: Trace, result: Verification) -> str:
    """Return the verdict, any missing, skipped or truncated records, and one line for each mismatch."""
    names = ", ".join(sorted(merged.name_of(node) for node in result.nodes))
    lines = [
        f"{_verdict(merged, result)}: {len(merged.records)} records of {len(result.nodes)} nodes ({names}), "
        f"{result.steps} steps replayed with identical effects and digests"
    ]
    incomplete = {*merged.missing_beginnings(), *merged.members_with_gaps()}
    if incomplete:
        missing = ", ".join(sorted(map(merged.name_of, incomplete)))
        lines.append(f"incomplete: steps of {missing} appear to be missing; only recorded steps were checked")
    if result.skipped:
        lines.append(
            f"{result.skipped} steps skipped: their node had no start record or had already diverged"
        )
    if result.truncated:
        lines.append("the last record is truncated, which is expected if the member was killed")
    if merged.header.planted_bug:
        lines.append(f"the run had the planted bug {merged.header.planted_bug}; this replay does not have it")
    for mismatch in result.mismatches:
        place = f"record {mismatch.position}, {merged.name_of(mismatch.node)} step {mismatch.sequence}"
        lines.append(f"mismatch at {place}: {mismatch.what}: {mismatch.text}")
    return "\n".join(lines)


@trace.command("show", short_help="Print a trace as text.")
@_files
@click.option("--node", "names", multiple=True, help="Show only this member. May be repeated.")
@click.option("--all", "everything", is_flag=True, help="Also show ticks and heartbeats.")
@click.option(
    "--from", "first", type=click.IntRange(min=0), default=0, help="Start at this record (0-based)."
)
@click.option("--count", type=click.IntRange(min=1), help="Print at most this many lines.")
def show(
    files: tuple[Path, ...], names: tuple[str, ...], everything: bool, first: int, count: int | None
) -> None:
    """Print a trace as text, one step per line."""
    merged = _read(files)
    known = sorted(merged.name_of(node) for node in merged.nodes)
    for name in names:
        if name not in known:
            raise click.UsageError(unknown_name_message("member", name, known))
    for number, line in enumerate(lines_of(merged, names=names, everything=everything, first=first)):
        if number == count:
            break
        click.echo(line)


@trace.command("export", short_help="Export a trace as HTML, SVG or CBOR.")
@_files
@click.option(
    "-o",
    "--output",
    type=OutputFile(),
    help="Output file. Default: the trace's name with the format's extension.",
)
@click.option("--title", default="", help="Page heading.")
@click.option(
    "--format",
    "form",
    type=click.Choice(("html", "svg", "cbor")),
    default="html",
    show_default=True,
    help="Output format: the interactive player, a static diagram, or a CBOR sequence (RFC 8742).",
)
@click.option("--svg", "form", flag_value="svg", help="Short for --format svg.")
@click.option("--at", type=click.IntRange(min=0), help="With --format svg: the record to center on.")
@core_option("none")
def export(
    files: tuple[Path, ...], output: Path | None, title: str, form: str, at: int | None, core: str
) -> None:
    """Export a trace as a self-contained HTML player, a static SVG diagram, or CBOR records."""
    if output is None and is_stream(files[0]):
        raise click.UsageError(f"{files[0]} is a pipe, so name the output with --output")
    merged = _read(files)
    target = output or files[0].with_suffix(f".{form}")
    kind = CBOR_TRACE if form == "cbor" else EXPORT
    kind.require_replaceable(target, inputs=files)
    written = str(target)
    try:
        if form == "html":
            written = export_page([play_of(merged, title=title)], target, core)
        else:
            data = pack_trace(merged) if form == "cbor" else render_still(merged, at, title=title).encode()
            write_output(target, data)
    except OSError as problem:
        click.echo(f"tercet trace: {target}: {problem.strerror}", err=True)
        sys.exit(2)
    click.echo(written)


@trace.command("play", short_help="Open the player in the browser.")
@_files
@click.option(
    "--port", type=click.IntRange(0, 65535), default=0, help="Port to listen on. Default: a free port."
)
@click.option("--no-browser", is_flag=True, help="Print the URL without opening a browser.")
def play(files: tuple[Path, ...], port: int, no_browser: bool) -> None:
    """Open the player in the browser. Click a member, a message or a link to explore a what-if branch."""
    merged = _read(files)
    shown = play_of(merged)
    try:
        server = PlayerServer([shown], {shown.name: merged}, port)
    except OSError as problem:
        click.echo(f"tercet trace: port {port}: {problem.strerror}; choose another with --port", err=True)
        sys.exit(2)
    serve(server, browser=not no_browser)
