"""Stored seeds for tests that try seeds until a run shows a planted bug or another rare event.

``for seed in scan(range(1, 20))`` yields the seed stored in ``tests/seeds.json`` first, and then the others.
A change to simulated code can invalidate a stored seed. That costs time, but fails no test.
``python -m tests.tools generate seeds`` stores the last seed that each passing test took from its scan.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.paths import TESTS

FILE = TESTS / "seeds.json"

#: The type of the ``scan`` fixture.
Scan = Callable[[range], Iterator[int]]


class StoredSeeds:
    """The plugin that provides the ``scan`` fixture and implements ``--store-seeds``."""

    def __init__(self, config: pytest.Config, file: Path = FILE) -> None:
        self._config, self._file = config, file
        self._stored: dict[str, int] = json.loads(file.read_text())
        self._successful: dict[str, int] = {}

    @pytest.fixture
    def scan(self, request: pytest.FixtureRequest) -> Scan:
        """Return a function that yields the given seeds, starting with this test's stored seed."""
        stored = self._stored.get(request.node.nodeid)

        def stored_first(seeds: range) -> Iterator[int]:
            for seed in sorted(seeds, key=lambda seed: seed != stored):
                request.node.user_properties.append(("seed", seed))  # reports carry it out of a worker
                yield seed

        return stored_first

    def pytest_configure(self, config: pytest.Config) -> None:
        config.addinivalue_line(
            "markers", "scan: set on each test with that fixture, for `python -m tests.tools generate seeds`"
        )

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        if "scan" in getattr(item, "fixturenames", ()):
            item.add_marker("scan")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        seed = dict(report.user_properties).get("seed")
        if report.when == "call" and report.passed and isinstance(seed, int):
            self._successful[report.nodeid] = seed

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if hasattr(self._config, "workerinput"):
            return
        if self._config.getoption("--store-seeds"):
            seeds = {test: seed for test, seed in self._stored.items() if self._exists(test)}
            self._file.write_text(json.dumps(seeds | self._successful, indent=0, sort_keys=True) + "\n")
        elif stale := len(self._successful.items() - self._stored.items()):
            terminalreporter.line(
                f"missing or outdated stored seeds: {stale}; run `python -m tests.tools generate seeds`"
            )

    def _exists(self, test: str) -> bool:
        name, _, function = test.partition("[")[0].partition("::")
        path = self._config.rootpath / name
        return path.exists() and f"def {function}(" in path.read_text()
