"""A command that looks at more than its arguments and fields is named, and what it looks at."""

from __future__ import annotations

import pytest

import tercet
from tercet.core.machine import Command, encode_command
from tercet.core.members import bootstrap_entries
from tercet.core.raft.types import Entry
from tercet.core.statemachine.definition import definition_of
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.sim.checkers.determinism import find_chance

from .careless import MACHINES, Chance, Clean, Clock, Hidden, Order


def log(machine: type[tercet.StateMachine]) -> list[Entry]:
    """A member that has all machines, and calls of one."""
    entries = list(bootstrap_entries([(1, "n1", ("http://n1:2380",))]))
    versions = {one.machine_name: 1 for one in MACHINES}
    said = rpc.MachinesOfMember(member_id=1, versions=versions).SerializeToString()
    entries.append(Entry(1, 2, encode_command(Command.MACHINES_OF_MEMBER, 1, 1, said)))
    for index in range(3, 8):
        call = rpc.CallRequest(
            machine=machine.machine_name, method="act", arguments=f'[["a{index}", "b", "c", "d"]]', version=1
        )
        entries.append(Entry(1, index, encode_command(Command.MACHINE_CALL, 1, 1, call.SerializeToString())))
    return entries


@pytest.mark.parametrize(("machine", "said"), [
    (Clock, "it reads the clock"),
    (Chance, "it draws by chance"),
    (Order, "it depends on the order of a set"),
    (Hidden, "it keeps something outside of its fields"),
])  # fmt: skip
def test_a_careless_command_is_named_with_what_it_looks_at(
    machine: type[tercet.StateMachine], said: str
) -> None:
    found = find_chance([definition_of(one) for one in MACHINES], log(machine))
    assert found.startswith(f'{machine.machine_name}.act with [["a')
    assert said in found


def test_one_that_looks_at_its_arguments_and_fields_is_not() -> None:
    assert find_chance([definition_of(one) for one in MACHINES], log(Clean)) == ""
