"""``tercet lab``: implement Raft and test it under fault injection."""

from __future__ import annotations

import io
import os
import sys
from contextlib import closing
from importlib import resources
from pathlib import Path

import click

from tercet.core.suggest import unknown_name_message
from tercet.sim.common.output_files import EXPORT
from tercet.sim.common.progress_bar import ProgressBar

from .explain import write_failure
from .grader import MEMORY_MIB, SECONDS, Grade, Rules, grade_all, write_grades
from .loader import BadProgram, load_server
from .parts import PARTS, RUNS, Part, find_failure


@click.group("lab")
def lab() -> None:
    """Implement Raft yourself and test it under fault injection.

    Subclass tercet.lab.Server and write the handlers for RequestVote, AppendEntries and the timeouts. The lab
    simulates clusters of your server with partitions, crashes and an unreliable network, and checks Raft's
    safety properties after every step. It shows the shortest failing run that it finds.
    """


@lab.command("new", short_help="Create a server skeleton.")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False), default="raft.py")
def new_command(file: Path) -> None:
    """Write a server skeleton with empty handlers to FILE (default: raft.py)."""
    skeleton = (resources.files(__package__) / "skeleton.txt").read_text("utf-8")
    with file.open("x", encoding="utf-8") as new:
        new.write(skeleton.replace("raft.py", str(file)))
    click.echo(f"Created {file}. Implement the handlers, then run: tercet lab check {file}")


def _part_position(name: str) -> int:
    """Return the position in ``PARTS`` of the part with this name or number."""
    for position, part in enumerate(PARTS):
        if name in (part.name, str(position + 1)):
            return position
    raise click.BadParameter(unknown_name_message("part", name, [part.name for part in PARTS]))


def _select_parts(text: str) -> list[Part]:
    """Return the parts for a list of names, numbers and ranges, such as ``1-4,reads``."""
    parts: list[Part] = []
    for item in text.split(","):
        first, dash, last = item.strip().partition("-")
        start = _part_position(first)
        end = _part_position(last if dash else first)
        if end < start:
            raise click.BadParameter(f"the range {item} is empty; write {last}-{first}")
        parts += PARTS[start : end + 1]
    return parts


def _parse_parts(context: click.Context, _: click.Parameter, values: tuple[str, ...]) -> list[Part]:
    """Return the parts that the ``--part`` options select, in order; all parts without that option."""
    selected = {part.name for value in values for part in _select_parts(value)}
    return [part for part in PARTS if part.name in selected or not values]


def _parse_points(context: click.Context, _: click.Parameter, values: tuple[str, ...]) -> dict[str, int]:
    """Return the points that the ``--points`` options assign, by the name of the part."""
    points: dict[str, int] = {}
    for value in values:
        parts, _equals, number = value.partition("=")
        if not number.isdecimal():
            raise click.BadParameter(f"expected PARTS=N with a whole number, such as log=20; got {value!r}")
        points |= {part.name: int(number) for part in _select_parts(parts)}
    return points


_files = click.argument(
    "files", nargs=-1, required=True, type=click.Path(path_type=Path, readable=False), metavar="FILE..."
)
_parts = click.option(
    "--part", "parts", multiple=True, callback=_parse_parts, metavar="PARTS",
    help="Run only these parts: names, numbers or ranges, such as log or 1-4,6. Default: all.",
)  # fmt: skip
_runs = click.option(
    "--runs", type=click.IntRange(min=1), default=RUNS, show_default=True, help="Number of runs per part."
)
_seed = click.option(
    "--seed", type=click.IntRange(0, 2**32), default=0, show_default=True,
    help="Seed of each part's first run. Further runs use the following seeds.",
)  # fmt: skip


@lab.command("check", short_help="Test a server and show a failing run.")
@_files
@_parts
@_runs
@_seed
@click.option(
    "--brief", is_flag=True, help="Print one line per file, as tercet lab grade does, and write no files."
)
def check_command(files: tuple[Path, ...], parts: list[Part], runs: int, seed: int, brief: bool) -> None:
    """Test the server in FILE in simulated clusters, one part at a time, until a part fails.

    The shortest failing run found is written as an HTML page next to FILE. The page lets you step through the
    run and includes the server's printed output. FILE is executed with your privileges: review untrusted code
    first. Several files need --brief or tercet lab grade.

    Exit code: 0 if all parts pass, 1 if a part fails, 2 if the file could not be run.
    """
    if brief:
        rules = Rules({part.name: 1 for part in parts}, runs, seed)
        grades = _grade(files, rules, output=None, jobs=None)
        statuses = {part.status for grade in grades for part in grade.parts}
        if "not run" in statuses:
            sys.exit(2)
        sys.exit(0 if statuses == {"passed"} else 1)
    if len(files) > 1:
        raise click.UsageError("to test several files, add --brief or use tercet lab grade")
    _check_file(files[0], parts, runs, seed)


