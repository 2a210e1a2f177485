"""The pytest plugin: simulated tests are replayed, and tests get a cluster of real processes.

Nothing of Tercet is imported before a test needs it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from tercet.jepsen_like.testing.local_cluster import LocalCluster, SpareCluster

__all__ = [
    "keep_asserts",
    "pytest_addoption",
    "pytest_itemcollected",
    "pytest_runtest_setup",
    "tercet_cluster",
    "tercet_spare_cluster",
]


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    keep_asserts(pluginmanager)
    group = parser.getgroup("tercet", "simulated tests (tercet.simulate)")
    group.addoption(
        "--tercet-replay",
        metavar="PLAN",
        help="run simulated tests with this seed and these faults only, as a failure prints them",
    )


def keep_asserts(manager: pytest.PytestPluginManager) -> None:
    """Take our modules off the list of those whose asserts pytest rewrites.

    It puts every module of a distribution with a plugin there; simulations take a quarter longer so.
    """
    hook: Any = manager.rewrite_hook
    if "tercet" in getattr(hook, "_must_rewrite", ()):
        hook._must_rewrite.remove("tercet")
        hook.mark_rewrite()  # forgets what it had concluded


def pytest_itemcollected(item: pytest.Item) -> None:
    test = getattr(item, "obj", None)
    if hasattr(test, "tercet_simulation"):
        from tercet.jepsen_like.testing.simulate import make_known

        make_known(getattr(test, "__func__", test))


def pytest_runtest_setup(item: pytest.Item) -> None:
    simulation = getattr(getattr(item, "obj", None), "tercet_simulation", None)
    if simulation is not None:
        simulation.replay = item.config.getoption("--tercet-replay")
        cache = getattr(item.config, "cache", None)  # None with -p no:cacheprovider
        simulation.folder = None if cache is None else cache.mkdir("tercet")


@pytest.fixture(scope="session")
def tercet_spare_cluster() -> Iterator[SpareCluster]:
    """What ``tercet_cluster`` is lent from."""
    from tercet.jepsen_like.testing.local_cluster import SpareCluster

    spare = SpareCluster()
    yield spare
    spare.close()


@pytest.fixture
def tercet_cluster(tercet_spare_cluster: SpareCluster) -> Iterator[LocalCluster]:
    """Three members as real processes on free ports, without keys: ``tercet_cluster.endpoints``.

    ``cut``, ``pause`` and ``crash`` break something, in a ``with`` block or until the test ends.
    """
    with tercet_spare_cluster.lend() as cluster:
        yield cluster
