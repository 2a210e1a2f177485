"""Recorded durations of test files, which start the longest files first.

``durations.json`` has the seconds of each file. The ecosystem tests of a file count separately, because
they run separately. Outdated durations change only the order of the tests.
"""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.paths import TESTS

FILE = TESTS / "durations.json"
#: The seconds assumed for a new file. If it is long and started last, it would run alone at the end.
_UNKNOWN = 20


def _key(nodeid: str, ecosystem: bool) -> str:
    return nodeid.partition("::")[0] + (" ecosystem" if ecosystem else "")


class Durations:
    """The plugin that orders test files for pytest-xdist and implements ``--store-durations``."""

    def __init__(self, config: pytest.Config, file: Path = FILE) -> None:
        self._config, self._file = config, file
        self._stored: dict[str, int] = json.loads(file.read_text())
        self._measured: dict[str, float] = defaultdict(float)

    @pytest.hookimpl(trylast=True)  # after pytest has ordered the tests of a file by their fixtures
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        def seconds(item: pytest.Item) -> int:
            key = _key(item.nodeid, bool(item.get_closest_marker("ecosystem")))
            return self._stored.get(key, _UNKNOWN)

        if hasattr(self._config, "workerinput") and self._config.getoption("--shuffle") is None:
            items.sort(key=seconds, reverse=True)  # stable, so the order within a file remains

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._measured[_key(report.nodeid, "ecosystem" in report.keywords)] += report.duration

    def pytest_sessionfinish(self) -> None:
        if self._config.getoption("--store-durations") and not hasattr(self._config, "workerinput"):
            durations = {
                key: round(seconds)
                for key, seconds in (self._stored | self._measured).items()
                if (self._config.rootpath / key.split()[0]).exists()
            }
            self._file.write_text(json.dumps(durations, indent=0, sort_keys=True) + "\n")
