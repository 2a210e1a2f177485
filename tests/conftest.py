"""Shared test configuration: the plugins of ``tests/support/plugins``, and the settings of Hypothesis.

Property tests have no deadline, so results do not depend on the speed of the host. They are derandomized in
continuous integration and use new random examples elsewhere.
"""

from __future__ import annotations

import gc
import os
import signal

import hypothesis
import pytest

from tercet.sim.search.hypothesis_calls import freeze_heap

from tests.support.paths import TOOLS
from tests.support.plugins.durations import Durations
from tests.support.plugins.leaks import LeakCheck
from tests.support.plugins.ports import DefaultPortCheck
from tests.support.plugins.seeds import StoredSeeds
from tests.support.plugins.shuffle import Shuffle
from tests.support.plugins.software import NeededSoftware
from tests.support.plugins.tiers import Tier, Tiers

#: Groups of files that must not run concurrently. The first run documented commands verbatim on fixed ports.
#: The others start eight clusters at a time.
SERIAL = {
    "usual ports": ("tests/docs/test_readme.py", "tests/docs/test_runbooks.py"),
    "recorders": ("tests/golden/",),
}

_is_verbose = False

hypothesis.settings.register_profile(
    "tercet",
    deadline=None,
    print_blob=True,
    derandomize=os.environ.get("CI") == "true",
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("tercet")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=[tier.value for tier in Tier], help="run only the tests of one tier")
    parser.addoption(
        "--store-durations", action="store_true", help="replace the measured tiers in tests/durations.json"
    )
    parser.addoption("--store-seeds", action="store_true", help="update tests/seeds.json")
    parser.addoption("--shuffle", type=int, metavar="SEED", help="run the tests in a random order")


def pytest_configure(config: pytest.Config) -> None:
    global _is_verbose
    _is_verbose = config.get_verbosity() > 0
    config.pluginmanager.register(NeededSoftware())
    config.pluginmanager.register(Tiers())
    config.pluginmanager.register(Durations(config))
    config.pluginmanager.register(StoredSeeds(config))
    config.pluginmanager.register(LeakCheck())
    config.pluginmanager.register(DefaultPortCheck())
    if config.getoption("--shuffle") is not None:
        config.pluginmanager.register(Shuffle(config.getoption("--shuffle")))
    os.environ["PATH"] += f"{os.pathsep}{TOOLS / 'bin'}"
    # Treat SIGTERM like Ctrl-C, so that fixtures and context managers stop their servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # Background jobs of a shell ignore SIGINT, and child processes would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(tryfirst=True)  # before pytest-xdist reads the groups
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Group tests by file for pytest-xdist, because they share fixtures."""
    for item in items:
        group = next(
            (name for name, files in SERIAL.items() if item.nodeid.startswith(files)), str(item.path)
        )
        item.add_marker(pytest.mark.xdist_group(group))


@pytest.fixture(scope="module", autouse=True)
def _freeze_earlier_objects() -> None:
    """Keep the garbage collector from traversing all modules, items and reports again and again."""
    gc.collect()
    freeze_heap()


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Omit what each simulated test has covered, unless ``-v`` is given. It would bury the result."""
    if not _is_verbose:
        report.user_properties = [pair for pair in report.user_properties if pair[0] != "tercet summary"]


@pytest.fixture
def without_storms(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the searches of a test that is about their other runs make no storms."""
    monkeypatch.setattr("tercet.sim.search.tables.plan_storms", lambda *_: iter(()))
