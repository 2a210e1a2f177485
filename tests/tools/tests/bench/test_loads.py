"""The comparison of ordinary loads runs its programs, counts their requests, and marks regressions."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from tests.tools.bench import load_programs
from tests.tools.bench.loads import Result, main, regressions


def figures(p99: float, failures: int = 0) -> Result:
    return {"median ms": 1, "p99 ms": p99, "requests": 1, "failures": failures}


@pytest.mark.costly
@pytest.mark.parametrize("load", load_programs.LOADS)
def test_load_runs_without_failures(load: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load_programs, "_SAMPLES", 4)
    result = load_programs.measure(load, tasks=2, seed=1)
    assert result["failures"] == 0
    assert result["median ms"] > 0
    assert result["requests"] > 0


@pytest.mark.costly
def test_command_reports_one_request_for_each_get() -> None:
    result = CliRunner().invoke(main, ["--load=get", "--tasks=1"])
    assert result.exit_code == 0
    assert result.stdout.split()[-2:] == ["1.00", "0"]


@pytest.mark.parametrize(
    ("argument", "message"), [("--load=none", "no load matches"), ("no-commit", "is not a commit")]
)
def test_command_rejects_unknown_names(argument: str, message: str) -> None:
    assert message in CliRunner().invoke(main, [argument]).stderr


@pytest.mark.parametrize(
    ("result", "earlier", "expected"),
    [
        (figures(11), [figures(10)], []),
        (figures(13), [figures(20), figures(10), "CPU limit"], ["p99 x1.30"]),
        (figures(13), [figures(10, failures=5)], []),
        (figures(10, failures=1), [figures(10)], ["failures"]),
        ("CPU limit", [figures(10)], ["CPU limit"]),
        ("CPU limit", ["CPU limit"], []),
        ("error", [], ["error"]),
    ],
)
def test_result_is_compared_with_the_best(result: Result, earlier: list[Result], expected: list[str]) -> None:
    assert regressions(result, earlier) == expected
