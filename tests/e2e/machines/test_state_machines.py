"""User-defined state machines on real members (``docs/state-machines.md``): calls, crashes, snapshots."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count, cycle
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

import tercet
from tercet.jepsen_like.workloads.features.machines.exactly_once import Change, Meter, Undone

from tests.support.e2e.machine_commands import ctl
from tests.support.e2e.processes import TIMEOUT, Cluster, environment, wait_until
from tests.support.paths import DOCS

GUIDE = DOCS / "state-machines.md"


@pytest.fixture
def machine(tmp_path: Path) -> str:
    """Write the guide's first class to a file and return its ``--machine`` argument."""
    code = re.search(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    assert code is not None
    (tmp_path / "counter.py").write_text(code[1])
    return f"{tmp_path}/counter.py:Counter"


@pytest.mark.costly
def test_guide_example_works_and_survives_a_crash_and_a_restore(tmp_path: Path, machine: str) -> None:
    with Cluster(tmp_path / "one", flags=("--machine", machine)) as cluster:
        (member,) = cluster.members
        for line, expected in re.findall(r"^\$ tercetctl (call .*)\n(\d+)$", GUIDE.read_text(), re.MULTILINE):
            assert ctl(member, *line.split()) == f"{expected}\n"
        assert "counter.add(name: str, n: int = 1) -> int  Add votes for a candidate" in ctl(member, "call")
        wrong = ctl(member, "call", "counter.add", "1")
        assert "Counter.add(name: str, n: int = 1) -> int: Expected `str`" in wrong
        member.stop(signal.SIGKILL)
        member.start()
        cluster.wait_healthy()
        request = {"machine": "counter", "method": "add", "arguments": '["bob"]'}
        assert member.http("/v3/machine/call", request)["result"] == "3"
        assert "Snapshot saved" in ctl(member, "snapshot", "save", str(tmp_path / "saved"))
    ctl(member, "snapshot", "restore", str(tmp_path / "saved"), "--data-dir", str(tmp_path / "two" / "n1"))
    with Cluster(tmp_path / "two", flags=("--machine", machine)) as cluster:
        assert ctl(cluster.members[0], "call", "counter.read", "bob") == "3\n"


@pytest.mark.costly
def test_synchronous_client_gets_results_typed_errors_and_events_across_a_crash(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path, flags=("--machine", f"{Meter.__module__}:Meter")) as cluster,
        tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT) as db,
        db.subscribe(Meter, Change) as changes,
    ):
        with pytest.raises(Undone):
            db.call(Meter.add, 1, 1, 0.0, True)
        assert db.call(Meter.add, 1, 2, 0.5, False)[0] == 1
        cluster.members[0].stop(signal.SIGKILL)
        cluster.members[0].start()
        found = [changes.next(TIMEOUT) for _ in range(2)]
        assert [(number, change.kind) for number, change in found] == [(1, "added"), (2, "fired")]
        assert db.call(Meter.read, 1) == (1, 2) and changes.position == 2


_HOSTILE = """import time, tercet
class Hostile(tercet.StateMachine):
    total: int = 0

    @tercet.command
    def add(self, how: str = "") -> int:
        self.total += 1
        while how == "loop":
            pass
        if how == "sleep":
            time.sleep(600)
        return self.total
"""


@pytest.mark.costly
def test_calls_that_loop_or_sleep_are_interrupted(tmp_path: Path) -> None:
    (tmp_path / "hostile.py").write_text(_HOSTILE)
    flags = ("--machine", f"{tmp_path}/hostile.py:Hostile", "--machine-call-timeout", "100ms")
    with (
        Cluster(tmp_path / "data", flags=flags) as cluster,
        tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT) as db,
    ):
        for how in ("loop", "sleep"):
            with pytest.raises(tercet.StateMachineError, match=r"hostile.add was interrupted after"):
                db.call("hostile.add", how)
        wait_until(
            "the log record", lambda: any('hostile.py\\", line' in member.log for member in cluster.members)
        )
        assert db.call("hostile.add") == 1


