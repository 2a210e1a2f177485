"""The pytest plugin: the options and the summary of simulated tests, and a fixture with a real cluster.

The rest of Tercet is imported only when a test needs it.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Generator, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from tercet.jepsen_like.testing.local_cluster import LocalCluster, SpareCluster
    from tercet.jepsen_like.testing.runner import PytestSession

__all__ = [
    "disable_assert_rewriting",
    "pytest_addoption",
    "pytest_cmdline_main",
    "pytest_configure",
    "pytest_fixture_setup",
    "pytest_generate_tests",
    "pytest_itemcollected",
    "pytest_runtest_call",
    "pytest_runtest_setup",
    "pytest_runtest_teardown",
    "pytest_terminal_summary",
    "pytest_timeout_set_timer",
    "tercet_cluster",
    "tercet_spare_cluster",
]

_SHARD = "tercet_shard"  # the parameter of a test that selects its shard
_SUMMARY = "tercet summary"  # the name of the user property, which pytest-xdist and JUnit files carry
#: A descriptor of the terminal that pytest does not capture, if searches show their progress.
_TERMINAL = pytest.StashKey[int]()
#: The arguments that turn options off when a test runs in a second pytest process.
_OVERRIDES = {
    "xmlpath": "--junitxml=",
    "log_file": f"--log-file={os.devnull}",
    "cov_source": "--no-cov",
}


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    disable_assert_rewriting(pluginmanager)
    group = parser.getgroup("tercet", "simulated tests (tercet.simulate)")
    group.addoption(
        "--tercet-replay",
        metavar="PLAN",
        help="run simulated tests with only this seed and these faults, as printed by a failure",
    )
    group.addoption(
        "--tercet-hash-seed",
        metavar="N[-M]",
        type=_hash_seed_range,
        help="run pytest with PYTHONHASHSEED=N, or with each of N to M until it fails",
    )
    group.addoption(
        "--tercet-seconds",
        metavar="SECONDS",
        type=positive_seconds,
        help="search for this much wall time in each simulated test or shard, and list the distinct failures",
    )
    group.addoption(
        "--tercet-shards",
        metavar="N",
        type=positive_count,
        default=1,
        help="split each simulated test into N tests, which -n distributes and -k shard2of4 selects",
    )
    # The descriptor of the connection and the directory, with a colon between them; see ``ForkServer``.
    group.addoption("--tercet-fork-server", help=argparse.SUPPRESS)


def positive_seconds(text: str) -> float:
    if not 0 < float(text) < float("inf"):
        raise ValueError(text)
    return float(text)


def positive_count(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def _hash_seed_range(text: str) -> range:
    first, _, last = text.partition("-")
    if not 0 <= int(first) <= int(last or first) < 2**32:
        raise ValueError(text)
    return range(int(first), int(last or first) + 1)


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> int | None:
    """Apply ``--tercet-hash-seed`` in child processes, because Python fixes the hash seed at startup."""
    seeds = config.getoption("--tercet-hash-seed")
    if seeds is None or (len(seeds) == 1 and os.environ.get("PYTHONHASHSEED") == str(seeds[0])):
        return None
    for seed in seeds:
        print(f"PYTHONHASHSEED={seed}", flush=True)
        arguments = [*config.invocation_params.args, f"--tercet-hash-seed={seed}"]
        environment = os.environ | {"PYTHONHASHSEED": str(seed)}
        if status := subprocess.call([sys.executable, "-m", "pytest", *arguments], env=environment):
            return status
    return 0


def pytest_configure(config: pytest.Config) -> None:
    if address := config.getoption("--tercet-fork-server"):
        descriptor, _, directory = address.partition(":")
        os.set_inheritable(int(descriptor), False)  # the user's process must notice if the server dies
        config.add_cleanup(partial(shutil.rmtree, directory, ignore_errors=True))
        config.option.usepdb = config.option.trace = False
    # Without capturing, the output of the runs would overwrite the progress line.
    is_captured = config.getoption("capture", "no") in ("fd", "sys")
    if (
        is_captured
        and os.isatty(1)
        and os.environ.get("TERM") != "dumb"
        and not hasattr(config, "workerinput")
    ):
        config.stash[_TERMINAL] = os.dup(1)
        config.add_cleanup(partial(os.close, config.stash[_TERMINAL]))


@pytest.hookimpl(optionalhook=True, tryfirst=True)
def pytest_timeout_set_timer(item: pytest.Item) -> bool | None:
    """Keep pytest-timeout out of a fork server. The timer of the user's process covers it."""
    return True if item.config.getoption("--tercet-fork-server") else None


def disable_assert_rewriting(manager: pytest.PytestPluginManager) -> None:
    """Exclude Tercet's modules from pytest's assertion rewriting.

    pytest rewrites every module of a distribution that contains a plugin, which slows simulations by 25%.
    """
    hook: Any = manager.rewrite_hook
    if "tercet" in getattr(hook, "_must_rewrite", ()):
        hook._must_rewrite.remove("tercet")
        hook.mark_rewrite()  # clears the hook's cache


def pytest_itemcollected(item: pytest.Item) -> None:
    test = getattr(item, "obj", None)
    if hasattr(test, "tercet_simulation"):
        from tercet.jepsen_like.testing.simulate import register_with_hypothesis

        register_with_hypothesis(getattr(test, "__func__", test))


@pytest.hookimpl(trylast=True)  # so that the shard is the last part of the test's ID
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    total = metafunc.config.getoption("--tercet-shards")
    is_replay = metafunc.config.getoption("--tercet-replay") is not None
    if total > 1 and not is_replay and hasattr(metafunc.function, "tercet_simulation"):
        metafunc.fixturenames.append(_SHARD)
        metafunc.parametrize(_SHARD, range(1, total + 1), ids=lambda number: f"shard{number}of{total}")


