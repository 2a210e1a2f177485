"""A dump has digests of large values, and a report still shows how they differ."""

from __future__ import annotations

import pickle

import pytest

from tercet.core.command import HEADER, Command
from tercet.core.group import Group
from tercet.core.machine import Machine
from tercet.core.raft.types import Entry, EntryKind
from tercet.core.v2.values import Node
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.checkers.state_diff import find_difference
from tercet.sim.checkers.state_dump import dump

LARGE = b"start" + bytes(700_000)


def machine_with(value: bytes) -> Machine:
    machine = Machine()
    data = HEADER.pack(Command.PUT, 1, 1) + rpc.PutRequest(key=b"k" * 200, value=value).SerializeToString()
    machine.apply(Entry(index=1, term=1, kind=EntryKind.NORMAL, data=data))
    return machine


def group_with(value: bytes) -> Group:
    group = Group()
    group.put(b"row", value)
    return group


@pytest.mark.parametrize(
    "make", [machine_with, group_with, lambda value: Node("/k", value.decode()), lambda value: [value]]
)
def test_dump_of_a_large_value_is_small_and_depends_on_its_last_byte(make: type) -> None:
    first = dump(make(LARGE + b"a"))
    assert len(pickle.dumps(first)) < 10_000
    assert first == dump(make(LARGE + b"a")) != dump(make(LARGE + b"b"))


def test_report_has_the_size_the_checksum_and_the_start_of_a_large_value() -> None:
    difference = find_difference({"n1": dump(machine_with(LARGE)), "n2": dump(machine_with(LARGE + b"x"))})
    assert difference is not None
    first, second = difference.detail.split(", but ")
    assert "version 1, created at 2, value <700,005 bytes with CRC" in first and "b'start\\x00" in first
    assert "<700,006 bytes" in second
