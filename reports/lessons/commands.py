"""``tercet lesson``: list, play, check and export lessons."""

from __future__ import annotations

import sys
from itertools import chain, count
from pathlib import Path
from typing import Final, NoReturn

import click
from msgspec.structs import replace

from tercet.core.trace import Trace
from tercet.reports.i18n import LANGUAGES
from tercet.reports.player.export import core_option, export_page
from tercet.reports.player.page import Play
from tercet.reports.player.server import PlayerServer, serve
from tercet.sim.common.output_files import EXPORT, OutputFile

from .causes import check_causes
from .lesson import Lesson, course, in_language, load_lesson
from .localized_help import LocalizedGroup, terminal_language
from .rule_plays import named_rule_play, rule_index, rule_play_names, rule_traces
from .runner import LessonRun, play_lesson, play_view
from .text import paragraphs
from .yaml_nodes import BadLesson

TITLE: Final = {"en": "Learn Raft by running it", "zh": "在运行中学习 Raft"}
#: The name of the list of rules in a page's URL.
_RULE_INDEX: Final = "rules"

_names = click.argument("names", nargs=-1, metavar="[LESSON]...")


def _store_language(context: click.Context, _: click.Parameter, value: str | None) -> str | None:
    context.meta["language"] = value  # used by a later --help
    return value


_language = click.option(
    "--language", type=click.Choice(LANGUAGES), is_eager=True, callback=_store_language,
    help="Display language. Default: the language of the browser or terminal.",
)  # fmt: skip


@click.group("lesson", cls=LocalizedGroup)
def lesson() -> None:
    """Learn and teach Raft by running a real implementation.

    Each lesson is a run of the production Raft core that you can step through in a browser. At any step,
    click a member, a message or a link to explore a what-if branch. LESSON is a name or number from tercet
    lesson list, or your own file (see docs/teaching.md for the format).
    """


@lesson.command("list", short_help="List the lessons.")
@_language
def list_command(language: str | None) -> None:
    """List the lessons in course order."""
    lessons = _select_lessons(())
    display_language = language or terminal_language()
    width = max(len(selected.name) for selected in lessons)
    for number, selected in enumerate(lessons, 1):
        title = in_language(selected.title, display_language)
        about = in_language(selected.about, display_language)
        click.echo(f"{number:3d}  {selected.name:{width}}  {title}\n{'':{width + 7}}{about}")
    click.echo("\nOpen one lesson with tercet lesson play NAME, or all with tercet lesson play.")


@lesson.command("play", short_help="Open lessons in the browser.")
@_names
@_language
@click.option(
    "--port", type=click.IntRange(0, 65535), default=0, help="Port to listen on. Default: a free port."
)
@click.option("--no-browser", is_flag=True, help="Print the URL without opening a browser.")
def play_command(names: tuple[str, ...], language: str | None, port: int, no_browser: bool) -> None:
    """Open lessons in the browser (default: the whole course)."""
    selected = _select_plays(names)
    plays = [play for play, _ in selected]
    traces = rule_traces() | {play.name: trace for play, trace in selected}
    try:
        server = PlayerServer(
            plays, traces, port, title=TITLE, language=language or "", rule_index=rule_index()
        )
    except OSError as problem:
        _fail(f"port {port}: {problem.strerror}; choose another with --port")
    serve(server, browser=not no_browser)


@lesson.command("show", short_help="Print lessons as text.")
@_names
@_language
def show_command(names: tuple[str, ...], language: str | None) -> None:
    """Print lessons as text for a terminal, a screen reader or paper (default: the whole course)."""
    from rich.console import Console
    from rich.text import Text

    console = Console()
    for number, (play, _) in enumerate(_select_plays(names)):
        if number:
            click.echo("\n")
        for prefix, text in paragraphs(play, language or terminal_language()):
            for position, line in enumerate(Text(text).wrap(console, console.width - len(prefix))):
                indent = prefix if position == 0 else " " * len(prefix)
                click.echo(indent + line.plain.rstrip())


@lesson.command("check", short_help="Validate a lesson file.")
@click.argument("names", nargs=-1, required=True, metavar="LESSON...")
def check_command(names: tuple[str, ...]) -> None:
    """Run lessons without displaying them. Every stage must succeed and every expectation must hold."""
    for selected in _select_lessons(names):
        played = _run_lesson(selected)
        try:
            check_causes(selected)
        except BadLesson as problem:
            _fail(str(problem))
        stages = "1 stage" if len(selected.stages) == 1 else f"{len(selected.stages)} stages"
        click.echo(f"{selected.name}: {stages}, {len(played.trace.records)} steps, as expected")


@lesson.command("export", short_help="Export lessons as an offline HTML page.")
@_names
@click.option("--all", "everything", is_flag=True, help="Export the whole course.")
@click.option(
    "-o", "--output", type=OutputFile(EXPORT), help="Output file. Default: the lesson's name plus .html."
)
@core_option("beside")
@_language
def export_command(
    names: tuple[str, ...], everything: bool, output: Path | None, core: str, language: str | None
) -> None:
    """Export lessons as one HTML page that needs no network, server or installation."""
    if not names and not everything:
        raise click.UsageError("specify at least one lesson, or use --all")
    plays = [play for play, _ in _select_plays(() if everything else names)]
    target = output or Path("raft-course.html" if everything else f"{plays[0].name}.html")
    EXPORT.require_replaceable(target)
    try:
        click.echo(
            export_page(plays, target, core, title=TITLE, language=language or "", rule_index=rule_index())
        )
    except OSError as problem:
        _fail(f"{target}: {problem.strerror}")


def _select_plays(names: tuple[str, ...]) -> list[tuple[Play, Trace]]:
    """Run the named lessons and runs of rules, or the whole course if ``names`` is empty.

    A page finds a play by its name. So a lesson from a file gets a suffix if its name is taken.
    """
    if not names:
        return [_play_of(selected) for selected in _select_lessons(())]
    sources = [named_rule_play(name) or _select_lessons((name,))[0] for name in names]
    taken = {_RULE_INDEX, *rule_play_names(), *(source.name for source in course() if source in sources)}
    plays = []
    for source in sources:
        if isinstance(source, Lesson) and source not in course():
            candidates = chain([source.name], (f"{source.name}-{number}" for number in count(2)))
            source = replace(source, name=next(name for name in candidates if name not in taken))
            taken.add(source.name)
        plays.append(_play_of(source) if isinstance(source, Lesson) else source)
    return plays


def _play_of(selected: Lesson) -> tuple[Play, Trace]:
    lesson_run = _run_lesson(selected)
    return play_view(lesson_run), lesson_run.trace


def _select_lessons(names: tuple[str, ...]) -> tuple[Lesson, ...]:
    """Load the named lessons, or the whole course if ``names`` is empty."""
    try:
        return tuple(map(load_lesson, names)) or course()
    except BadLesson as problem:
        _fail(str(problem))


def _run_lesson(selected: Lesson) -> LessonRun:
    try:
        return play_lesson(selected)
    except BadLesson as problem:
        _fail(str(problem))


def _fail(problem: str) -> NoReturn:
    click.echo(f"tercet lesson: {problem}", err=True)
    sys.exit(2)
