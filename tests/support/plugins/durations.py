"""Recorded durations of test files, which start the longest files first.

``tests/durations.json`` has the seconds of each file in each tier. Outdated durations fail no test.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Generator

import pytest

from .tiers import tier_of
from tests.support.paths import TESTS

FILE = TESTS / "durations.json"
#: The seconds assumed for a new file. If it is long and started last, it would run alone at the end.
_UNKNOWN_SECONDS = 20

#: Seconds by tier and by the path of a test file, relative to the repository.
Table = dict[str, dict[str, float]]


def _file_of(nodeid: str) -> str:
    return nodeid.partition("::")[0]


class Durations:
    """The plugin that orders the files for pytest-xdist, and records their durations."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._is_worker = hasattr(config, "workerinput")
        self._stored: Table = json.loads(FILE.read_text())
        self._measured: Table = defaultdict(lambda: defaultdict(float))

    @pytest.hookimpl(trylast=True)  # after pytest has ordered the tests of a file by their fixtures
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        def seconds(item: pytest.Item) -> float:
            return self._stored.get(tier_of(item), {}).get(_file_of(item.nodeid), _UNKNOWN_SECONDS)

        if self._is_worker and self._config.getoption("--shuffle") is None:
            items.sort(key=seconds, reverse=True)  # stable, so the order within a file remains

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.tier = tier_of(item).value  # only reports reach the controller of pytest-xdist
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if hasattr(report, "tier"):  # pytest-xdist itself reports the test of a worker that has crashed
            self._measured[report.tier][_file_of(report.nodeid)] += report.duration

    def pytest_sessionfinish(self) -> None:
        if self._is_worker or not self._config.getoption("--store-durations"):
            return
        # A measured tier is replaced whole, so that it keeps no file whose tests have left it.
        table = self._stored | {
            tier: {file: round(seconds, 1) for file, seconds in seconds_by_file.items()}
            for tier, seconds_by_file in self._measured.items()
        }
        FILE.write_text(json.dumps(table, indent=0, sort_keys=True) + "\n")
