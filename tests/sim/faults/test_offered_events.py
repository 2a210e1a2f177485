"""Every event that the error for an unknown one offers has code that reports it, and starts a fault."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tercet.core.auth.commands import ENABLE
from tercet.core.command import Command, encode_command
from tercet.core.members import MemberCommand, conf_change
from tercet.core.raft.types import Effects, Entry, EntryKind, encode_conf_change
from tercet.jepsen_like.campaign.plan import Plan, require_valid_plan
from tercet.net.common.failpoint_names import POINTS
from tercet.sim.faults.kind import Fault
from tercet.sim.faults.schedules import read_fault
from tercet.sim.faults.triggers import CUE_EVENTS, EVENTS, IMPOSSIBLE_EVENTS, IO_EVENTS, TEST_EVENTS
from tercet.sim.recording.coverage_marks import COVERAGE_MARKS, FAULT_MARKS, RAFT_MARKS, Marks
from tercet.sim.simulation import Simulation

from tests.support.paths import ROOT, TESTS


def offered(error: pytest.ExceptionInfo[ValueError]) -> set[str]:
    return set(re.split("[Cc]hoices: ", str(error.value))[1].split(", "))


def text_of(directory: Path, pattern: str) -> str:
    return "\n".join(path.read_text() for path in directory.rglob(pattern))


def test_tests_and_plans_are_offered_only_their_own_events() -> None:
    with pytest.raises(ValueError) as of_tests:
        read_fault("kill@0:n1~lunch1")
    with pytest.raises(ValueError) as of_plans:
        Plan.of(seed=1, schedule="kill@0:n1~lunch1")
    assert offered(of_tests) == {event.replace(" ", "-") for event in EVENTS}
    assert offered(of_tests) - offered(of_plans) == set(TEST_EVENTS)


@pytest.mark.parametrize("event", [*IMPOSSIBLE_EVENTS, *TEST_EVENTS])
def test_plan_with_an_event_that_cannot_occur_is_rejected(event: str) -> None:
    assert event in (*COVERAGE_MARKS, *IO_EVENTS, *CUE_EVENTS)
    with pytest.raises(
        ValueError, match="needs a simulated test" if event in TEST_EVENTS else "cannot occur"
    ):
        require_valid_plan(Plan(seed=1, schedule=(Fault(0, "kill", 10, ("n1",), event=event),)))


def marks_of_all_commands() -> set[str]:
    """Commit each command in the kind of entry that a member proposes for it, and return the marks."""
    entries = []
    for command in (*Command, ENABLE):
        data = encode_command(command, 1, 1, b"")  # type: ignore[arg-type]
        if command in (Command.MEMBER_ADD, Command.MEMBER_REMOVE, Command.MEMBER_PROMOTE):
            change = conf_change(MemberCommand(command), b"", header=data)
            entries.append(
                Entry(term=1, index=1, kind=EntryKind.CONF_CHANGE, data=encode_conf_change(change))
            )
        else:
            entries.append(Entry(term=1, index=1, kind=EntryKind.NORMAL, data=data))
    simulation = Simulation(1, members=1)
    simulation.run(simulation.boot)
    state = simulation.cluster.states["n1"]
    counted: set[str] = set()
    marks = Marks(lambda _, mark: counted.add(mark))
    marks("n1", None, None, state)
    marks("n1", object(), Effects(committed=tuple(entries)), state)
    return counted


@pytest.mark.costly
def test_every_offered_event_has_a_source() -> None:
    """``test_failpoint_list_matches_the_code`` finds the failpoints, and transcripts run the Raft core."""
    transcripts = text_of(TESTS / "core" / "transcripts", "raft_*.txt")
    simulator = text_of(ROOT / "sim", "*.py")
    reported = {
        *POINTS,
        *marks_of_all_commands(),
        *re.findall(r"reject ([\w/-]+)", transcripts),
        *(mark for mark in RAFT_MARKS if simulator.count(f'"{mark}"') > 1),
        *(mark for mark in FAULT_MARKS if f'count("{mark}")' in simulator),
        *(
            f"wire.{name}"
            for name in re.findall(r'(?:_count_fault\(|_deliver_late, \w+, )"(.+?)"', simulator)
        ),
    }
    assert set(EVENTS) - reported == {*IO_EVENTS, *CUE_EVENTS}  # which the tests of triggers cover


@pytest.mark.costly
def test_every_offered_mark_starts_its_fault() -> None:
    marks = [event for event in EVENTS if event in COVERAGE_MARKS]
    simulation = Simulation(1, members=1)

    async def main() -> None:
        await simulation.boot()
        simulation.nemesis.play([Fault(0, "clock-skew", 0, ("self",), 1, event=mark) for mark in marks])
        for mark in marks:
            simulation.sim.host("n1").count(mark)
        await simulation.sim.sleep(0.01)

    simulation.run(main)
    assert simulation.nemesis.fired == {"clock-skew": len(marks)}
