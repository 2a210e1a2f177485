"""Shared test configuration: markers, required external programs and Hypothesis settings.

``@pytest.mark.needs("etcdctl")`` skips a test if the program is not installed. In continuous integration
(``CI=true``) the test fails instead, so that no test is skipped silently.

``make test`` installs only ``BASIC_PROGRAMS``. A test that needs any other program gets the marker
``ecosystem``, and ``make test-ecosystem`` runs it. So does a test with the marker ``costly``.

Property tests have no deadline, so results do not depend on the speed of the host. They are derandomized in
continuous integration and use new random examples elsewhere.
"""

from __future__ import annotations

import gc
import os
import shutil
import signal
from collections import Counter
from pathlib import Path

import hypothesis
import pytest

from tests.seeds import StoredSeeds
from tests.support.plugins.durations import Durations
from tests.support.plugins.leaks import LeakCheck
from tests.support.plugins.shuffle import Shuffle

#: The programs that `make test` installs.
BASIC_PROGRAMS = {"etcd", "etcdctl", "curl", "ip"}

#: Groups of files that must not run concurrently. The first run documented commands verbatim on fixed ports.
#: The others start eight clusters at a time.
SERIAL = {
    "usual ports": ("tests/docs/test_readme.py", "tests/docs/test_runbooks.py"),
    "recorders": ("tests/golden/",),
}

#: Marker -> description and the path prefixes of its tests. Tests with ``needs`` are also marked ``e2e``.
MARKERS = {
    "sim": ("tests of the simulator and campaigns", ("tests/sim/", "tests/jepsen_like/", "examples/")),
    "e2e": (
        "tests that start real servers, command-line programs or a browser",
        (
            "tests/e2e/",
            "tests/golden/",
            "tests/upstream/",
            "tests/docs/test_readme.py",
            "tests/docs/test_runbooks.py",
        ),
    ),
    "ecosystem": (
        "tests with software that `make test` does not install; platform fallbacks, guides and long searches",
        (
            "examples/",
            "tests/e2e/test_adoption.py",
            "tests/e2e/test_patroni.py",
            "tests/e2e/test_platforms.py",
            "tests/e2e/test_third_party_clients.py",
            "tests/golden/test_tercetctl_v2.py",
            "tests/jepsen_like/campaign/test_dask_pool.py",
            # These execute a whole guide.
            "tests/docs/test_deploy_guide.py",
            "tests/docs/test_examples.py",
            "tests/docs/test_find_a_bug.py",
            "tests/docs/test_runbooks.py",
            "tests/docs/test_tutorial.py",
            "tests/docs/test_web_application.py",
            # These run long searches.
            "tests/e2e/test_fuzz.py",
            "tests/jepsen_like/campaign/test_branch_coverage.py::test_campaign_",
            "tests/jepsen_like/campaign/test_campaign.py",
            "tests/jepsen_like/mutations/test_driver_bugs.py",
            "tests/jepsen_like/campaign/test_false_alarms.py",
            "tests/jepsen_like/workloads/features/test_features.py",
            "tests/sim/search/test_placement.py",
            "tests/sim/search/test_search.py",
            "tests/jepsen_like/testing/test_strategies.py",
            "tests/reports/lab/test_catalog.py",
            "tests/sim/faults/test_knobs.py::test_cluster_is_valid_",
            "tests/sim/model/test_exhaustive.py",
            "tests/sim/model/test_mutations.py",
            "tests/sim/model/test_random.py",
        ),
    ),
    "costly": ("tests of the second tier that take long, and reach little code that the first does not", ()),
    "scan": ("tests that use the `scan` fixture of tests/seeds.py", ()),
    "slow": (
        "other test files that take more than a few seconds",
        (
            "tests/core/mvcc/test_chunks.py",
            "tests/core/mvcc/test_incremental_writes.py",
            "tests/core/raft/test_leader_lease.py",
            "tests/core/raft/test_membership.py",
            "tests/core/raft/test_reconfiguration.py",
            "tests/core/wal/test_wal.py",
            "tests/net/auth/test_matrix.py",
            "tests/net/cli/ctl/test_import_time.py",
            "tests/net/client/blocks/",
            "tests/net/client/test_call_batching.py",
            "tests/net/client/test_machine_features.py",
            "tests/net/embed/test_embedded.py",
            "tests/net/client/test_public_client.py",
            "tests/net/client/test_watch_resume.py",
            "tests/net/discovery/",
            "tests/net/peers/test_slow_links.py",
            "tests/net/peers/test_snapshot_transfer.py",
            "tests/net/server/services/test_watch.py",
            "tests/net/statemachine/test_deployments.py",
            "tests/net/statemachine/test_generated_classes.py",
            "tests/net/storage/test_committer.py",
            "tests/net/storage/test_data_format.py",
            "tests/net/storage/test_wal_crashes.py",
            "tests/net/test_member.py",
            "tests/net/test_membership.py",
            "tests/reports/",
        ),
    ),
}

