"""Collect tests once, and run them in forked processes with limits on CPU time and memory. Needs Linux."""

from __future__ import annotations

import multiprocessing
import os
import resource
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import zip_longest
from multiprocessing.connection import Connection
from typing import Final, Literal, NamedTuple

import click
import hypothesis
import pytest

from tercet.jepsen_like.mutations.mutation import Mutation
from tercet.net.common.portable import process_activity
from tercet.sim.search.hypothesis_calls import freeze_heap

from .source import loaded_functions

_MEMORY_BYTES: Final = 3 << 30
_POLL_SECONDS: Final = 0.1
#: A test that has slept for this long in all is stopped. Waiting for a busy CPU does not count.
_SLEEP_SECONDS: Final = 10


class Outcome(NamedTuple):
    status: Literal["passed", "failed", "stopped"]
    cpu_seconds: float
    message: str = ""


@contextmanager
def _forked(function: Callable[[], None]) -> Iterator[int]:
    """Call ``function`` in a child process, and yield its ID. At the end, kill it and its descendants."""
    pid = os.fork()
    if pid == 0:
        try:
            function()
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)
    try:
        os.setpgid(pid, pid)
        yield pid
    finally:
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


class Runner:
    """A pytest plugin that calls ``work`` instead of running the collected tests."""

    def __init__(self, work: Callable[[Runner], None]) -> None:
        self.items: dict[str, pytest.Item] = {}
        self._work = work
        self._failures: list[str] = []

    def main(self, arguments: Sequence[str]) -> None:
        # A test with `scan` expects a planted bug from certain seeds, which a harmless mutant can change.
        options = ["-m", "not nightly and not needs and not scan", "-qq", "--tb=line"]
        options += ["-W", "ignore::pytest.PytestAssertRewriteWarning"]  # this tool has imported two plugins
        with tempfile.TemporaryDirectory(prefix="tercet-") as directory:
            status = pytest.main([*options, f"--basetemp={directory}/t", *arguments], plugins=[self])
        if status:
            raise click.ClickException(f"pytest exited with status {status}")

    def pytest_sessionstart(self) -> None:
        phases = [hypothesis.Phase.explicit, hypothesis.Phase.generate]
        settings = hypothesis.settings(
            phases=phases, derandomize=True, database=None, report_multiple_bugs=False
        )
        hypothesis.settings.register_profile("mutate", settings)
        hypothesis.settings.load_profile("mutate")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Prepare what all workers inherit, and call ``work``, unless the collection has failed."""
        if session.items and not session.testsfailed:
            self.items = {item.nodeid: item for item in session.items}
            # The first draw reads the constants of all modules, which each child would repeat.
            hypothesis.find(hypothesis.strategies.integers(), bool)
            loaded_functions()
            freeze_heap()  # each child would otherwise do so in its first simulated run
            with pytest.MonkeyPatch.context() as patch:
                # A harmless mutant can hide a planted bug, so a test that plants one is skipped.
                patch.setattr(Mutation, "apply", property(lambda _: pytest.skip, lambda *_: None))
                self._work(self)
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str]:
        """Record a failure, and print nothing."""
        if report.failed:
            self._failures.append(report.longreprtext[:200])
        return "", "", ""

    @contextmanager
    def start(self, tests: Sequence[str], prepare: Callable[[], None] = lambda: None) -> Iterator[Worker]:
        """Fork a worker that calls ``prepare``, and then runs ``tests`` on demand."""
        ours, theirs = multiprocessing.Pipe()

        def serve() -> None:
            """Respond to each message with the outcome of the next test."""
            ours.close()
            resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES, _MEMORY_BYTES))
            prepare()
            theirs.send(None)
            items = [self.items[test] for test in tests]
            for item, following in zip_longest(items, items[1:]):
                theirs.recv()
                started = time.process_time()
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
                seconds = time.process_time() - started
                theirs.send(Outcome("failed" if self._failures else "passed", seconds, *self._failures[:1]))

        with ours, _forked(serve) as pid:
            theirs.close()
            ours.recv()  # if `prepare` fails, this raises EOFError, and no test is blamed
            yield Worker(pid, ours)


class Worker(NamedTuple):
    pid: int
    connection: Connection

    def run_next(self, cpu_limit: float) -> Outcome:
        """Run the next test for at most ``cpu_limit`` seconds. Unless it passes, discard this worker."""
        started, _ = process_activity(self.pid) or (0.0, False)
        used = slept = 0.0
        self.connection.send(None)
        while not self.connection.poll(_POLL_SECONDS):
            total, is_blocked = process_activity(self.pid) or (started, False)
            used = total - started
            if is_blocked:
                slept += _POLL_SECONDS
            if used > cpu_limit or slept > _SLEEP_SECONDS:
                return Outcome(
                    "stopped", used, f"stopped after {used:.1f} s of CPU time and {slept:.1f} s of sleep"
                )
        try:
            outcome: Outcome = self.connection.recv()
        except EOFError:
            return Outcome("failed", used, "the process exited")
        return outcome