def _check_file(file: Path, parts: list[Part], runs: int, seed: int) -> None:
    """Test one file in this process and print the results.

    At the first failure, write its page and exit with code 1. Exit with code 2 if the file has no server.
    """
    sys.stdin = io.StringIO()  # input() raises EOFError instead of blocking
    page = file.with_suffix(".html")
    absolute_page = page.absolute()  # the server may change the working directory
    EXPORT.require_replaceable(page, inputs=[file])
    EXPORT.remove_earlier(page)
    try:
        server_class = load_server(file)
    except BadProgram as problem:
        click.echo(f"{file}: {problem}", err=True)
        sys.exit(2)
    for part in parts:
        with ProgressBar(part.name, runs) as bar:
            failure = find_failure(part, server_class, runs, bar.update, first_seed=seed)
        if failure is not None:
            click.echo(f"{part.name}: run {failure.seed - seed + 1} fails (seed {failure.seed})\n")
            with ProgressBar("shrinking the failing run", None):
                text = write_failure(part, server_class, failure, absolute_page, str(file))
            click.echo(f"{text}\n\nStep through the run: {page}")
            sys.exit(1)
        click.echo(f"{part.name}: {runs} runs passed ({part.title})")
    click.echo(_success_message(parts, runs))


def _success_message(parts: list[Part], runs: int) -> str:
    """Return the last line for a server that has passed all selected parts, with the student's next step."""
    if runs < RUNS:
        return f"Passed with {runs} of the default {RUNS} runs per part. Omit --runs for the full check."
    if len(parts) == len(PARTS):
        return "Passed. This is Raft."
    return "Passed." if parts[-1] is PARTS[-1] else "Passed. Continue with the next part."


@lab.command("grade", short_help="Grade many submissions.")
@_files
@_parts
@click.option(
    "--points", multiple=True, callback=_parse_points, metavar="PARTS=N",
    help="Points for each of these parts, such as 1-4=10. May be repeated. Default: 1 per part.",
)  # fmt: skip
@_runs
@_seed
@click.option(
    "-j", "--jobs", type=click.IntRange(min=1), help="Submissions to grade at a time. Default: one per core."
)
@click.option(
    "--time-limit", type=click.FloatRange(min=0.1), default=SECONDS, show_default=True,
    metavar="SECONDS", help="Limit per part on CPU time plus blocked time, without waits for a core.",
)  # fmt: skip
@click.option(
    "--memory", type=click.IntRange(256, 2**20), default=MEMORY_MIB, show_default=True, metavar="MIB",
    help="Limit on the virtual memory of each submission.",
)  # fmt: skip
@click.option(
    "-o", "--output", type=click.Path(path_type=Path, file_okay=False, writable=True), default="grades",
    show_default=True, help="Directory for grades.csv, grades.json and the failure pages.",
)  # fmt: skip
def grade_command(
    files: tuple[Path, ...], parts: list[Part], points: dict[str, int], runs: int, seed: int,
    jobs: int | None, time_limit: float, memory: int, output: Path,
) -> None:  # fmt: skip
    """Grade each FILE in its own process, and print one line per file.

    A part earns its points if all of its runs pass. Every selected part runs, even after an earlier one has
    failed. Grades do not depend on the order of the files, on --jobs or on the load of the host.

    This is not a security sandbox. Submissions run with your privileges: they can read and change your
    files, use the network and forge their own grade. Use a disposable container or virtual machine.

    Exit code: 0 if every file was graded, whatever its grade; 2 if grading failed.
    """
    rules = Rules({part.name: points.get(part.name, 1) for part in parts}, runs, seed, time_limit, memory)
    output.mkdir(parents=True, exist_ok=True)
    write_grades(_grade(files, rules, output, jobs), rules, output)
    click.echo(f"Wrote grades.csv, grades.json and the failure pages to {output}", err=True)


def _grade(files: tuple[Path, ...], rules: Rules, output: Path | None, jobs: int | None) -> list[Grade]:
    """Grade each distinct file, and print its line as soon as it is known."""
    unique = list({os.path.abspath(file): file for file in files}.values())
    grades: list[Grade] = []
    results = grade_all(unique, rules, output, jobs or os.cpu_count() or 1)
    with closing(results), ProgressBar("grading", len(unique)) as bar:
        for grade in results:
            grades.append(grade)
            bar.update(len(grades), f"{len(grades)} of {len(unique)} submissions graded")
            with bar.hidden():
                click.echo(grade.line())
    return grades
