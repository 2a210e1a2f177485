"""User-defined state machines on real members (``docs/state-machines.md``): calls, crashes, snapshots."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import tercet
from tercet.jepsen_like.workloads.features.exactly_once import Change, Meter, Undone

from .processes import CTL_TIMEOUT_FLAGS, TIMEOUT, Cluster, Member, environment

GUIDE = Path(__file__).parents[2] / "docs" / "state-machines.md"


@pytest.fixture
def machine(tmp_path: Path) -> str:
    """Write the guide's first class to a file and return its ``--machine`` argument."""
    code = re.search(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    assert code is not None
    (tmp_path / "counter.py").write_text(code[1])
    return f"{tmp_path}/counter.py:Counter"


def ctl(member: Member, *args: str) -> str:
    command = [
        sys.executable,
        "-m",
        "tercet.net.cli.ctl",
        *CTL_TIMEOUT_FLAGS,
        "--endpoints",
        member.endpoint,
        *args,
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, env=environment())
    return done.stdout + done.stderr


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
        request = {"machine": "counter", "method": "add", "arguments": '["ann"]'}
        assert member.http("/v3/machine/call", request)["result"] == "3"
        assert "Snapshot saved" in ctl(member, "snapshot", "save", str(tmp_path / "saved"))
    ctl(member, "snapshot", "restore", str(tmp_path / "saved"), "--data-dir", str(tmp_path / "two" / "n1"))
    with Cluster(tmp_path / "two", flags=("--machine", machine)) as cluster:
        assert ctl(cluster.members[0], "call", "counter.read", "ann") == "3\n"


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


_HOSTILE = """import os, signal, time, tercet
class Hostile(tercet.StateMachine):
    total: int = 0

    @tercet.command
    def add(self, how: str = "") -> int:
        self.total += 1
        while how == "loop":
            pass
        if how == "sleep":
            time.sleep(600)
        if how == "stall":  # stands for a C function that holds the GIL
            os.kill(os.getpid(), signal.SIGSTOP)
        return self.total
"""


def test_calls_that_loop_block_or_stall_cost_the_cluster_at_most_one_member(tmp_path: Path) -> None:
    (tmp_path / "hostile.py").write_text(_HOSTILE)
    with (
        Cluster(tmp_path / "data", 3, flags=("--machine", f"{tmp_path}/hostile.py:Hostile")) as cluster,
        tercet.connect_sync(cluster.endpoints, timeout=20) as db,
    ):
        for how in ("loop", "sleep"):
            with pytest.raises(tercet.StateMachineError, match=r"hostile.add was interrupted after 0.5 s"):
                db.call("hostile.add", how)
        assert any('hostile.py\\", line' in member.log for member in cluster.members)
        assert db.call("hostile.add") == 1
        try:
            with pytest.raises(tercet.StateMachineError, match="did not return in a trial run"):
                db.call("hostile.add", "stall")
            assert db.call("hostile.add") == 2
        finally:
            for member in cluster.members:
                assert member.process is not None
                member.process.kill()


def test_class_that_cannot_read_the_state_is_rejected_at_startup(tmp_path: Path, machine: str) -> None:
    with Cluster(tmp_path / "data", flags=("--machine", machine)) as cluster:
        (member,) = cluster.members
        assert ctl(member, "call", "counter.add", "ann") == "1\n"
        member.stop(signal.SIGKILL)
        source = tmp_path / "counter.py"
        source.write_text(source.read_text().replace("dict[str, int]", "dict[str, bytes]"))
        member.start()
        assert member.process is not None and member.process.wait(TIMEOUT) == 1
        assert "counter: the field votes.value is stored as int, but the class declares bytes" in member.log
