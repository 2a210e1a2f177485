"""A test that leaves a thread or a child process behind fails in its teardown.

The check follows each test. Once a fixture with class or module scope has been set up, it waits for the end
of the file, because that fixture may own what the tests start. Child processes are checked only on Linux.

``@pytest.mark.leaks("reason")`` exempts a test whose subject is a thread that cannot be stopped.
"""

from __future__ import annotations

import gc
import re
import sys
import threading
import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from weakref import WeakSet

import pytest

#: How long threads and processes may take to end. Only a test that has left some waits.
GRACE_SECONDS = 10.0
_POLL_SECONDS = 0.005
#: After this long, the garbage collector runs once. A client's thread ends when the client is collected.
_COLLECT_AFTER_SECONDS = 0.05

#: Patterns for the names of threads that may stay, with the reasons.
IDLE_THREADS = {
    r"Trio thread \d+": "Trio's thread cache keeps it for 10 s; during `to_thread` it has another name",
    "AnyIO worker thread": "AnyIO's thread pool keeps it for 10 s",
    "disk": "`DiskThreads` keeps it for 10 s",
    "state machine calls": "`ThreadedUserCode` keeps it for 10 s",
    "log-writer": "it waits 1 s for another line",
    "watchdog": "it waits 0.2 s for another call of a state machine",
}
#: Parts of the command lines of child processes that may stay, with the reasons.
IDLE_PROCESSES = {
    "multiprocessing.resource_tracker": "multiprocessing starts one, which ends with its parent",
    "multiprocessing.forkserver": "multiprocessing starts one, which ends with its parent",
}
#: Fixtures with module scope that start nothing, and so do not delay the check.
_INERT_FIXTURES = {"_freeze_earlier_objects"}


def _child_ids() -> set[int]:
    """Return the IDs of this process's children. Linux lists each under the thread that started it."""
    ids: set[int] = set()
    with suppress(OSError):  # the system has no /proc
        for task in Path("/proc/self/task").iterdir():
            with suppress(OSError):  # the thread has just ended
                ids.update(map(int, (task / "children").read_bytes().split()))
    return ids


def _command_line(pid: int) -> str:
    """Return a process's command line, or "" if it has exited, even if it has not been reaped."""
    try:
        arguments = Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return ""
    return arguments.replace(b"\0", b" ").decode(errors="replace").strip()


def may_stay(thread: threading.Thread) -> bool:
    # Before Python 3.13, the object for a thread that `threading` did not start outlives that thread.
    if isinstance(thread, threading._DummyThread):
        return True
    return any(re.fullmatch(pattern, thread.name) for pattern in IDLE_THREADS)


def _describe(thread: threading.Thread) -> str:
    frame = sys._current_frames().get(thread.ident or 0)
    if frame is None:
        return f"thread {thread.name!r}"
    return f"thread {thread.name!r} at {frame.f_code.co_filename}:{frame.f_lineno}"


class LeakCheck:
    """The plugin that looks for threads and child processes after each test.

    Args:
        grace_seconds: See ``GRACE_SECONDS``.
    """

    def __init__(self, grace_seconds: float = GRACE_SECONDS) -> None:
        #: How long a check waits for threads and processes to end.
        self._grace_seconds = grace_seconds
        #: The tests that have started since the last check.
        self._unchecked: list[pytest.Item] = []
        #: A fixture with class or module scope has been set up in the current file.
        self._has_shared_fixture = False
        #: The threads and the IDs of the processes that are older than the unchecked tests.
        self._older_threads: WeakSet[threading.Thread] = WeakSet()
        self._older_children: set[int] = set()

    def pytest_configure(self, config: pytest.Config) -> None:
        config.addinivalue_line("markers", "leaks(reason): the test leaves a thread that cannot be stopped")

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None, None, None]:
        if not self._unchecked:
            self._older_threads.update(threading.enumerate())
            self._older_children.update(_child_ids())
        self._unchecked.append(item)
        return (yield)

    @pytest.hookimpl(tryfirst=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[object]) -> None:
        if fixturedef.scope in ("class", "module") and fixturedef.argname not in _INERT_FIXTURES:
            self._has_shared_fixture = True

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_teardown(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None, None, None]:
        file_continues = nextitem is not None and nextitem.path == item.path
        if self._has_shared_fixture and file_continues:
            return (yield)
        tests = self._unchecked
        self._unchecked = []
        self._has_shared_fixture = False
        yield
        if not any(test.get_closest_marker("leaks") for test in tests):
            self._check(item, tests)

    def _check(self, item: pytest.Item, tests: list[pytest.Item]) -> None:
        """Fail ``item``, which is the last of ``tests``, if they have left anything."""
        leftovers = self._wait_for_leftovers(self._grace_seconds)
        if not leftovers:
            return
        culprit = item.nodeid if len(tests) == 1 else f"a test or fixture of {item.nodeid.partition('::')[0]}"
        message = "\n    ".join([f"{culprit} left behind:", *leftovers])
        pytest.fail(message, pytrace=False)

    def _wait_for_leftovers(self, seconds: float) -> list[str]:
        """Wait until the new threads and processes have ended. Describe those that outlast ``seconds``."""
        # Count polls, not time, so that a pause of the whole machine does not use up the grace period.
        for poll in range(round(seconds / _POLL_SECONDS)):
            if not self._leftovers():
                return []
            if poll == round(_COLLECT_AFTER_SECONDS / _POLL_SECONDS):
                gc.collect()
            time.sleep(_POLL_SECONDS)
        return self._leftovers()

    def _leftovers(self) -> list[str]:
        threads = [thread for thread in threading.enumerate() if thread not in self._older_threads]
        leftovers = [_describe(thread) for thread in threads if not may_stay(thread)]
        for pid in sorted(_child_ids() - self._older_children):
            command = _command_line(pid)
            if command and not any(part in command for part in IDLE_PROCESSES):
                leftovers.append(f"process {pid}: {command[:200]}")
        return leftovers
