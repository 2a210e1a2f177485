"""``--shuffle SEED`` runs the files, and the tests of each file, in a random order.

The position of a test depends only on the seed and its name. Any selection of the tests therefore keeps its
order, which helps to find the earlier test that causes a failure.
"""

from __future__ import annotations

from random import Random

import pytest


class Shuffle:
    """The plugin that implements ``--shuffle``."""

    def __init__(self, seed: int) -> None:
        self._seed = seed

    @pytest.hookimpl(tryfirst=True)  # before pytest groups the tests of a file by their fixtures
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items.sort(key=self._position)

    def _position(self, item: pytest.Item) -> tuple[float, float]:
        file = item.nodeid.partition("::")[0]
        return Random(f"{self._seed} {file}").random(), Random(f"{self._seed} {item.nodeid}").random()

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.line(f"the tests ran in the order of --shuffle={self._seed}")
