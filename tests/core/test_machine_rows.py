"""Applying the writes of user state machines: the predecessor rule, atomicity, snapshots and backups."""

from __future__ import annotations

import msgspec
import pytest

from tercet.core.command import ApplyResult, Command, encode_command
from tercet.core.etcd.convert import state_of
from tercet.core.etcd.data_dir import restored_buckets
from tercet.core.etcd.restore import RestoreJob
from tercet.core.etcd.schema import BUCKETS, VERSIONS, encode_state
from tercet.core.etcd.snapshot import Export, Import
from tercet.core.machine import Machine
from tercet.core.machine_rows import BUCKET, GroupWrites, Position, Writes
from tercet.core.raft.types import Entry
from tercet.core.rpc_errors import STALE_WRITES


def entry(
    machine: Machine, group: GroupWrites, position: Position = (2, 9), previous: Position = (1, 1),
    auth_revision: int = 0, name: str = "m.items", term: int = 2,
) -> Entry:  # fmt: skip
    payload = msgspec.msgpack.encode(Writes(position, previous, auth_revision, {name: group}))
    data = encode_command(Command.MACHINE_WRITES, 1, 1, payload)
    return Entry(term=term, index=machine.applied_index + 1, data=data)


@pytest.fixture
def machine() -> Machine:
    machine = Machine()
    machine.apply(entry(machine, GroupWrites(put={b"b": b"1", b"a": b"2"}), (1, 1), (0, 0), term=1))
    return machine


@pytest.mark.parametrize(
    "change",
    [{"previous": (1, 2)}, {"previous": (2, 1)}, {"position": (1, 2)}, {"auth_revision": 3}],
    ids=["other predecessor", "its number in another term", "appended in a later term", "other permissions"],
)
def test_writes_from_another_state_have_no_effect(machine: Machine, change: dict[str, Position]) -> None:
    before = list(machine.custom.rows())
    assert machine.apply(entry(machine, GroupWrites(clear=True), **change)).error == STALE_WRITES  # type: ignore[arg-type]
    assert list(machine.custom.rows()) == before
    assert machine.apply(entry(machine, GroupWrites(clear=True))).error is None
    assert "m.items" not in machine.custom.groups


@pytest.mark.parametrize(
    ("name", "key"), [("*last", b""), ("a\0b", b""), ("a" * 300, b""), ("a", b"k" * 201)]
)
def test_writes_that_a_backend_cannot_store_are_rejected(machine: Machine, name: str, key: bytes) -> None:
    before = list(machine.custom.rows())
    assert machine.apply(entry(machine, GroupWrites(put={key: b"1"}), name=name)).error is not None
    assert list(machine.custom.rows()) == before


def test_large_entry_is_invisible_until_its_last_step_and_to_an_open_snapshot(machine: Machine) -> None:
    rows = {b"%d" % number: b"3" * 10 for number in range(5000)}
    groups = machine.custom.groups
    steps = machine.begin(entry(machine, GroupWrites(delete={b"a": None}, put=rows)))
    assert not isinstance(steps, ApplyResult)
    assert {(len(machine.custom.groups["m.items"]), machine.custom.last) for _ in steps} == {(2, (1, 1))}
    assert len(machine.custom.groups["m.items"]) == 5001 and groups["m.items"] == {b"b": b"1", b"a": b"2"}


def test_clear_visits_no_row_and_the_backend_keeps_only_later_writes(machine: Machine) -> None:
    rows = {b"%d" % number: b"3" for number in range(5000)}
    machine.apply(entry(machine, GroupWrites(put=rows)))
    steps = machine.begin(entry(machine, GroupWrites(clear=True, put={b"7": b"new"}), (2, 10), (2, 9)))
    assert not isinstance(steps, ApplyResult) and not list(steps) and len(machine.changes) == 2
    machine.apply(entry(machine, GroupWrites(put={b"8": b"later"}), (2, 11), (2, 10)))
    stored = {key: value for (_, key), value in machine.take_changes().items() if value is not None}
    assert stored == dict(machine.custom.rows()) and len(stored) == 3


def written(export: Export) -> Import:
    for _ in export.measure():
        pass
    data = b"".join(export.chunks(4096))
    return Import(lambda offset, length: data[offset : offset + length], len(data))


def test_restored_backup_has_the_same_rows(machine: Machine) -> None:
    saved = written(Export(encode_state(state_of(machine), lambda: ())))
    restored = Machine()
    source = written(Export(restored_buckets(saved, [])))
    for bucket, key, value in RestoreJob(source, (), 1, 1, machines=source.machines()).changes():
        if bucket == BUCKET and value is not None:
            restored.custom.load(key, value)
    assert list(restored.custom.groups["m.items"]) == [b"a", b"b"]
    assert restored.apply(entry(restored, GroupWrites())).error is None


def test_backup_without_machines_has_no_bucket_for_them() -> None:
    *names, last = (
        name for name, _ in written(Export(encode_state(state_of(Machine()), lambda: ()))).buckets()
    )
    assert tuple(names) == BUCKETS and last.startswith(VERSIONS)
