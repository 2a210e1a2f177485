"""Only a test that fails because of a mutant kills it. These handwritten mutants need no mutmut."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.support.paths import ROOT
from tests.tools.mutate import command
from tests.tools.mutate.areas import AREAS, Area
from tests.tools.mutate.source import Mutant, Source, operand_omissions

TESTS = """
from tercet.core.lease.lessor import minimum_ttl

calls = []

def test_always_fails():
    assert minimum_ttl(2000) == 0

def test_first():
    calls.append(minimum_ttl(2000))

def test_fails_after_the_first():
    assert not calls

def test_value():
    assert minimum_ttl(2000) == 3
"""

PROGRAM = """
import ast, sys
from pathlib import Path
from tests.tools.mutate.coverage_map import CoverageMap
from tests.tools.mutate.runner import Outcome, Runner
from tests.tools.mutate.source import Mutant, Source
from tests.tools.mutate.verdict import check_mutant

source = Source("core/lease/lessor.py")

def work(runner):
    coverage = CoverageMap(runner, [source], Path(sys.argv[1]))
    print(len(coverage.tests_of(source, "minimum_ttl", 0)), len(coverage.tests_of(source, "Lessor.grant", 0)))
    before = ast.unparse(source.functions["minimum_ttl"].statements[0])
    tests = dict.fromkeys(runner.items, Outcome("passed", 0))
    for after in ("return 4", "return 3", "__import__('os')._exit(0)"):
        mutant = Mutant("id", source.path, 1, "minimum_ttl", 0, before, after)
        print(str(check_mutant(runner, source, mutant, tests, budget=60).killed_by).split("::")[-1])

Runner(work).main([sys.argv[1]])
"""


@pytest.mark.costly
def test_broken_and_order_dependent_tests_kill_no_mutant(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text(TESTS)
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, tmp_path], cwd=ROOT, text=True)
    assert output.strip().splitlines() == ["3 0", "test_value", "None", "test_first"]


def test_diff_covers_every_package_and_no_match_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compared: list[str] = []
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr(command, "AREAS", dict.fromkeys(AREAS, Area("core/lease", "")))
    monkeypatch.setattr(command, "_changed_lines", lambda _, path: compared.append(path))
    result = CliRunner().invoke(command.main, ["--diff", "HEAD", "--cache", str(tmp_path)])
    assert "net/member.py" in compared
    assert result.exit_code == 1 and "no mutant matches" in result.output


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a and b and c", {"b and c", "a and c", "a and b"}),
        ("not (a and b or c)", {"not c", "not (a and b)", "not (b or c)", "not (a or c)"}),
        ("return f(a or b)", {"return f(a)", "return f(b)"}),
        ("f'{a or b}' < c", set()),
    ],
)
def test_omission_of_an_operand_keeps_the_others_and_their_grouping(text: str, expected: set[str]) -> None:
    [statement] = ast.parse(text).body
    assert set(operand_omissions(statement)) == expected


def test_operands_selects_only_the_omissions_of_an_operand(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def mutants(source: Source, _: Path) -> list[Mutant]:
        function = "TlsSettings.usable"
        before = ast.unparse(source.functions[function].statements[-1])
        changes = [before.partition(" or ")[0], before.replace(" or ", " and "), "pass"]
        return [Mutant(after, source.path, 1, function, -1, before, after) for after in changes]

    monkeypatch.chdir(ROOT)
    monkeypatch.setattr(command, "AREAS", dict.fromkeys(AREAS, Area("net/tls/settings.py", "")))
    monkeypatch.setattr(command, "_mutants", mutants)
    monkeypatch.setattr(command, "Runner", lambda _: sys.exit())
    for options, count in (([], 3), (["--operands"], 1)):
        result = CliRunner().invoke(command.main, [*options, "--cache", str(tmp_path)])
        assert f"{count} mutants match" in result.output


def test_each_pattern_of_an_area_matches_a_path() -> None:
    patterns = [pattern for area in AREAS.values() for field in area for pattern in field.split()]
    assert [pattern for pattern in patterns if not any(ROOT.glob(pattern))] == []
