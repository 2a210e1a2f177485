"""Every constant duration in ``net`` that could end an attempt says why it need not follow from the timers.

A duration that follows from the timers or from a deadline is not a constant, so the search does not find it.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from tests.support.paths import ROOT

NET = ROOT / "net"
#: The name of a variable, a parameter or a function that holds or takes a duration, but not a rate.
DURATION = re.compile(
    r"(?i)(?!.*_per_).*((\b|_)seconds|(move_on|fail|ping)_after|^dial$"
    r"|(\b|_)(ms|ticks|timeout|interval|delay|backoff|sleep|wait|pause)(_max|_min|_initial)?$)"
)
#: The name of a duration that only delays the next attempt or the next round of periodic work.
PAUSE = re.compile(
    r"(?i)(.*_)?(poll|retry|pause|backoff|sweep|interval|cache|sleep)(_seconds|_ms)?(_max|_min|_initial)?"
)
#: These hold the defaults of flags, which the operator can change.
FLAG_DEFAULTS = {"config/member_config.py", "cli/ctl/settings.py"}
#: In these packages, the user can replace the default of a parameter.
API_PACKAGES = {"client", "embed"}


def is_constant(value: ast.expr | None) -> bool:
    """Return whether an expression is a positive number, is computed from numbers, or is limited by one."""
    match value:
        case ast.Constant(number):
            return isinstance(number, int | float) and not isinstance(number, bool) and number > 0
        case ast.BinOp(left, _, right):
            return is_constant(left) and is_constant(right)
        case ast.Tuple(items) | ast.Call(ast.Name("min"), items):
            return any(map(is_constant, items))
    return False


def named_values(node: ast.AST) -> Iterator[tuple[str, ast.expr | None]]:
    """Yield the values that a node assigns or passes, each with the name of its variable or function."""
    match node:
        case ast.Assign([target], value) | ast.AnnAssign(target, _, value):
            yield ast.unparse(target).rpartition(".")[2], value
        case ast.keyword(str(name), value):
            yield name, value
        case ast.Call(function, [first, *_]):
            yield ast.unparse(function).rpartition(".")[2], first
        case ast.arguments():
            positional = zip(reversed(node.posonlyargs + node.args), reversed(node.defaults), strict=False)
            for parameter, default in (*positional, *zip(node.kwonlyargs, node.kw_defaults, strict=True)):
                yield parameter.arg, default


def has_reason(lines: list[str], index: int) -> bool:
    """Return whether a line, or the comment directly above it, contains "Fixed:"."""
    while "Fixed:" not in lines[index]:
        index -= 1
        if index < 0 or not lines[index].lstrip().startswith("#"):
            return False
    return True


def unexplained_durations(source: str, *, is_api: bool = False) -> list[int]:
    """Return the numbers of the lines with a constant duration that needs a reason and has none."""
    lines = source.splitlines()
    numbers = set()
    for node in ast.walk(ast.parse(source)):
        if is_api and isinstance(node, ast.arguments):
            continue
        for name, value in named_values(node):
            if value and is_constant(value) and DURATION.match(name) and not PAUSE.fullmatch(name):
                numbers.add(value.lineno)
    return sorted(number for number in numbers if not has_reason(lines, number - 1))


@pytest.mark.costly
def test_constant_durations_have_a_reason() -> None:
    places = [
        f"net/{path.relative_to(NET)}:{number}"
        for path in sorted(NET.rglob("*.py"))
        if path.relative_to(NET).as_posix() not in FLAG_DEFAULTS
        for number in unexplained_durations(
            path.read_text(), is_api=path.relative_to(NET).parts[0] in API_PACKAGES
        )
    ]
    assert not places, (
        "derive these durations from the timers or a deadline, or add a comment 'Fixed: REASON'; "
        "see 'Add a timeout' in net/README.md:\n" + "\n".join(places)
    )


@pytest.mark.parametrize(
    "line",
    [
        "CALL_SECONDS: Final = 2 * 60",
        "RETRY_TICKS = 3",
        "POLL_TIMEOUT_SECONDS = 3",
        "clock.timeout(min(left, 0.5))",
        "call(timeout=1)",
        "def call(request, timeout=1.0): ...",
    ],
)
def test_search_finds_a_constant_duration_unless_it_has_a_reason(line: str) -> None:
    assert unexplained_durations(f"# A comment.\n{line}") == [2]
    assert unexplained_durations(f"# Fixed: a reason.\n{line}") == []


@pytest.mark.parametrize("line", ["_POLL_SECONDS = 0.1", "SEND_RETRY_SECONDS_MAX = 1", "clock.sleep(0.1)"])
def test_pause_needs_no_reason(line: str) -> None:
    assert unexplained_durations(line) == []


def test_api_needs_a_reason_except_for_the_default_of_a_parameter() -> None:
    assert unexplained_durations("def connect(timeout=5.0):\n    call(timeout=1)", is_api=True) == [2]
