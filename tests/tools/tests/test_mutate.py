"""Only a test that fails because of a mutant kills it. These handwritten mutants need no mutmut."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.support.paths import ROOT
from tests.tools.mutate import command
from tests.tools.mutate.areas import AREAS, Area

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


def test_each_pattern_of_an_area_matches_a_path() -> None:
    patterns = [pattern for area in AREAS.values() for field in area for pattern in field.split()]
    assert [pattern for pattern in patterns if not any(ROOT.glob(pattern))] == []
