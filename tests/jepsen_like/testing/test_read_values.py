"""A report on a class marks the failed and late writes of the values that were read, and no other calls."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from tercet.jepsen_like import check_command
from tercet.jepsen_like.checkers.evidence import SHOWN_WRITES_MAX
from tercet.jepsen_like.testing.history import _Call
from tercet.jepsen_like.testing.read_values import excluded_writers

#: The outcome of a call, and its arguments.
Step = tuple[Any, ...]


def txn(outcome: str, *steps: list[object]) -> Step:
    return outcome, list(steps)


def marked(before: list[Step], arguments: list[Any], result: object, after: list[Step]) -> list[Step]:
    """Return the marked calls of a sequential history, with a read between ``before`` and ``after``."""
    steps = [*before, ("ok", *arguments), *after]
    calls = [
        _Call("", "call", step[1:], {}, invoke=2 * number, returned=2 * number + 1, outcome=step[0])
        for number, step in enumerate(steps)
    ]
    reader = calls[len(before)]
    reader.result = result
    return [steps[index] for index in excluded_writers(calls, reader)]


@pytest.mark.parametrize("value", [77, 1, 2, "text"])
@pytest.mark.parametrize("is_late", [False, True])
def test_only_the_write_of_the_value_to_its_key_is_marked(value: object, is_late: bool) -> None:
    unrelated = [
        txn("ok", ["w", 2, value]),
        txn("ok", ["r", 1, None], ["w", 3, value]),
        *[txn("fail", ["r", 1, None]), txn("fail", ["r", value, None]), txn("fail", ["w", 1, 5])] * 12,
    ]
    write = txn("ok" if is_late else "fail", ["r", 3, None], ["w", 1, value])
    before = unrelated if is_late else [write, *unrelated]
    after = [*unrelated, write] if is_late else unrelated
    assert marked(before, [[["r", 1, None]]], [["r", 1, value]], after) == [write]


@pytest.mark.parametrize(
    ("write", "arguments", "result"),
    [
        (("fail", 77), [], 77),
        (("fail", "key", 77), ["key"], 77),
        (("fail", 1, 1), [1], 1),
        (("fail", 77), [77, 78], [77, 78]),  # a successful cas in a file
        (("fail", {"key": 1, "value": 77}), [{"key": 1}], {"key": 1, "value": 77}),
        (txn("fail", ["append", 1, 77]), [[["r", 1, None]]], [["r", 1, [3, 77]]]),
        (txn("fail", ["w", 1, 2]), [[["r", 1, None], ["r", 2, None]]], [["r", 1, 2], ["r", 2, None]]),
    ],
)
def test_write_is_found_for_each_shape_of_a_read(write: Step, arguments: list[Any], result: object) -> None:
    assert marked([write, ("fail", {"other": 5})], arguments, result, []) == [write]


def test_read_of_nothing_marks_no_call() -> None:
    read: list[object] = ["r", 1, None]
    assert marked([txn("fail", read), txn("fail", ["w", 1, 5])], [[read]], [read], [txn("ok", read)]) == []


def test_writes_of_an_explained_value_do_not_displace_the_decisive_one() -> None:
    failed = txn("fail", ["append", 1, 3])
    before = [txn("ok", ["append", 1, 3]), *[failed] * 30]
    late = txn("ok", ["append", 1, 77])
    after = [*[txn("ok", ["append", 1, 3])] * 30, late]
    writes = marked(before, [[["r", 1, None]]], [["r", 1, [3, 77]]], after)
    assert writes == [late, *[failed] * (SHOWN_WRITES_MAX - 1)]


STORE = """
class Store:
    def __init__(self):
        self.rows = {}

    def txn(self, steps):
        self.rows.update((key, value) for kind, key, value in steps if kind == "w")
        return [[kind, key, self.rows.get(key)] for kind, key, _ in steps]
"""


@pytest.mark.parametrize("is_late", [False, True])
def test_story_of_a_file_marks_the_decisive_write(tmp_path: Path, is_late: bool) -> None:
    def call(outcome: str, step: str, result: str = "") -> str:
        event = "{{:process 0, :type :{}, :f :txn, :value [{}]}}\n"
        return event.format("invoke", step) + event.format(outcome, result or step)

    others = "".join(call("ok", f"[:w 2 {value}]") + call("fail", "[:r 2 nil]") for value in range(60, 90))
    read = others + call("ok", "[:r 1 nil]", "[:r 1 77]") + others
    history = read + call("ok", "[:w 1 77]") if is_late else call("fail", "[:w 1 77]") + read
    (tmp_path / "history.edn").write_text(history)
    (tmp_path / "store.py").write_text(STORE)
    arguments = ["--model", f"{tmp_path}/store.py:Store", f"{tmp_path}/history.edn"]
    output = CliRunner().invoke(check_command.check, arguments).stdout
    marked_lines = "\n".join(line for line in output.splitlines() if line.startswith(">"))
    assert "[:w 1 77]" in marked_lines, output
    assert "[:r 1 77]" in marked_lines, output
    assert "[:r 2 nil]" not in marked_lines, output
