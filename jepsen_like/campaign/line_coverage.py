"""Report the lines of ``core`` and ``net`` that no run of a campaign executed.

Each worker traces its runs with coverage.py, and each result carries the lines that were new to that worker.
The report covers only lines inside functions, because the others run at import. It omits directories that
simulated members do not use (``EXCLUDED``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby
from pathlib import Path
from types import CodeType, TracebackType
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from tercet import core

if TYPE_CHECKING:
    import coverage

__all__ = ["EXCLUDED", "LineTracer", "Uncovered", "as_text", "find_uncovered", "write_uncovered"]

EXCLUDED: Final = (
    "core/etcd/", "core/wire/proto/", "net/cli/ctl/", "net/flags/", "net/cli/cluster/", "net/process.py",
    "net/proxies/", "net/real/", "net/tls/", "net/client/bridges/", "net/common/portable.py",
)  # fmt: skip
_SHOWN: Final = 15  # files in the summary table
_OPTIMIZED: Final = 1  # ``co_flags`` bit that is set for functions, not for classes or modules


def _root() -> Path:
    """Return the directory that contains ``core`` and ``net``, with symbolic links resolved."""
    return Path(core.__file__).resolve().parent.parent


class LineTracer:
    """A reusable context manager that records executed lines. Use at most one per process.

    Raises:
        ValueError: coverage.py is not installed.
    """

    def __init__(self) -> None:
        try:
            import coverage
        except ImportError:
            raise ValueError("line coverage needs coverage.py: pip install 'coverage>=7.6'") from None
        self._root = _root()
        include = [f"{self._root / part}/*" for part in ("core", "net")]
        self._coverage: coverage.Coverage = coverage.Coverage(data_file=None, include=include)
        self._reported: dict[str, set[int]] = {}

    def __enter__(self) -> LineTracer:
        self._coverage.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._coverage.stop()

    def new_lines(self) -> dict[str, list[int]]:
        """Return the lines that no earlier call returned, keyed by path, such as ``core/machine.py``."""
        data, found = self._coverage.get_data(), {}
        for path in sorted(data.measured_files()):
            name = Path(path).relative_to(self._root).as_posix()
            reported = self._reported.setdefault(name, set())
            new = set(data.lines(path) or ()) - reported
            if new:
                reported |= new
                found[name] = sorted(new)
        return found


class HasCoverage(Protocol):
    """A run result with line coverage."""

    @property
    def lines(self) -> dict[str, list[int]]: ...


class Uncovered(NamedTuple):
    """The uncovered code of one file. ``lines`` excludes the lines of functions that were never entered."""

    path: str
    functions: list[str]  # name and line
    lines: list[int]
    total: int  # lines inside the file's functions


def find_uncovered(seen: Mapping[str, Iterable[int]]) -> list[Uncovered]:
    """Return the uncovered code per file, sorted by the number of functions never entered, descending."""
    root, found = _root(), []
    for path in sorted([*(root / "core").rglob("*.py"), *(root / "net").rglob("*.py")]):
        name = path.relative_to(root).as_posix()
        if name.startswith(EXCLUDED):
            continue
        known = set(seen.get(name, ()))
        row = Uncovered(name, [], [], 0)
        total = 0
        for function, first, lines in _functions(compile(path.read_bytes(), name, "exec"), ""):
            total += len(lines)
            if known.isdisjoint(lines):
                row.functions.append(f"{function}:{first}")
            else:
                row.lines.extend(sorted(lines - known))
        if row.functions or row.lines:
            found.append(row._replace(total=total))
    return sorted(found, key=lambda row: (-len(row.functions), -len(row.lines), row.path))


def _functions(code: CodeType, prefix: str) -> Iterator[tuple[str, int, set[int]]]:
    """Yield the name, first line and body lines of every function nested in ``code``."""
    for inner in code.co_consts:
        if not isinstance(inner, CodeType) or inner.co_name.startswith("<"):
            continue
        name = prefix + inner.co_name
        lines = _lines(inner)
        if inner.co_flags & _OPTIMIZED and lines and not _is_stub(inner, lines):
            yield name, inner.co_firstlineno, lines
        yield from _functions(inner, f"{name}.")


def _lines(code: CodeType) -> set[int]:
    """Return the lines of a function's body, including its comprehensions and lambdas."""
    lines = {line for _, _, line in code.co_lines() if line and line != code.co_firstlineno}
    for inner in code.co_consts:
        if isinstance(inner, CodeType) and inner.co_name.startswith("<"):
            lines |= _lines(inner)
    return lines


def _is_stub(code: CodeType, lines: set[int]) -> bool:
    """Return whether the body is only a docstring or an ellipsis, as in a protocol."""
    return len(lines) == 1 and not code.co_names and all(
        constant is None or isinstance(constant, str) for constant in code.co_consts
    )  # fmt: skip


def write_uncovered(outcomes: Iterable[HasCoverage], path: Path) -> list[str]:
    """Write the full report to ``path`` and return the summary lines."""
    seen: dict[str, set[int]] = {}
    for outcome in outcomes:
        for name, lines in outcome.lines.items():
            seen.setdefault(name, set()).update(lines)
    rows = find_uncovered(seen)
    path.write_text(as_text(rows), encoding="utf-8")
    return _as_table(rows, path)


def _ranges(lines: Iterable[int]) -> str:
    groups = groupby(enumerate(sorted(lines)), key=lambda pair: pair[1] - pair[0])
    runs = [[line for _, line in group] for _, group in groups]
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


def as_text(rows: Iterable[Uncovered]) -> str:
    """Return the full report: per file, the functions never entered and then the other uncovered lines."""
    parts = []
    for row in rows:
        part = row.path
        if row.functions:
            part += f"\n  never entered: {', '.join(row.functions)}"
        if row.lines:
            part += f"\n  never executed: {_ranges(row.lines)}"
        parts.append(part)
    return "\n\n".join(parts) + "\n"


def _as_table(rows: list[Uncovered], where: Path) -> list[str]:
    """Return the summary table. ``where`` is the path of the full report."""
    functions, lines = sum(len(row.functions) for row in rows), sum(len(row.lines) for row in rows)
    return [
        f"not covered in core and net: {functions} functions, and {lines} lines of other functions; see "
        f"{where}",
        f"{'functions':>9}{'lines':>7}",
        *(f"{len(row.functions):>9}{len(row.lines):>7}  {row.path}" for row in rows[:_SHOWN]),
    ]
