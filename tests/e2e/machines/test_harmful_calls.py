"""State machine calls that block the interpreter or end the process, on real members with a supervisor."""

from __future__ import annotations

import ast
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import tercet

from tests.support.e2e.machine_commands import ctl
from tests.support.e2e.processes import TIMEOUT, Cluster, environment, wait_until
from tests.support.plugins.tiers import nightly

_SOURCE = """import ctypes, os, tercet
class Harmful(tercet.StateMachine):
    total: int = 0

    @tercet.command
    def add(self, how: str = "") -> int:
        if how == "exit":
            os._exit(3)
        if how == "block":
            ctypes.PyDLL(None).sleep(600)  # PyDLL keeps the GIL
        self.total += 1
        return self.total

    @tercet.command
    def later(self, how: str) -> None:
        self.set_timer("harm", 3, self.add, how)
        self.set_timer("next", 3, self.add)
"""


@contextmanager
def supervised(cluster: Cluster) -> Iterator[list[int]]:
    """Restart the members that exit, and yield their exit statuses."""
    statuses, done = list[int](), threading.Event()

    def supervise() -> None:
        while not done.wait(0.05):
            for member in cluster.members:
                if member.process is not None and (status := member.process.poll()) is not None:
                    statuses.append(status)
                    member.start()

    thread = threading.Thread(target=supervise)
    thread.start()
    try:
        yield statuses
    finally:
        done.set()
        thread.join()


@pytest.mark.costly
@pytest.mark.parametrize(("how", "status", "members"), [
    ("exit", 3, 1),
    nightly("exit", 3, 3),
    pytest.param("block", 14, 1, marks=pytest.mark.skipif(sys.platform != "linux", reason="POSIX timers")),
])  # fmt: skip
def test_harmful_call_and_timer_each_stop_a_member_at_most_twice(
    tmp_path: Path, how: str, status: int, members: int
) -> None:
    (tmp_path / "harmful.py").write_text(_SOURCE)
    flags = ("--machine", f"{tmp_path}/harmful.py:Harmful", "--machine-call-timeout", "200ms")
    with (
        Cluster(tmp_path / "data", members, flags=flags) as cluster,
        supervised(cluster) as statuses,
        tercet.connect_sync(cluster.endpoints, timeout=120) as db,
    ):
        assert db.call("harmful.add") == 1
        with pytest.raises(tercet.StateMachineError, match="member stopped or was blocked"):
            db.call("harmful.add", how)
        assert db.call("harmful.add") == 2
        cluster.wait_healthy()
        stops_by_call = len(statuses)
        assert 2 <= stops_by_call <= 2 * members
        if how == "block":
            assert any('harmful.py", line 10 in add' in member.log for member in cluster.members)

        db.call("harmful.later", how)
        member = cluster.members[0]

        def is_suspended() -> bool:
            found = member.http("/v3/machine/inspect", {"machine": "harmful", "part": "TIMERS"}, timeout=2)
            return [one.get("is_suspended") for one in (found or {}).get("timers", ())] == [True]

        wait_until("the timer is suspended", is_suspended, 120)
        assert db.call("harmful.add") == 4, "the other timer has fired"
        cluster.wait_healthy()
        assert 2 <= len(statuses) - stops_by_call <= 2 * members
        assert set(statuses) == {status}
        if how == "exit":
            assert '"harm"  add {"how":"exit"}  suspended (failures: 1' in ctl(
                member, "machine", "timers", "harmful"
            )
            assert ctl(member, "machine", "cancel-timer", "harmful", "harm") == "OK\n"
            assert "has no timer 'harm'" in ctl(member, "machine", "retry-timer", "harmful", "harm")


_WATCHED = """import os, pathlib, signal, sys, time, trio
from tercet.net.real.user_code import ThreadedUserCode
from tercet.net.real.watchdog import Watchdog

def pause():
    os.kill(os.getpid(), signal.SIGSTOP)
    time.sleep(2.5)

def block():
    count = 1000
    while time.thread_time() < 2:
        sum(range(count))  # keeps the GIL
        count *= 2

def job():
    globals()[sys.argv[2]]()
    yield from ()

runner = ThreadedUserCode(pathlib.Path(), Watchdog(0.3, exits=sys.argv[1] == "standalone"))
trio.run(runner.run, job(), 60, lambda: None)
"""


@pytest.mark.costly
@pytest.mark.skipif(sys.platform != "linux", reason="needs POSIX timers")
@pytest.mark.parametrize(
    ("kind", "event"), [("standalone", "pause"), nightly("embedded", "pause"), ("embedded", "block")]
)
def test_watchdog_ignores_a_pause_and_only_prints_in_an_embedded_member(kind: str, event: str) -> None:
    command = [sys.executable, "-c", _WATCHED, kind, event]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment()) as process:
        if event == "pause":
            wait_until("it has stopped", lambda: ") T " in Path(f"/proc/{process.pid}/stat").read_text())
            time.sleep(2.5)  # longer than both stages
            process.send_signal(signal.SIGCONT)
        stacks = process.communicate(timeout=TIMEOUT)[1]
    assert process.returncode == 0, stacks
    assert " in block" in stacks if event == "block" else not stacks


def test_no_module_of_a_member_forks() -> None:
    root = Path(tercet.__file__).parent
    forking = {"fork", "forkpty", "system", "popen", "subprocess", "multiprocessing", "ProcessPoolExecutor"}
    # Command-line tools and a client's `exec:` health check start processes. They are not part of a member.
    tools = ("net/cli/ctl", "net/cli/cluster/", "net/real/launch.py", "net/real/exec_check.py")
    found = []
    for path in (*(root / "core").rglob("*.py"), *(root / "net").rglob("*.py")):
        name = path.relative_to(root).as_posix()
        source = path.read_text(encoding="utf-8")
        if name.startswith(tools) or not any(word in source for word in forking):
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import | ast.ImportFrom):
                names = [getattr(node, "module", None) or "", *(one.name for one in node.names)]
            else:
                names = [node.attr] if isinstance(node, ast.Attribute) else []
            found += [f"{name}: {one}" for one in names if one.partition(".")[0] in forking]
    assert found == []
