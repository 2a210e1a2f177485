"""A nondeterministic state machine on three real members: the alarm and the documented recovery."""

from __future__ import annotations

from pathlib import Path

from .processes import Cluster, Member, wait_until
from .test_state_machines import ctl

#: The purity lint does not follow calls into other modules.
SOURCE = """
import tercet
from helper import draw

class Raffle(tercet.StateMachine):
    winner: int = 0

    @tercet.command
    def play(self) -> int:
        self.winner = draw()
        return self.winner

    @tercet.query
    def result(self) -> int:
        return self.winner
"""


def call(member: Member, request: dict[str, str]) -> object:
    return wait_until("a call succeeds", lambda: member.http("/v3/machine/call", request))["result"]


def test_a_nondeterministic_command_raises_the_alarm_and_a_restore_recovers(tmp_path: Path) -> None:
    (tmp_path / "raffle.py").write_text(SOURCE)
    (tmp_path / "helper.py").write_text("from os import getpid as pid\ndef draw():\n    return pid()\n")
    flags = ("--machine", f"{tmp_path}/raffle.py:Raffle", "--corrupt-check-time", "200ms")
    play = {"machine": "raffle", "method": "play"}
    snapshot = str(tmp_path / "snapshot")
    with Cluster(tmp_path / "diverged", 3, flags=flags) as cluster:
        first = cluster.members[0]
        winner = call(first, play)
        alarms = wait_until("an alarm", lambda: (first.http("/v3/maintenance/alarm", {}) or {}).get("alarms"))
        assert alarms == [{"alarm": "CORRUPT"}]  # of member 0: no two members agree
        assert "state machine raffle.winner" in "".join(member.log for member in cluster.members)
        assert "corrupt cluster" in ctl(first, "call", "raffle.play")
        assert "Snapshot saved" in ctl(first, "snapshot", "save", snapshot)

    (tmp_path / "helper.py").write_text("def draw():\n    return 4\n")
    restored = Cluster(tmp_path / "restored", 3, flags=flags)
    for member in restored.members:
        given = dict(zip(member.arguments[::2], member.arguments[1::2], strict=True))
        names = [name for name in given if name.startswith(("--name", "--data-dir", "--initial-"))]
        ctl(member, "snapshot", "restore", snapshot, *(f"{name}={given[name]}" for name in names))
        member.start()
    try:
        first, last = restored.members[0], restored.members[-1]
        query = {"machine": "raffle", "method": "result"}
        assert call(last, query) == winner
        assert "alarm:CORRUPT" in ctl(first, "alarm", "disarm")
        assert call(first, play) == "4"
        applied = int(first.status()["raftAppliedIndex"])
        wait_until("more checks have run", lambda: int(first.status()["raftAppliedIndex"]) >= applied + 3)
        assert ctl(first, "alarm", "list") == ""
    finally:
        restored.kill_all()
