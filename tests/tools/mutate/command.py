"""``python -m tests.tools mutate``: mutation testing (DeMillo, Lipton and Sayward, 1978)."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterable, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import click
import msgspec

from ..programs import VENV, Arguments, make
from .areas import AREAS
from .coverage_map import CoverageMap, store
from .runner import Runner
from .source import Mutant, Source, digest
from .verdict import Result, check_mutant
from tests.support.paths import ROOT

_PACKAGES: Final = ("core/", "net/", "sim/", "jepsen_like/", "reports/")
_RESULTS_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)


def _expand(patterns: Iterable[str]) -> list[str]:
    """Return the paths that match the patterns of some areas, without those inside another one."""
    paths = {path for field in patterns for pattern in field.split() for path in ROOT.glob(pattern)}
    return sorted(str(path) for path in paths if paths.isdisjoint(path.parents))


def _modules_in(paths: Iterable[str]) -> list[str]:
    modules = set()
    for path in map(Path, paths):
        for file in path.rglob("*.py") if path.is_dir() else [path]:
            module = os.path.relpath(file.resolve(), ROOT)
            if not module.startswith(_PACKAGES) or file.suffix != ".py":
                raise click.UsageError(f"{file} is not a module in one of {', '.join(_PACKAGES)}")
            modules.add(module)
    return sorted(modules)


def _changed_lines(commit: str, path: str) -> set[int]:
    diff = subprocess.run(
        ["git", "diff", "--no-color", "-U0", commit, "--", path], capture_output=True, text=True
    )
    if diff.returncode:
        raise click.UsageError(diff.stderr.strip())
    hunks = re.findall(r"^@@ \S+ \+(\d+),?(\d*)", diff.stdout, re.MULTILINE)
    return {int(start) + offset for start, count in hunks for offset in range(int(count or 1))}


def _mutants(source: Source, cache: Path) -> list[Mutant]:
    operators = [Path(__file__).with_name(name).read_bytes() for name in ("operators.py", "source.py")]
    cached = cache / f"mutants-{digest(source.path, source.digest, operators)}"
    if not cached.exists():
        if find_spec("mutmut") is None:
            make(f"{VENV}/mutmut/.installed")
            sys.path.append(str(ROOT / VENV / "mutmut/site-packages"))
        from .operators import mutants_of

        store(cached, list(mutants_of(source)))
    return msgspec.msgpack.decode(cached.read_bytes(), type=list[Mutant])


def _read(path: Path | None) -> dict[str, Result]:
    if path is None or not path.exists():
        return {}
    return {
        result.mutant.id: result for result in msgspec.json.Decoder(Result).decode_lines(path.read_bytes())
    }


def _report(results: Sequence[Result]) -> None:
    survivors = [result for result in results if not result.killed_by]
    for result in sorted(survivors, key=lambda result: (result.mutant.path, result.mutant.line)):
        click.echo(f"{result.summary()}\n- {result.mutant.before}\n+ {result.mutant.after}\n")
    seconds = sum(result.cpu_seconds for result in results)
    click.echo(
        f"{len(survivors)} of {len(results)} mutants survived; their tests took {seconds:.0f} CPU seconds"
    )


@click.command(context_settings={"show_default": True})
@click.argument("paths", nargs=-1, type=click.Path(exists=True))
@click.option("--area", "area_names", multiple=True, type=click.Choice(list(AREAS)), default=list(AREAS),
              show_default="all", help="Take the code and the tests of this area. Repeatable.")  # fmt: skip
@click.option("--diff", metavar="COMMIT", help="Only the statements that have changed since COMMIT.")
@click.option("--operands", is_flag=True, help="Only the mutants that omit an operand of `and` or `or`.")
@click.option("--survivors", type=_RESULTS_FILE, help="Only the survivors in these earlier results.")
@click.option("--exclude", type=_RESULTS_FILE, help="Omit the mutants in these earlier results.")
@click.option("--sample", type=click.IntRange(min=1), help="Draw this many of the mutants at random.")
@click.option("--seed", default=1, help="The seed of the sample.")
@click.option("--tests", multiple=True, metavar="PATH", help="Replace the tests of the areas. Repeatable.")
@click.option("--cpu-seconds", type=click.FloatRange(min=1), default=12, help="For the tests of one mutant.")
@click.option("--results", type=click.Path(dir_okay=False, path_type=Path),
              help="Append the results as JSON lines, and skip the mutants that the file has.")  # fmt: skip
@click.option("--cache", type=click.Path(file_okay=False, path_type=Path), default="build/mutate",
              help="The directory that records which tests execute each statement.")  # fmt: skip
def main(
    paths: Arguments,
    area_names: Arguments,
    diff: str | None,
    operands: bool,
    survivors: Path | None,
    exclude: Path | None,
    sample: int | None,
    seed: int,
    tests: Arguments,
    cpu_seconds: float,
    results: Path | None,
    cache: Path,
) -> None:
    """Change one statement at a time in PATHS, and print the changes that fail no test.

    The default is the code of the areas. With --diff, it is every changed module. For code outside the
    areas, name the tests with --tests.
    """
    cache.mkdir(parents=True, exist_ok=True)
    areas = [AREAS[name] for name in area_names]
    scope = _modules_in(_expand(area.code for area in AREAS.values()))
    if diff is None:
        selected = _modules_in(paths or _expand(area.code for area in areas))
    else:
        selected = [path for path in _modules_in(paths or _PACKAGES) if _changed_lines(diff, path)]
    # The map always covers all areas, so that a run on another of their modules can use the cache.
    sources = {path: Source(path) for path in sorted({*scope, *selected})}
    mutants: list[Mutant] = []
    for path in selected:
        source = sources[path]
        if diff is None:
            mutants += _mutants(source, cache)
        else:
            changed = _changed_lines(diff, path)
            mutants += [mutant for mutant in _mutants(source, cache) if changed & source.lines_of(mutant)]
    if operands:
        mutants = [mutant for mutant in mutants if sources[mutant.path].omits_operand(mutant)]
    if not mutants:
        raise click.ClickException("no mutant matches: select or change a statement inside a function")
    if survivors:
        surviving = {mutant_id for mutant_id, result in _read(survivors).items() if not result.killed_by}
        mutants = [mutant for mutant in mutants if mutant.id in surviving]
    excluded = _read(exclude)
    mutants = [mutant for mutant in mutants if mutant.id not in excluded]
    click.echo(f"{len(mutants)} mutants match", err=True)
    if sample:
        mutants = sorted(mutants, key=lambda mutant: digest(seed, mutant.id))[:sample]
    finished = _read(results)
    pending = [mutant for mutant in mutants if mutant.id not in finished]

    def run_pending(runner: Runner) -> None:
        """Store each result immediately, so that an interrupted run can resume."""
        coverage = CoverageMap(runner, list(sources.values()), cache)
        for number, mutant in enumerate(pending, 1):
            source = sources[mutant.path]
            candidates = coverage.tests_of(source, mutant.function, mutant.statement)
            result = check_mutant(runner, source, mutant, candidates, cpu_seconds)
            finished[mutant.id] = result
            click.echo(f"[{number}/{len(pending)}] {result.summary()}", err=True)
            if results:
                with results.open("ab") as file:
                    file.write(msgspec.json.encode(result) + b"\n")

    if pending:
        Runner(run_pending).main(tests or _expand(area.tests for area in areas))
    _report([finished[mutant.id] for mutant in mutants])