def _simulation_of(item: pytest.Item) -> Any:
    return getattr(getattr(item, "obj", None), "tercet_simulation", None)


def pytest_runtest_setup(item: pytest.Item) -> None:
    if (simulation := _simulation_of(item)) is None:
        return
    from tercet.jepsen_like.testing.search import Shard
    from tercet.jepsen_like.testing.summary import Summary
    from tercet.sim.host_os import patches

    patches.prepare()
    option = item.config.getoption
    simulation.name, simulation.shard = item.nodeid, Shard()  # the name includes the parameters
    parameters = getattr(getattr(item, "callspec", None), "params", {})
    if _SHARD in parameters:
        simulation.shard = Shard(parameters[_SHARD], option("--tercet-shards"))
        # The replay command has no shards, so it needs the name without them.
        simulation.name = re.sub(r"\[shard\d+of\d+\]$|-shard\d+of\d+(?=\]$)", "", item.nodeid)
    simulation.replay = option("--tercet-replay")
    simulation.seconds = option("--tercet-seconds") if simulation.replay is None else None
    simulation.forced_seed = option("--hypothesis-seed", None)
    simulation.summary, simulation.repetition = Summary(), 0
    cache = getattr(item.config, "cache", None)  # None with -p no:cacheprovider
    simulation.folder = None if cache is None else cache.mkdir("tercet")
    simulation.render_page = _render_page
    simulation.pytest_command = _command_for(item, simulation.name)
    simulation.session = _session_for(item, simulation.pytest_command)


def _session_for(item: pytest.Item, command: list[str]) -> PytestSession:
    """Call this before the test's fixtures change the environment."""
    from multiprocessing.connection import Connection

    from tercet.jepsen_like.testing.fixtures import Fixtures
    from tercet.jepsen_like.testing.fork_server import ForkServer
    from tercet.jepsen_like.testing.progress_line import ProgressLine
    from tercet.jepsen_like.testing.runner import PytestSession

    option = item.config.getoption
    session = PytestSession(
        fixtures=Fixtures(item),
        fork_server=ForkServer(command, item.config.invocation_params.dir, os.environ),
        progress=ProgressLine(item.config.stash.get(_TERMINAL, None)),
        shows_all_output=option("capture", "no") == "no" or option("--tercet-replay") is not None,
        shows_locals=option("showlocals", False),
        add_log=partial(item.add_report_section, "call", "log"),
    )
    if address := option("--tercet-fork-server"):
        descriptor, _, directory = address.partition(":")
        return session._replace(connection=Connection(int(descriptor)), directory=Path(directory, "servers"))
    return session


def _command_for(item: pytest.Item, name: str) -> list[str]:
    """Return a command that runs only the test with this ID, with the options of this session."""
    config = item.config
    paths = config.getoption("file_or_dir") or ()
    options = [argument for argument in config.invocation_params.args if argument not in paths]
    command = [sys.executable, "-m", "pytest", *map(str, options), f"{item.path}::{name.partition('::')[2]}"]
    command += [f"--rootdir={config.rootpath}", "-k", ""]
    for option, override in _OVERRIDES.items():
        if config.getoption(option, None):
            command.append(override)
    if hasattr(config, "workerinput"):  # this is a worker of pytest-xdist
        command.append("-n0")
    return command


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest) -> None:
    # Only the node of a function-scoped fixture is the test.
    simulation = _simulation_of(request.node) if request.scope == "function" else None
    if simulation is not None and simulation.session is not None:
        simulation.session.fixtures.add(fixturedef, request)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, None, None]:
    simulation = _simulation_of(item)
    try:
        yield
    finally:
        if simulation is not None and simulation.session is not None:
            from tercet.sim.host_os import patches

            simulation.session = None
            patches.remove_leftovers()


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    simulation, begun = _simulation_of(item), time.monotonic()
    if simulation is None:
        yield
        return
    # Not in the teardown, for which pytest calls no hook after Ctrl-C.
    with closing(simulation.session.fork_server), closing(simulation.session.progress):
        yield
        # With ``@given``, Hypothesis decides when the test ends, so the test is repeated.
        while simulation.generated and simulation.seconds and time.monotonic() - begun < simulation.seconds:
            simulation.repetition += 1
            item.runtest()
    details = simulation.summary.details() if item.config.getoption("verbose") > 0 else []
    item.user_properties.append((_SUMMARY, "\n  ".join([str(simulation.summary), *details])))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    lines = sorted(
        f"{report.nodeid}: {value}"
        for report in terminalreporter.stats.get("passed", ())
        for name, value in report.user_properties
        if name == _SUMMARY
    )
    if lines:
        terminalreporter.section("what the simulated tests covered")
        for line in lines:
            terminalreporter.line(line)


def _render_page(*args: Any) -> str:
    from tercet.reports.run.simulated_test import render_test_page

    return render_test_page(*args)


@pytest.fixture(scope="session")
def tercet_spare_cluster() -> Iterator[SpareCluster]:
    """The session-wide cluster that ``tercet_cluster`` reuses between tests."""
    from tercet.jepsen_like.testing.local_cluster import SpareCluster

    spare = SpareCluster()
    yield spare
    spare.close()


@pytest.fixture
def tercet_cluster(tercet_spare_cluster: SpareCluster) -> Iterator[LocalCluster]:
    """An empty cluster of 3 real processes on free ports; connect to ``tercet_cluster.endpoints``.

    ``cut``, ``pause`` and ``crash`` inject a fault, for a ``with`` block or until the test ends.
    """
    with tercet_spare_cluster.lend() as cluster:
        yield cluster
