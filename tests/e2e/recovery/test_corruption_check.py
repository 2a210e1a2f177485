"""Three real members whose state diverges: the alarm and the documented recovery."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.e2e.machine_commands import ctl
from tests.support.e2e.processes import Cluster, Member, wait_until

SOURCE = """
import tercet

class Raffle(tercet.StateMachine):
    winner: int = 0

    @tercet.command
    def play(self) -> int:
        self.winner = 4
        return self.winner

    @tercet.query
    def result(self) -> int:
        return self.winner
"""
#: A build with a bug: each member stores its process ID as the winner.
FAULTY_BUILD = """
import os
import msgspec
from tercet.__main__ import main
from tercet.core import machine_rows

def decode_writes(payload, decode=machine_rows.decode_writes):
    writes = decode(payload)
    if "raffle" in writes.groups and writes.groups["raffle"].put.get(b"winner") == msgspec.msgpack.encode(4):
        writes.groups["raffle"].put[b"winner"] = msgspec.msgpack.encode(os.getpid())
    return writes

machine_rows.decode_writes = decode_writes
main()
"""


def call(member: Member, request: dict[str, str]) -> object:
    return wait_until("a call succeeds", lambda: member.http("/v3/machine/call", request))["result"]


@pytest.mark.costly
def test_diverged_state_machine_raises_the_alarm_and_a_restore_recovers(tmp_path: Path) -> None:
    (tmp_path / "raffle.py").write_text(SOURCE)
    flags = ("--machine", f"{tmp_path}/raffle.py:Raffle", "--corrupt-check-time", "200ms")
    play = {"machine": "raffle", "method": "play"}
    snapshot = str(tmp_path / "snapshot")
    query = {"machine": "raffle", "method": "result"}
    cluster = Cluster(tmp_path / "diverged", 3, flags=flags)
    for member in cluster.members:
        member.program = [sys.executable, "-P", "-c", FAULTY_BUILD]
    with cluster:
        first = cluster.members[0]
        assert call(first, play) == "4"
        winner = call(first, query)
        assert winner != "4"
        alarms = wait_until("an alarm", lambda: (first.http("/v3/maintenance/alarm", {}) or {}).get("alarms"))
        assert alarms == [{"alarm": "CORRUPT"}]  # of member 0: no two members agree
        wait_until(
            "the log record",
            lambda: "state machine raffle" in "".join(member.log for member in cluster.members),
        )
        assert "corrupt cluster" in ctl(first, "call", "raffle.play")
        assert "Snapshot saved" in ctl(first, "snapshot", "save", snapshot)

    restored = Cluster(tmp_path / "restored", 3, flags=flags)
    for member in restored.members:
        given = dict(zip(member.arguments[::2], member.arguments[1::2], strict=True))
        names = [name for name in given if name.startswith(("--name", "--data-dir", "--initial-"))]
        ctl(member, "snapshot", "restore", snapshot, *(f"{name}={given[name]}" for name in names))
        member.start()
    try:
        first, last = restored.members[0], restored.members[-1]
        assert call(last, query) == winner
        assert "alarm:CORRUPT" in ctl(first, "alarm", "disarm")
        assert call(first, play) == "4"
        applied = int(first.status()["raftAppliedIndex"])
        wait_until("more checks have run", lambda: int(first.status()["raftAppliedIndex"]) >= applied + 3)
        assert ctl(first, "alarm", "list") == ""
    finally:
        restored.kill_all()
