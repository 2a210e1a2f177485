"""What users' machines hold goes with a snapshot in etcd's form, and comes back."""

from __future__ import annotations

from tercet.core.etcd.convert import state_of
from tercet.core.etcd.data_dir import restored_buckets
from tercet.core.etcd.restore import RestoreJob
from tercet.core.etcd.schema import BUCKETS, VERSIONS, encode_state
from tercet.core.etcd.snapshot import Export, Import
from tercet.core.machine import Machine

from .ledger import Bank, answer, ask, call, member_with


def saved(machine: Machine) -> Import:
    """A snapshot file of a machine without keys."""
    return written(Export(encode_state(state_of(machine), lambda: ())))


def written(export: Export) -> Import:
    """The file, to be read."""
    for _ in export.measure():
        pass
    data = b"".join(export.chunks(4096))
    return Import(lambda offset, length: data[offset : offset + length], len(data))


def test_a_restored_cluster_goes_on_with_the_state() -> None:
    machine = member_with(Bank)
    for name in ("bob", "ann"):
        call(machine, "bank.deposit", f'["{name}", 5]')
    fresh = Machine(machine.custom.definitions.values())
    loaders = fresh.loaders()
    for bucket, key, value in RestoreJob(saved(machine), machine.members.all(), 9, 2).changes():
        if bucket in loaders and value is not None:
            loaders[bucket](key, value)
    fresh.custom.loaded()
    assert answer(call(fresh, "bank.deposit", '["ann", 1]')) == "6"
    assert b'["bob","ann"]' in fresh.query_custom(ask("bank.names"))


def test_what_a_restored_cluster_adds_replaces_nothing() -> None:
    """Its log begins anew, so entries get numbers that the old cluster's had."""
    machine = member_with(Bank)
    for name in ("bob", "ann", "cid"):
        call(machine, "bank.deposit", f'["{name}", 5]')
    database = written(Export(restored_buckets(saved(machine), 1)))
    fresh = Machine(machine.custom.definitions.values())
    loaders = fresh.loaders()
    for bucket, key, value in RestoreJob(database, machine.members.all(), 1, 1).changes():
        if bucket in loaders and value is not None:
            loaders[bucket](key, value)
    fresh.custom.loaded()
    fresh.applied_index = 1
    for name in ("eve", "dan"):
        call(fresh, "bank.deposit", f'["{name}", 1]')
    again = Machine(machine.custom.definitions.values())
    for bucket, key, value in fresh.custom.rows():
        again.loaders()[bucket](key, value)
    for member in (fresh, again):
        assert b'["bob","ann","cid","eve","dan"]' in member.query_custom(ask("bank.names"))


def test_snapshot_without_machines_has_no_bucket_for_them() -> None:
    *names, last = (name for name, _ in saved(Machine()).buckets())
    assert tuple(names) == BUCKETS and last.startswith(VERSIONS)
