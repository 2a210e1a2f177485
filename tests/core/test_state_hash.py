"""The state hash covers all replicated state, ignores how a member obtained it, and works in small steps."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from google.protobuf.message import Message

from tercet.core.auth.commands import AUTH_COMMANDS
from tercet.core.incarnation import Incarnation
from tercet.core.machine import ApplyResult, Command, Machine, encode_command
from tercet.core.machine_rows import GroupWrites
from tercet.core.members import bootstrap_entries
from tercet.core.mvcc.incremental import PAGE_BYTES, PAGE_KEYS, Steps, finish
from tercet.core.raft.types import Entry
from tercet.core.state_hash import CAPTURES_MAX, Capture, ComponentHash, hash_capture
from tercet.core.v2.values import Node, Write
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.machine_writes import next_writes
from tests.support.core.restart import restarted


def entry(machine: Machine, kind: int, request: Message | msgspec.Struct | bytes = b"") -> Entry:
    if isinstance(request, msgspec.Struct):
        request = msgspec.msgpack.encode(request)
    payload = request if isinstance(request, bytes) else request.SerializeToString()
    return Entry(1, machine.applied_index + 1, encode_command(kind, 1, 1, payload))  # type: ignore[arg-type]


def apply(machine: Machine, kind: int, request: Message | msgspec.Struct | bytes = b"") -> None:
    assert machine.apply(entry(machine, kind, request)).error is None


def add(machine: Machine, name: str, count: int) -> None:
    groups = {"stock": {b"last": b"%d" % count}, "stock.items": {name.encode(): b"%d" % count}}
    writes = next_writes(machine, {group: GroupWrites(put=rows) for group, rows in groups.items()})
    apply(machine, Command.MACHINE_WRITES, writes)


def populated() -> Machine:
    """Return a machine that has rows in every bucket."""
    machine = Machine()
    for one in bootstrap_entries([(1, "a", ("http://a",)), (2, "b", ("http://b",))]):
        machine.apply(one)
    apply(machine, Command.INCARNATION, Incarnation(id=7).encode())
    apply(machine, Command.MEMBER_REMOVE, rpc.MemberRemoveRequest(ID=2))
    apply(machine, Command.CLUSTER_VERSION, internal.ClusterVersion(version="3.4.0"))
    for number, name in enumerate(("pear", "apple", "quince", "fig"), 1):  # not sorted, unlike rows on disk
        add(machine, name, number)
        apply(machine, Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=9 - number, TTL=60))
        apply(machine, Command.PUT, rpc.PutRequest(key=name.encode(), lease=9 - number))
        apply(machine, Command.V2_WRITE, Write("PUT", f"/fruit/{name}", 1, name, ttl=5))
        apply(machine, Command.V2_WRITE, Write("PUT", f"/2/users/{name}", 1, name, secret=True))
        apply(machine, AUTH_COMMANDS["UserAdd"], rpc.AuthUserAddRequest(name=name, hashedPassword="cnB3"))
        apply(machine, AUTH_COMMANDS["RoleAdd"], rpc.AuthRoleAddRequest(name=name))
    alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=1, alarm=rpc.NONE)
    apply(machine, Command.ALARM, alarm)
    return machine


def capture(machine: Machine) -> Capture:
    result = machine.captures.handle(machine, b"")
    if not isinstance(result, tuple):
        finish(result)
    return machine.captures.pending.pop(machine.applied_index)


def hashes(machine: Machine) -> dict[str, ComponentHash]:
    return finish(hash_capture(capture(machine)))


def mismatches(one: Machine, other: Machine) -> list[str]:
    """Return the components that are comparable and differ."""
    ours, theirs = hashes(one), hashes(other)
    common = [name for name in ours if name in theirs and ours[name].layout == theirs[name].layout]
    return sorted(name for name in common if ours[name].value != theirs[name].value)


@pytest.mark.parametrize("bucket", sorted(Machine().loaders().keys() - {"apply_version"}))
def test_losing_any_bucket_of_the_backend_changes_the_hash(bucket: str) -> None:
    """If this fails for a new bucket, add it to ``state_hash._sources`` and to ``populated``."""
    assert mismatches(populated(), restarted(populated(), without=bucket))


def test_names_in_the_initial_cluster_do_not_change_the_hash_until_a_member_publishes_its_own() -> None:
    """The cluster ID covers the peer URLs of ``--initial-cluster``, but members may differ in its names."""
    machines = {"b": Machine(), "second": Machine()}
    for name, machine in machines.items():
        for bootstrap in bootstrap_entries([(1, "a", ("http://a",)), (2, name, ("http://b",))]):
            machine.apply(bootstrap)
    assert mismatches(*machines.values()) == []
    for name, machine in machines.items():
        published = internal.MemberAttributes(member_id=2, name=name, client_urls=["http://b:2379"])
        apply(machine, Command.MEMBER_ATTRIBUTES, published)
    assert mismatches(*machines.values()) == ["members"]


def test_the_apply_version_changes_the_hash() -> None:
    other = populated()
    other.apply_version.active += 1
    assert mismatches(populated(), other) == ["apply version"]


def test_every_attribute_of_the_machine_is_hashed_or_declared_local() -> None:
    """Add new replicated state to ``state_hash._sources``. List it here only if members may differ in it."""
    local = {"counters", "changes", "captures", "purging", "_handlers", "_leases", "_staged", "_earlier"}
    position = {"applied_index", "applied_term"}  # members are compared at the same entry
    read: set[str] = set()

    class Recording(Machine):
        def __getattribute__(self, name: str) -> object:
            read.add(name)
            return super().__getattribute__(name)

    machine = Recording()
    read.clear()
    capture(machine)
    assert vars(Machine()).keys() - read <= local | position


def test_a_restarted_member_has_the_hash_of_one_that_applied_the_log() -> None:
    assert hashes(restarted(populated())) == hashes(populated())


@pytest.mark.costly
def test_the_hash_does_not_depend_on_the_python_hash_seed() -> None:
    seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    done = subprocess.run(
        [sys.executable, "-m", "tests.core.test_state_hash"],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"PYTHONHASHSEED": seed},
        capture_output=True,
        check=True,
    )
    assert msgspec.json.decode(done.stdout, type=dict[str, ComponentHash]) == hashes(populated())


def test_a_mismatch_names_the_groups_of_the_state_machine() -> None:
    one, other = populated(), populated()
    add(one, "fig", 1)
    add(other, "fig", 2)
    assert mismatches(one, other) == ["state machine stock", "state machine stock.items"]


def test_values_that_are_swapped_between_keys_change_the_hash() -> None:
    one, other = populated(), populated()
    for machine, counts in ((one, (1, 2)), (other, (2, 1))):
        add(machine, "fig", counts[0])
        add(machine, "pear", counts[1])
        add(machine, "apple", 0)
    assert mismatches(one, other) == ["state machine stock.items"]


def test_a_group_that_only_one_member_has_is_a_mismatch() -> None:
    other = populated()
    del other.custom.groups["stock.items"]
    assert mismatches(populated(), other) == ["state machine groups"]


def test_v2_histories_that_begin_at_different_indexes_are_not_compared() -> None:
    """Members that migrated from etcd data directories have such histories."""
    adopted = populated()
    adopted.v2.known_from = adopted.v2.index - 1
    assert mismatches(populated(), adopted) == []


def test_password_hashes_with_different_salts_cause_no_mismatch_but_a_missed_change_does() -> None:
    """etcd 3.4 salts a password separately on each member, and its data directories can be migrated."""
    one, other = populated(), populated()
    one.auth.change_password("fig", b"hash with one salt")
    assert mismatches(one, other) == ["auth"]
    other.auth.change_password("fig", b"hash with another salt")
    assert mismatches(one, other) == []


def test_a_capture_changes_no_state_and_ignores_later_entries() -> None:
    machine = populated()
    expected = hashes(machine)
    apply(machine, Command.CAPTURE_STATE)
    index = machine.applied_index
    assert hashes(restarted(populated())) == expected
    add(machine, "fig", 7)
    apply(machine, Command.V2_WRITE, Write("DELETE", "/fruit", 1, recursive=True))
    checkpoint = rpc.LeaseCheckpoint(ID=8, remaining_TTL=3)
    apply(machine, Command.LEASE_CHECKPOINT, rpc.LeaseCheckpointRequest(checkpoints=[checkpoint]))
    assert finish(hash_capture(machine.captures.pending[index])) == expected != hashes(machine)


def test_captures_that_are_never_requested_are_bounded() -> None:
    machine = populated()
    for _ in range(CAPTURES_MAX + 3):
        apply(machine, Command.CAPTURE_STATE)
    assert len(machine.captures.pending) == CAPTURES_MAX
    assert machine.applied_index in machine.captures.pending


def count_steps(steps: Steps[object]) -> int:
    return sum(1 for _ in steps)


@pytest.mark.parametrize(
    ("rows", "size", "capture_steps"), [(30 * PAGE_KEYS, 1, 2), (30, PAGE_BYTES, 0)], ids=["many", "large"]
)
def test_a_large_state_is_captured_and_hashed_in_steps(rows: int, size: int, capture_steps: int) -> None:
    machine = populated()
    for number in range(rows):
        machine.v2.tree.load(Node(key=f"/{number}", value="x" * size))
    result = machine.begin(entry(machine, Command.CAPTURE_STATE))
    assert (0 if isinstance(result, ApplyResult) else count_steps(result)) >= capture_steps
    assert count_steps(hash_capture(machine.captures.pending[machine.applied_index])) >= 30


if __name__ == "__main__":
    print(msgspec.json.encode(hashes(populated())).decode())
