"""Record which tests execute each statement, and choose the tests of a mutant.

The cache has an entry for each version of a test file, so checkouts can share it. An outdated entry can let a
mutant survive, but cannot kill one.
"""

from __future__ import annotations

import ast
import mmap
import os
import re
from collections import defaultdict, deque
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click
import msgspec

from .runner import Outcome, Runner
from .source import Source, digest

#: The map has only what a test executes within this CPU time.
_RECORDED_SECONDS: Final = 2


class _FunctionCoverage(msgspec.Struct):
    digest: str
    tests: dict[int, list[int]]  # by statement, indexes into ``_Entry.tests``


class _Entry(msgspec.Struct):
    tests: list[tuple[str, Outcome]]
    modules: dict[str, dict[str, _FunctionCoverage]]  # by path and function

    def tests_of(self, source: Source, name: str, statement: int) -> list[int]:
        """Return the tests of a statement. If it may be new, return those of its function or its module."""
        module = self.modules[source.path]
        function = module.get(name)
        if function is None:
            return sorted({test for other in module.values() for test in other.tests.get(0, [])})
        is_unchanged = function.digest == source.functions[name].digest
        return function.tests.get(statement if is_unchanged else 0, [])


def store(path: Path, value: object) -> None:
    """Write a file of the cache atomically."""
    temporary = path.with_suffix(f".{os.getpid()}")
    temporary.write_bytes(msgspec.msgpack.encode(value))
    temporary.replace(path)


class CoverageMap:
    """The coverage of ``sources`` by the runner's tests. The constructor runs those that ``cache`` lacks."""

    def __init__(self, runner: Runner, sources: Sequence[Source], cache: Path) -> None:
        files = defaultdict(list)
        for test, item in runner.items.items():
            files[item.path].append(test)
        self._entries: dict[Path, _Entry] = {}
        recorder = None
        for number, (file, tests) in enumerate(files.items(), 1):
            cached = cache / f"{file.stem}-{digest(file.read_bytes(), sorted(tests))}"
            entry = msgspec.msgpack.decode(cached.read_bytes(), type=_Entry) if cached.exists() else None
            if entry is None or any(source.path not in entry.modules for source in sources):
                click.echo(f"[{number}/{len(files)}] recording {os.path.relpath(file)}", err=True)
                recorder = recorder or _Recorder(runner, sources)
                entry = recorder.record(tests)
                store(cached, entry)
            self._entries[file] = entry
        if recorder:
            for source in sources:
                source.restore()

    def tests_of(self, source: Source, function: str, statement: int) -> dict[str, Outcome]:
        """Return the tests of a statement, in the order in which to run them, with their recorded outcomes.

        Files share the time, as in weighted fair queuing, and so do the functions of a file. A file weighs
        more if it has the module's directory or name.
        """
        module = Path(source.path)
        ranked = []
        for file, entry in self._entries.items():
            weight = 1
            if file.parent.name in module.parts[1:]:
                weight *= 4
            if module.stem in file.stem:
                weight *= 4
            tests = [entry.tests[index] for index in entry.tests_of(source, function, statement)]
            by_function: dict[str, float] = defaultdict(float)
            queue = []
            for test, outcome in sorted(tests, key=lambda pair: pair[1].cpu_seconds):
                name = test.partition("[")[0]
                by_function[name] += outcome.cpu_seconds
                queue.append((by_function[name], test, outcome))
            elapsed = 0.0
            for _, test, outcome in sorted(queue):
                elapsed += outcome.cpu_seconds
                ranked.append((outcome.status == "stopped", elapsed / weight, test, outcome))
        return {test: outcome for _, _, test, outcome in sorted(ranked)}


class _Recorder:
    def __init__(self, runner: Runner, sources: Sequence[Source]) -> None:
        self._runner = runner
        self._sources = sources
        self._statements: list[tuple[str, str, int]] = []
        numbers: dict[ast.AST, int] = {}
        for source in sources:
            for name, function in source.functions.items():
                for index, statement in enumerate(function.statements):
                    numbers[statement] = len(self._statements)
                    self._statements.append((source.path, name, index))
        self._flags = mmap.mmap(-1, len(numbers))  # shared with the workers
        for source in sources:
            source.instrument(self._flags, numbers)

    def record(self, tests: Sequence[str]) -> _Entry:
        """Run the tests of one file, with a new worker after each that does not pass."""
        entry = _Entry([], {})
        for source in self._sources:
            functions = {
                name: _FunctionCoverage(function.digest, {}) for name, function in source.functions.items()
            }
            entry.modules[source.path] = functions
        remaining = deque(tests)
        while remaining:
            with self._runner.start(remaining) as worker:
                while remaining:
                    test = remaining.popleft()
                    self._flags[:] = bytes(len(self._flags))
                    outcome = worker.run_next(_RECORDED_SECONDS)
                    if outcome.status == "failed":
                        click.echo(f"{test} fails without a mutant: {outcome.message}", err=True)
                    for flag in re.finditer(b"\x01", self._flags[:]):
                        path, name, index = self._statements[flag.start()]
                        entry.modules[path][name].tests.setdefault(index, []).append(len(entry.tests))
                    entry.tests.append((test, outcome))
                    if outcome.status != "passed":
                        break
        return entry
