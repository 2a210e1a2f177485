"""The plugins of this test suite that check for leftover threads and processes, and shuffle the tests."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.plugins.leaks import GRACE_SECONDS, LeakCheck
from tests.support.plugins.shuffle import Shuffle

pytest_plugins = ["pytester"]


class Starter:
    """A plugin whose fixture ``start`` lets an inner test start threads and processes."""

    def __init__(self, cleanup: ExitStack) -> None:
        #: Stops everything after the outer test.
        self._cleanup = cleanup

    @pytest.fixture(scope="session")
    def start(self) -> Starter:
        return self

    def thread(self, name: str) -> threading.Event:
        """Start a thread, and return the event that ends it."""
        stop = threading.Event()
        thread = threading.Thread(target=stop.wait, name=name)
        thread.start()
        self._cleanup.callback(thread.join)
        self._cleanup.callback(stop.set)
        return stop

    def process(self) -> subprocess.Popen[bytes]:
        """Start a process that ends when its input is closed."""
        return self._cleanup.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE))


@pytest.fixture(autouse=True)
def _no_installed_plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")


@pytest.fixture
def starter() -> Iterator[Starter]:
    with ExitStack() as cleanup:
        yield Starter(cleanup)


def run_checked(
    pytester: pytest.Pytester, starter: Starter, source: str, grace_seconds: float = 0.02
) -> pytest.RunResult:
    """Run the tests in ``source`` under the leak check."""
    pytester.makepyfile(test_inner=source)
    check = LeakCheck(grace_seconds)
    return pytester.runpytest_inprocess(plugins=[check, starter])


def test_only_the_test_that_leaves_a_thread_fails(pytester: pytest.Pytester, starter: Starter) -> None:
    source = """
        import pytest

        def test_leak(start): start.thread("forgotten")
        def test_next(): pass
        def test_pool(start): start.thread("disk")
        @pytest.mark.leaks("it is stuck")
        def test_exempt(start): start.thread("stuck")
    """
    result = run_checked(pytester, starter, source)
    result.assert_outcomes(passed=4, errors=1)
    result.stdout.fnmatch_lines(["test_inner.py::test_leak left behind:", "*thread 'forgotten' at *"])


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_test_that_leaves_a_process_fails(pytester: pytest.Pytester, starter: Starter) -> None:
    source = """
        import os
        from pathlib import Path

        def test_leak(start):
            process = start.process()
            while not Path(f"/proc/{process.pid}/cmdline").read_text(): pass  # it is empty during exec

        def test_exited_but_not_reaped(start):
            process = start.process()
            process.stdin.close()
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    """
    result = run_checked(pytester, starter, source)
    result.assert_outcomes(passed=2, errors=1)
    result.stdout.fnmatch_lines(["test_inner.py::test_leak left behind:", "*process *: cat"])


def test_threads_may_end_late_or_when_their_owner_is_collected(
    pytester: pytest.Pytester, starter: Starter
) -> None:
    source = """
        import threading, weakref

        def test_late(): threading.Timer(0.03, print).start()

        def test_collected(start):
            class Owner: pass
            weakref.finalize(Owner, start.thread("owned").set)  # a class is part of a reference cycle
    """
    run_checked(pytester, starter, source, GRACE_SECONDS).assert_outcomes(passed=2)


def test_file_with_a_shared_fixture_is_checked_at_its_end(
    pytester: pytest.Pytester, starter: Starter
) -> None:
    source = """
        import pytest, threading

        @pytest.fixture(scope="module")
        def shared(start):
            stop = start.thread("shared")
            yield
            stop.set()
            for thread in threading.enumerate():
                if thread.name == "shared":
                    thread.join()

        def test_first(shared, start): start.thread("forgotten")
        def test_last(): pass
    """
    result = run_checked(pytester, starter, source)
    result.assert_outcomes(passed=2, errors=1)
    result.stdout.fnmatch_lines(
        ["*teardown of test_last*", "a test or fixture of test_inner.py left behind:", "*'forgotten'*"]
    )
    result.stdout.no_fnmatch_line("*thread 'shared'*")


def test_shuffle_keeps_files_together_and_a_selection_in_order(pytester: pytest.Pytester) -> None:
    source = "\n".join(f"def test_{number}(): pass" for number in range(5))
    pytester.makepyfile(test_a=source, test_b=source, test_c=source)

    def order(seed: int, *arguments: str) -> list[str]:
        result = pytester.runpytest_inprocess("--collect-only", "-q", *arguments, plugins=[Shuffle(seed)])
        result.stdout.fnmatch_lines([f"*--shuffle={seed}"])
        return [line for line in result.outlines if "::" in line]

    shuffled = order(1)
    files = [test.partition("::")[0] for test in shuffled]
    assert len(shuffled) == 15
    assert files == sorted(files, key=files.index)
    assert shuffled[:5] != sorted(shuffled[:5])
    assert order(2) != shuffled
    assert order(1, "test_c.py", "test_a.py") == [test for test in shuffled if "test_b" not in test]
