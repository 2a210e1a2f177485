"""The apply version: activation at one log index, gated commands, and builds that are too old."""

from __future__ import annotations

import pytest

from tercet.core import apply_version
from tercet.core.apply_version import INITIAL, INTRODUCED_IN, SUPPORTED, encode_activation
from tercet.core.auth.commands import wrap
from tercet.core.auth.values import Identity
from tercet.core.errors import CannotApply
from tercet.core.machine import KNOWN_COMMANDS, ApplyResult, Command, Machine, encode_command
from tercet.core.members import MemberView
from tercet.core.raft.types import Entry
from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.checkers.state_dump import dump

#: A version that this build does not support.
FUTURE = SUPPORTED.stop
PUT = rpc.PutRequest(key=b"k", value=b"v").SerializeToString()


@pytest.fixture
def newer_build(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """Support ``FUTURE`` until the returned patch is undone."""
    monkeypatch.setattr(apply_version, "SUPPORTED", range(INITIAL, FUTURE + 1))
    return monkeypatch


def cluster() -> Machine:
    """Return the state of a cluster with voters 1 and 2 and learner 3."""
    machine = Machine()
    machine.members.load([MemberView(number, "m", (), (), number == 3) for number in (1, 2, 3)], ())
    return machine


def apply(machine: Machine, kind: int, payload: bytes) -> ApplyResult:
    data = encode_command(kind, 1, 1, payload)  # type: ignore[arg-type]
    return machine.apply(Entry(1, machine.applied_index + 1, data))


def activate(machine: Machine, version: int, supporters: tuple[int, ...] = (1, 2, 3)) -> int:
    assert apply(machine, Command.APPLY_VERSION, encode_activation(version, supporters)).error is None
    return machine.apply_version.active


@pytest.mark.usefixtures("newer_build")
def test_activation_needs_every_member_including_learners_and_never_goes_back() -> None:
    machine = cluster()
    assert activate(machine, FUTURE, (1, 2)) == INITIAL
    assert activate(machine, FUTURE, (1, 2, 3, 4)) == FUTURE
    assert activate(machine, INITIAL) == FUTURE


def test_activation_without_unanimity_does_not_stop_an_older_build() -> None:
    assert activate(cluster(), FUTURE, (1, 2)) == INITIAL


def test_new_command_is_rejected_before_the_activation_entry(newer_build: pytest.MonkeyPatch) -> None:
    newer_build.setitem(INTRODUCED_IN, Command.PUT, FUTURE)
    machine = cluster()
    error = apply(machine, Command.PUT, PUT).error
    assert error is not None and error.code == Status.FAILED_PRECONDITION and machine.revision == 1
    activate(machine, FUTURE)
    assert apply(machine, Command.PUT, PUT).revision == 2


@pytest.mark.parametrize(
    ("kind", "payload", "message"),
    [
        (Command.APPLY_VERSION, encode_activation(FUTURE, (1, 2, 3)), f"requires apply version {FUTURE}"),
        (200, b"", "entry 2 has command 200"),
        (Command.AS_USER, wrap(Identity("ann", 1), 200, b""), "entry 2 has command 200"),
    ],
)
def test_entry_of_a_newer_build_stops_the_member_and_changes_nothing(
    kind: int, payload: bytes, message: str
) -> None:
    machine = cluster()
    apply(machine, Command.PUT, PUT)
    before = dump(machine)
    with pytest.raises(CannotApply, match=message):
        apply(machine, kind, payload)
    assert dump(machine) == before


def test_stored_version_is_restored_and_stops_an_older_build(newer_build: pytest.MonkeyPatch) -> None:
    machine = cluster()
    activate(machine, FUTURE)
    [(bucket, key, value)] = machine.take_rows()
    assert value is not None
    loaded = Machine()
    loaded.loaders()[bucket](key, value)
    assert loaded.apply_version.active == FUTURE
    newer_build.undo()
    with pytest.raises(CannotApply, match=f"requires apply version {FUTURE}"):
        Machine().loaders()[bucket](key, value)


def test_known_commands_are_exactly_those_with_a_handler() -> None:
    assert set(Machine()._handlers) == KNOWN_COMMANDS


def test_every_command_added_after_the_initial_version_is_gated() -> None:
    initial = {*range(1, 13), 15, 17, 18, *range(20, 37), *range(45, 49), 55, 60, 61}
    assert KNOWN_COMMANDS - initial == set(INTRODUCED_IN), (
        "a new command needs a new apply version: see 'Change what a log entry does' in CONTRIBUTING.md"
    )
    assert all(INITIAL < version < FUTURE for version in INTRODUCED_IN.values())