@pytest.mark.costly
def test_class_that_cannot_read_the_state_is_reported_and_the_member_runs(
    tmp_path: Path, machine: str
) -> None:
    with Cluster(tmp_path / "data", flags=("--machine", machine)) as cluster:
        (member,) = cluster.members
        assert ctl(member, "call", "counter.add", "ann") == "1\n"
        member.stop(signal.SIGKILL)
        source = tmp_path / "counter.py"
        source.write_text(source.read_text().replace("[str, int]", "[str, bytes]"))
        member.start()
        cause = "counter: the field votes.value is stored as int, but the class declares bytes"
        wait_until("the log record", lambda: cause in member.log)
        assert ctl(member, "put", "key", "value") == "OK\n"
        assert cause in ctl(member, "call", "counter.add", "ann")
        with pytest.raises(HTTPError) as health:
            urlopen(f"http://{member.endpoint}/health", timeout=TIMEOUT)
        with health.value as response:
            assert cause in json.load(response)["reason"]
        with urlopen(f"http://{member.endpoint}/metrics", timeout=TIMEOUT) as response:
            assert b'tercet_machine_unreadable{machine="counter"} 1' in response.read()


_BUDGET = """import random, sys, uuid, tercet
class Budget(tercet.StateMachine):
    orders: tercet.Table[int, tuple[float, str, str]]
    tags: set[str]

    @tercet.command
    def order(self, number: int) -> tuple[float, str, str]:
        if number in self.orders:
            raise tercet.Rejected("repeated")
        self.tags |= {uuid.uuid4().hex, str(random.random())}
        # The sum is 1.0 only since Python 3.12, and the order of a set differs in every process.
        self.orders[number] = sum([0.1] * 10), self.tags.pop() + self.tags.pop(), sys.version[:4]
        return self.orders[number]

    @tercet.query
    def read(self) -> dict[int, tuple[float, str, str]]:
        return self.orders
"""
#: Members that are killed. For a longer test, set this variable.
KILLS = int(os.environ.get("MACHINE_KILLS", "3"))


def interpreters() -> list[str]:
    """Return this interpreter, and those of other versions on PATH that have Tercet's dependencies."""
    others = (shutil.which(f"python3.{minor}") for minor in range(11, 16) if minor != sys.version_info.minor)
    check = ["-c", "import tercet.net.member"]
    run = partial(subprocess.run, capture_output=True, env=environment(), timeout=TIMEOUT)
    return [sys.executable, *(one for one in others if one and not run([one, *check]).returncode)]


@pytest.mark.costly
def test_no_command_is_lost_or_repeated_when_killed_members_return_on_another_python(tmp_path: Path) -> None:
    (tmp_path / "budget.py").write_text(_BUDGET)
    flags = ("--machine", f"{tmp_path}/budget.py:Budget", "--corrupt-check-time", "300ms")
    cluster, pythons = Cluster(tmp_path / "data", 3, flags=flags), interpreters()
    for member, python in zip(cluster.members, cycle(pythons)):
        member.program = [python, "-m", "tercet"]
    results: dict[str, Any] = {}
    numbers, stopping = count(), threading.Event()

    def order(db: Any) -> None:
        while not stopping.wait(0.01):
            number = next(numbers)
            with suppress(tercet.OutcomeUnknown, tercet.Unreachable):
                results[str(number)] = db.call("budget.order", number)

    with cluster, tercet.connect_sync(cluster.endpoints, timeout=30) as db, ThreadPoolExecutor() as pool:
        callers = [pool.submit(order, db) for _ in range(4)]
        try:
            for _ in range(KILLS):
                wanted = len(results) + 20
                wait_until("20 more commands succeed", lambda wanted=wanted: len(results) > wanted)  # type: ignore[misc]
                member = cluster.leader()
                member.stop(signal.SIGKILL)
                member.program[0] = pythons[(pythons.index(member.program[0]) + 1) % len(pythons)]
                member.start()
                cluster.wait_healthy()
        finally:
            stopping.set()
        for caller in callers:
            caller.result()
        for member in cluster.members:
            with tercet.connect_sync(member.endpoint, timeout=30) as one:
                assert one.call("budget.read").items() >= results.items()
            assert "alarms" not in member.http("/v3/maintenance/alarm", {"action": "GET"})
    print(f"{len(results)} commands on Python", *sorted({python for _, _, python in results.values()}))
