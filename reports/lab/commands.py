"""``tercet lab``: write Raft, and see where it breaks."""

from __future__ import annotations

import io
import sys
from collections.abc import Sequence
from importlib import resources
from pathlib import Path

import click

from tercet.core.suggest import no_such
from tercet.core.trace import read_trace
from tercet.reports.player.export import export_page
from tercet.reports.player.page import play_of
from tercet.sim.model.lab.adapter import WrittenServer
from tercet.sim.model.lab.parts import PARTS, Part, look, shortest, traced
from tercet.sim.model.random.search import SearchResult

from .explain import headline, story
from .loader import BadProgram, load_server

__all__ = ["lab"]


_DIFFERS = """
The same run did not fail again: your server does not always do the same. Clocks, chance and whatever several
servers share, such as a list outside the class, must not decide what it does."""


@click.group("lab")
def lab() -> None:
    """Write Raft yourself, and have it broken until it holds.

    You write a server as a subclass of tercet.lab.Server: what it does when somebody asks for its vote, when
    entries come, when its clock has run out. Clusters of it are played with cuts, crashes and a bad network,
    and the properties of Raft are looked at after every step. The shortest run that breaks one is shown.
    """


@lab.command("new", short_help="Begin a server.")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False), default="raft.py")
def new_command(file: Path) -> None:
    """Write a server that does nothing yet to FILE, raft.py without one."""
    skeleton = (resources.files(__package__) / "skeleton.txt").read_text("utf-8")
    with file.open("x", encoding="utf-8") as new:
        new.write(skeleton.replace("raft.py", str(file)))
    click.echo(f"{file}: the methods are there, and do nothing yet. When some do: tercet lab check {file}")


def _part(context: click.Context, _: click.Parameter, value: str | None) -> Part | None:
    if value is None:
        return None
    for number, part in enumerate(PARTS, 1):
        if value in (part.name, str(number)):
            return part
    raise click.BadParameter(no_such("part", value, [part.name for part in PARTS]))


@lab.command("check", short_help="Play it, and show what breaks it.")
@click.argument(
    "files", nargs=-1, required=True, type=click.Path(path_type=Path, dir_okay=False), metavar="FILE..."
)
@click.option("--part", "only", callback=_part, help="Only this one, by name or number.")
@click.option("--runs", type=click.IntRange(min=1), default=200, show_default=True, help="Of each part.")
@click.option("--brief", is_flag=True, help="One line a file and no page: for a whole class.")
def check_command(files: tuple[Path, ...], only: Part | None, runs: int, brief: bool) -> None:
    """Play clusters of the server in FILE, part by part, and show what breaks it.

    The shortest run found that breaks it is written as a page beside FILE, to step forward and back in. What
    the server prints is there, too. FILE is run as any program is: look before you run somebody else's.

    Exit code 0: every part holds; 1: one does not; 2: not run.
    """
    status = 0
    sys.stdin = io.StringIO()  # nobody answers a server that asks
    for file in files:
        try:
            written = load_server(file)
        except BadProgram as problem:
            click.echo(f"{file}: {problem}", err=True)
            status = 2
            continue
        parts = PARTS if only is None else (only,)
        holds = _grade(file, written, parts, runs) if brief else _check(file, written, parts, runs)
        status = max(status, int(not holds))
    sys.exit(status)


def _grade(file: Path, written: WrittenServer, parts: Sequence[Part], runs: int) -> bool:
    """One line for a teacher."""
    for done, part in enumerate(parts):
        failure = look(part, written, runs)
        if failure is not None:
            click.echo(f"{file}: {done} of {len(parts)} parts hold; {part.name}: {headline(failure.rule)}")
            return False
    click.echo(f"{file}: {len(parts)} of {len(parts)} parts hold")
    return True


def _check(file: Path, written: WrittenServer, parts: Sequence[Part], runs: int) -> bool:
    for part in parts:
        failure = _played(part, written, runs)
        if failure is not None:
            _show(file, part, written, failure)
            return False
        click.echo(f"{part.name}: {runs} runs, and always {part.title}")
    click.echo("This is Raft." if parts[-1] is PARTS[-1] else "The next part is waiting.")
    return True


def _played(part: Part, written: WrittenServer, runs: int) -> SearchResult | None:
    """Look for a failure, with a bar on a terminal."""
    quiet = not sys.stderr.isatty()
    with click.progressbar(length=runs, label=part.name, file=sys.stderr, hidden=quiet) as bar:
        return look(part, written, runs, lambda _: bar.update(1))


def _show(file: Path, part: Part, written: WrittenServer, failure: SearchResult) -> None:
    """Shrink a failure, tell it, and write its page."""
    always = True
    if sys.stderr.isatty():
        click.echo("looking for the shortest run that shows it ...", err=True)
    try:
        failure = shortest(part, written, failure)
    except ValueError:
        always = False
    trace = read_trace(traced(part, written, failure.schedule, f"tercet lab check {file}"))
    click.echo(f"{part.name}: run {failure.seed + 1} fails\n")
    click.echo(story(failure, trace))
    if not always:
        click.echo(_DIFFERS)
    play = play_of(trace, title=headline(failure.rule))
    click.echo(f"\nStep through it: {export_page([play], file.with_suffix('.html'), 'none')}")
