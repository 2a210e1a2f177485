"""Every call of the synchronous and the asyncio client ends, and leaks no lock and loses no event.

A Hypothesis state machine controls a real program, ``bridge_application``, and interleaves calls, signals,
cancellation, garbage collection, ``fork()``, ``close`` and exit. A second client observes the cluster.
"""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import count
from typing import Any

import pytest
from hypothesis import Phase
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
)

import tercet

from tests.support.e2e.processes import TIMEOUT, Cluster
from tests.support.model_search import search_model
from tests.support.paths import SUPPORT
from tests.support.plugins.tiers import nightly

OPERATIONS = ("get", "transaction", "lock", "next")
_numbers = count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("bridges")) as running:
        yield running


class Program:
    """The process of the application, and a model of its state."""

    def __init__(self, cluster: Cluster) -> None:
        self.observer = tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT)
        self.prefix = f"{next(_numbers)}/"
        self.value = ""
        self.locks: set[str] = set()
        self.closed: set[str] = set()
        self.undelivered = {"sync": deque[str](), "asyncio": deque[str]()}
        script = SUPPORT / "e2e" / "bridge_application.py"
        self.process = subprocess.Popen(
            [sys.executable, script, cluster.endpoints, str(TIMEOUT), self.prefix],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True,
        )  # fmt: skip

    def put(self) -> None:
        self.value = str(next(_numbers))
        self.observer.put(self.prefix + "key", self.value)
        for values in self.undelivered.values():
            values.append(self.value)

    def send(self, client: str, *command: object) -> Any:
        """Run a command. Check that it ends, and that it received the next events of the client's watch."""
        assert self.process.stdout is not None
        print(json.dumps(command), file=self.process.stdin, flush=True)
        assert select.select([self.process.stdout], [], [], TIMEOUT)[0], f"{command} hangs"
        outcome, received = json.loads(self.process.stdout.readline())
        assert received == [self.undelivered[client].popleft() for _ in received]
        return outcome

    def operate(self, client: str, method: str, operation: str, *arguments: object) -> Any:
        if operation == "next" and not self.undelivered[client]:
            self.put()
        return self.send(client, method, operation, self.value, *arguments)

    def check_locks(self) -> None:
        """Wait until the cluster has exactly the locks of the suspended generators."""
        views = self.observer.views(prefix=self.prefix + "locks/")
        while sorted(key.split("/")[2] for key in views.next(TIMEOUT)) != sorted(self.locks):
            pass

    def close(self) -> None:
        """Check that the program exits."""
        try:
            self.process.communicate(timeout=TIMEOUT)
            assert self.process.returncode == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            self.observer.close()


class Bridges(RuleBasedStateMachine):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self.program = Program(cluster)
        self.steps = 0
        self.reached: set[object] = set()

    @rule()
    def put(self) -> None:
        self.program.put()

    @rule(
        operation=st.sampled_from(OPERATIONS),
        point=st.integers(0, 20) | st.integers(0, 200),  # a short call has no late point
        handler=st.sampled_from(["raise", "call", "join", "fork"]),
    )
    def call_with_signal(self, operation: str, point: int, handler: str) -> None:
        outcome = self.program.operate("sync", "signal", operation, point, handler)
        assert outcome in (("closed", True) if "sync" in self.program.closed else (True, False))
        if outcome is True:
            self.reached.add("a signal during a call")

    @rule(
        operation=st.sampled_from(OPERATIONS),
        delays=st.lists(st.sampled_from([0, 0.0005, 0.001, 0.002, 0.005, 0.01]), max_size=2),
        loop=st.sampled_from(["own", "other"]),
    )
    def await_with_cancellation(self, operation: str, delays: list[float], loop: str) -> None:
        outcome = self.program.operate("asyncio", "cancel", operation, delays, loop)
        assert outcome is None or "asyncio" in self.program.closed
        if delays:
            self.reached.add("a cancellation")

    @precondition(lambda self: "sync" not in self.program.closed)
    @rule(name=st.sampled_from("ab"), where=st.sampled_from(["main", "asyncio", "background"]))
    def hold_or_drop_lock(self, name: str, where: str) -> None:
        command = ("drop", name, where) if name in self.program.locks else ("hold", name)
        assert self.program.send("sync", *command) is None
        self.program.locks ^= {name}
        self.reached.add("a held lock")

    @rule(finalize=st.booleans())
    def fork(self, finalize: bool) -> None:
        assert self.program.send("sync", "fork", self.program.value, finalize) is None

    @precondition(lambda self: self.steps > 15 and "sync" not in self.program.closed)
    @rule(operation=st.sampled_from(OPERATIONS), point=st.integers(0, 100))
    def close_in_signal_handler(self, operation: str, point: int) -> None:
        assert self.program.operate("sync", "signal", operation, point, "close") in ("closed", True, False)
        assert self.program.send("sync", "close", "sync") is None
        assert self.program.operate("sync", "blocking", "get") == "closed"
        self.program.closed.add("sync")
        self.program.locks.clear()

    @precondition(lambda self: self.steps > 15 and "asyncio" not in self.program.closed)
    @rule()
    def close_asyncio_client(self) -> None:
        assert self.program.send("asyncio", "close", "asyncio") is None
        assert self.program.operate("asyncio", "cancel", "get", [], "other") == "closed"
        self.program.closed.add("asyncio")

    @invariant()
    def no_lock_is_leaked_or_lost(self) -> None:
        self.steps += 1
        self.program.check_locks()

    def teardown(self) -> None:
        self.program.close()


@pytest.mark.parametrize(("seed", "examples", "steps"), [(2, 2, 15), nightly(3, 5, 40)])
def test_interleaved_calls_signals_cancellations_forks_and_exits(
    cluster: Cluster, seed: int, examples: int, steps: int
) -> None:
    long_search = int(os.environ.get("BRIDGE_EXAMPLES", "0"))
    search_model(
        lambda: Bridges(cluster),
        ["a signal during a call", "a cancellation", "a held lock"],
        seed=None if long_search else seed,
        examples=long_search or examples,
        steps=steps,
        phases=[Phase.generate],  # each attempt to shrink a hang would take the whole timeout
    )


@pytest.mark.costly
@pytest.mark.parametrize(
    ("operation", "handler"), [("lock", "raise"), ("next", "raise"), ("get", "call"), ("get", "join")]
)
def test_signal_at_every_point_of_a_call(cluster: Cluster, operation: str, handler: str) -> None:
    with closing(Program(cluster)) as program:
        program.operate("sync", "blocking", operation)
        for point in count():
            reached = program.operate("sync", "signal", operation, point, handler)
            assert reached in (True, False), point
            if operation == "lock":
                program.check_locks()
            if not reached:
                break
        assert point > 20
