"""Histories recorded by other projects get their known verdicts."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.jepsen_like.check_command import check
from tercet.jepsen_like.checkers.dispatch import check_history
from tercet.jepsen_like.checkers.linearizable import check_linearizable
from tercet.jepsen_like.checkers.models import MODELS
from tercet.jepsen_like.history.readers import read_history

DIRECTORY = Path(__file__).parent / "histories"
VERDICTS = json.loads((DIRECTORY / "verdicts.json").read_text())
STATUSES = {"linearizable": "valid", "illegal": "invalid"}


def test_every_recorded_history_has_a_verdict() -> None:
    files = {str(path.relative_to(DIRECTORY)) for path in DIRECTORY.glob("*/*")}
    assert files == set(VERDICTS)
    assert len(files) == 56


@pytest.mark.costly
@pytest.mark.parametrize("name", sorted(VERDICTS))
def test_recorded_history_gets_its_known_verdict(name: str) -> None:
    history = read_history((DIRECTORY / name).read_bytes())
    found = check_history(history)
    assert found.verdict == STATUSES[VERDICTS[name]]
    if found.verdict == "valid":
        assert found.checked == found.total == len(history)
        return
    assert found.core and found.checked < found.total
    model = MODELS[history.header.model]
    assert check_linearizable(found.core, model).verdict == "invalid", "the core must be invalid by itself"


@pytest.mark.costly
def test_recorded_histories_need_few_steps() -> None:
    steps = sum(check_history(read_history((DIRECTORY / n).read_bytes()), core=False).steps for n in VERDICTS)
    assert steps < 60_000  # about 0.5 µs per step


def test_check_exits_with_the_worst_verdict() -> None:
    def code(*names: str) -> int:
        return CliRunner().invoke(check, [str(DIRECTORY / name) for name in names]).exit_code

    assert code("kv/c01-ok.txt") == 0
    assert code("kv/c01-ok.txt", "kv/c01-bad.txt") == 1
    assert code("kv/c01-ok.txt", "verdicts.json") == 2
    assert code("kv/no-such-file.txt") == 2


def test_check_marks_the_failing_core() -> None:
    result = CliRunner().invoke(check, [str(DIRECTORY / "kv/c01-bad.txt")])
    first, second, violation = (line for line in result.output.splitlines() if line.startswith(">"))
    assert "append 7 'x 0 3 y'" in first and "get 7" in second and "VIOLATION" in violation


def test_check_json_prints_one_object_per_line() -> None:
    result = CliRunner().invoke(check, ["--json", str(DIRECTORY / "kv")])
    rows = [json.loads(line) for line in result.output.splitlines()]
    assert [row["verdict"]["verdict"] for row in rows] == ["invalid", "valid", "invalid", "valid"]
    assert all(row["cpu_seconds"] >= 0 for row in rows)