_running: pytest.Item | None = None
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
    parser.addoption("--store-durations", action="store_true", help="update tests/durations.json")
    parser.addoption("--store-seeds", action="store_true", help="update tests/seeds.json")
    parser.addoption("--shuffle", type=int, metavar="SEED", help="run the tests in a random order")


def pytest_configure(config: pytest.Config) -> None:
    global _is_verbose
    _is_verbose = config.get_verbosity() > 0
    config.pluginmanager.register(Durations(config))
    config.pluginmanager.register(StoredSeeds(config))
    config.pluginmanager.register(LeakCheck())
    if config.getoption("--shuffle") is not None:
        config.pluginmanager.register(Shuffle(config.getoption("--shuffle")))
    os.environ["PATH"] += (
        f"{os.pathsep}{Path(__file__).parent.parent / '.tools' / 'bin'}"  # from `make tools`
    )
    # Treat SIGTERM like Ctrl-C, so that fixtures and context managers stop their servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # Background jobs of a shell ignore SIGINT, and child processes would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    config.addinivalue_line("markers", "needs(*programs): skip the test when one of the programs is missing")
    for name, (description, _) in MARKERS.items():
        config.addinivalue_line("markers", f"{name}: {description}")


@pytest.hookimpl(tryfirst=True)  # before -m selects tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Apply ``MARKERS``, and group tests by file for pytest-xdist, because they share fixtures."""
    for item in items:
        for name, (_, prefixes) in MARKERS.items():
            if item.nodeid.startswith(prefixes) or (name == "e2e" and item.get_closest_marker("needs")):
                item.add_marker(name)
        if item.get_closest_marker("costly") or not BASIC_PROGRAMS.issuperset(_needed_programs(item)):
            item.add_marker("ecosystem")
        group = next(
            (name for name, files in SERIAL.items() if item.nodeid.startswith(files)), str(item.path)
        )
        item.add_marker(pytest.mark.xdist_group(group))


@pytest.fixture(scope="module", autouse=True)
def _freeze_earlier_objects() -> None:
    """Keep the garbage collector from traversing all modules, items and reports again and again."""
    gc.collect()
    gc.freeze()


def _needed_programs(item: pytest.Item) -> list[str]:
    return [program for mark in item.iter_markers("needs") for program in mark.args]


def pytest_runtest_setup(item: pytest.Item) -> None:
    global _running
    _running = item
    if missing := [program for program in _needed_programs(item) if shutil.which(program) is None]:
        missing_program(f"not installed: {', '.join(missing)}")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Omit what each simulated test has covered, unless ``-v`` is given. It would bury the result."""
    if not _is_verbose:
        report.user_properties = [pair for pair in report.user_properties if pair[0] != "tercet summary"]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print one line for each reason to skip, with the number of tests."""
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped)
    if reasons:
        terminalreporter.section("skipped tests")
        for reason, count in reasons.most_common():
            terminalreporter.line(f"{count:5}  {reason}")


def require_ecosystem_marker(program: str) -> None:
    """Fail a test that ``make test`` would run without ``program``, even on a host that has the program."""
    if _running is not None and not _running.get_closest_marker("ecosystem"):
        pytest.fail(f"`make test` does not install {program}: add @pytest.mark.ecosystem", pytrace=False)


def missing_program(reason: str) -> None:
    """Skip the running test, or fail it in continuous integration."""
    if os.environ.get("CI") == "true":
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)
