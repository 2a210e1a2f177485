"""The results of a workload file keep their types, can be stored, and identify the calls of a story."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from tercet.jepsen_like.campaign.plan import Plan, Record, RunResult, run_plan, timeline_of
from tercet.jepsen_like.checkers.named_calls import named_calls
from tercet.jepsen_like.history.format import Operation, Term, decode, encode
from tercet.jepsen_like.workloads.user_results import stored_form

ALL_TYPES = """
import dataclasses, enum, threading

@dataclasses.dataclass
class Ticket:
    number: int

class Color(enum.IntEnum):
    RED = 1

class Mute:
    def __str__(self): raise OSError

VALUES = [0, True, "a", None, (1, "b"), 1.5, b"x", [1], {"a": {2}}, (True,), ((1,),), Ticket(3), Color.RED,
          2**70, "\\udc80", threading.Lock(), Mute()]
returned = []
shared = []

async def client(db, rng):
    if len(returned) < len(VALUES):
        returned.append(VALUES[len(returned)])
        return returned[-1]
    shared.append(0)
    return shared

async def check(db): ...

def check_operations(calls):
    results = [call.result for call in calls if call.f == "client"]
    assert [(type(one), one) for one in results[:len(VALUES)]] == [(type(one), one) for one in VALUES]
    assert results[len(VALUES):][:2] == [[0], [0, 0]]
"""
TICKETS = """
async def client(db, rng):
    number = int(await db.get("next") or 100)
    await db.put("next", str(number + 1))
    return number

async def check(db): ...

def check_operations(calls):
    tickets = [call.result for call in calls if call.f == "client"]
    twice = [ticket for ticket in tickets if tickets.count(ticket) > 1]
    return %s
"""


def run_file(tmp_path: Path, source: str, clients: int) -> tuple[RunResult, Record]:
    file = tmp_path / "own.py"
    file.write_text(source)
    plan = Plan(seed=1, nodes=1, seconds=0.5, clients=clients, pause_ms=20, workloads=(str(file),))
    return run_plan(plan, explains=True)


@pytest.mark.costly
def test_checker_gets_the_returned_values_and_the_history_stores_them_or_their_text(tmp_path: Path) -> None:
    outcome, record = run_file(tmp_path, ALL_TYPES, clients=1)
    assert outcome.verdict == "valid", outcome.reason
    stored = decode(encode(record.history))
    assert stored == record.history
    assert msgspec.json.encode(stored.operations)
    results = [call.result for call in stored.operations]
    assert results[:7] == [0, True, "a", None, (1, "b"), Term("1.5"), Term("b'x'")]
    assert Term("<Mute, whose text raises OSError>") in results and "0x" not in str(results)


@pytest.mark.costly
@pytest.mark.parametrize(("text", "is_named"), [('f"{twice[0]} was drawn twice"', True), ('"wrong"', False)])
def test_story_marks_the_calls_that_the_check_names_and_blames_no_client(
    text: str, is_named: bool, tmp_path: Path
) -> None:
    outcome, record = run_file(tmp_path, TICKETS % text, clients=3)
    lines = timeline_of(outcome, record.history, record.verdict).lines(record.result, record.recorded)
    marked = [line for line in lines if line.startswith(">") and "client -> 100" in line]
    assert len(marked) >= 2 if is_named else not marked
    assert not outcome.violations[0].host and "c1" not in outcome.reason
    assert "c2 > n1" in "".join(lines) and "c3 > n1" in "".join(lines)


@pytest.mark.parametrize(("text", "results", "positions"), [
    ("ticket 3 was drawn twice.", [3, 13, 3, 30, None], [0, 2]),
    ("twice: [13, 0]", [3, 13, 0], [1, 2]),
    ("3.5, -3 and job-3 follow 4.", [3, 5, 4], [2]),
    ("AssertionError: 7 at own.py:12: assert count == 1", [12, 1, 7], [2]),
    ("job-7 ran twice", [("job-7", "a"), ("job-8", "a"), {"id": "job-7"}], [0, 2]),
    ("'ada' has paid twice", ["ada has paid", "bob has paid"], [0]),
    ("Operation(process=0, f='client', invoke=1000001, result=0)", [0, 0, 0], [1]),
    ("0 and 9", [0] * 50 + [9], [0, 1, 2, 3, 50]),
    ("the result is None", [None, ""], []),
])  # fmt: skip
def test_calls_are_found_by_the_values_in_a_text(
    text: str, results: list[object], positions: list[int]
) -> None:
    calls = [
        Operation(0, "client", 1_000_000 + position, result=stored_form(result))
        for position, result in enumerate(results)
    ]
    assert named_calls(text, calls) == [calls[position] for position in positions]
