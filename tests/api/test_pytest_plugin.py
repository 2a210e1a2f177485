"""Run the pytest plugin in a separate pytest process together with pytest-trio, as a user would."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from _pytest.assertion.rewrite import AssertionRewritingHook

import tercet
from tercet.pytest_plugin import disable_assert_rewriting

from tests.support.user_pytest import run_pytest

LEAK = """
import tercet

USERS = set()

@tercet.simulate(faults="none", seeds=0)
async def test_register(world):
    USERS.add("ann")

@tercet.simulate(faults="none", seeds=0)
async def test_no_users(world):
    assert not USERS
"""


@pytest.mark.costly
def test_failure_that_needs_an_earlier_test_is_reported_as_leaked_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "1")
    (tmp_path / "test_users.py").write_text(LEAK)
    output = run_pytest(tmp_path)
    assert "state leaked from an earlier run: the same plan passes in a new interpreter" in output
    assert "1 failed, 1 passed" in output


FAILS = """
import os, pytest, tercet

@pytest.fixture
def counted():
    with open("pids", "a") as file:
        print(os.getpid(), file=file)

@tercet.simulate(faults="none", seeds=0)
async def test_fails(world, counted):
    assert False
"""


@pytest.mark.costly
def test_check_for_leaked_state_makes_one_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "1")
    (tmp_path / "test_a.py").write_text(FAILS)
    assert "Fails without any injected fault" in run_pytest(tmp_path)
    pids = (tmp_path / "pids").read_text().split()
    assert len([pid for pid in pids if pid != pids[0]]) == 1


ORDER = """
import tercet

@tercet.simulate(faults="none", seeds=1)
async def test_order(world):
    assert hash("north") != {}
"""


@pytest.mark.costly
def test_replay_command_finds_the_hash_seed_and_then_names_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "2")
    with_seed_2 = subprocess.check_output([sys.executable, "-c", "print(hash('north'))"], text=True)
    (tmp_path / "test_order.py").write_text(ORDER.format(with_seed_2))
    monkeypatch.delenv("PYTHONHASHSEED")
    output = run_pytest(tmp_path, "--tercet-replay", "0", "--tercet-hash-seed", "1-10")
    assert re.findall(r"=+ 1 (passed|failed)", output) == ["passed", "failed"]
    assert "--tercet-replay '0' --tercet-hash-seed 2\n" in output


def test_installed_package_is_exempt_from_assertion_rewriting(pytestconfig: pytest.Config) -> None:
    """By default, pytest marks all modules distributed with a plugin for assertion rewriting."""
    hook = AssertionRewritingHook(pytestconfig)
    hook.mark_rewrite("tercet")
    assert hook.find_spec("tercet.core", tercet.__path__) is not None
    manager = pytest.PytestPluginManager()
    manager.rewrite_hook = hook
    disable_assert_rewriting(manager)
    assert hook.find_spec("tercet.core", tercet.__path__) is None


TIMEOUT = """
import signal
import threading

import pytest
import trio
import tercet
from tercet.sim.engine.escape_guard import harness

runs = []
main_thread = threading.get_ident()


@pytest.mark.timeout(500, method="signal")
@tercet.simulate(clients=1)
async def test_slow(world):
    runs.append(world)
    if len(runs) == 3:
        with harness():
            signal.pthread_kill(main_thread, signal.SIGALRM)
        while True:
            await trio.sleep(0.0001)


def test_count():
    assert len(runs) == 3
"""


@pytest.mark.costly
def test_timeout_of_pytest_ends_the_search_at_once(tmp_path: Path) -> None:
    (tmp_path / "test_slow.py").write_text(TIMEOUT)
    output = run_pytest(tmp_path, "-p", "pytest_timeout")
    assert "1 failed, 1 passed" in output, output
    assert re.search(r"TimedOut: Timeout .* --tercet-replay", output), output
