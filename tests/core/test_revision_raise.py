"""When a raise of the revision is due, what its entries do, and a store whose revisions have a gap."""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec
import pytest

from tercet.core import revision_raise
from tercet.core.apply_version import INITIAL, RAISED_EVENTS, RAISED_REVISION
from tercet.core.command import HEADER, Command, encode_command
from tercet.core.etcd.data_dir import relies_on_clock
from tercet.core.incarnation import Incarnation
from tercet.core.machine import Machine
from tercet.core.members import MemberView
from tercet.core.mvcc.hashing import hash_history, hash_in_pages
from tercet.core.mvcc.incremental import PAGE_KEYS, finish
from tercet.core.mvcc.store import Store
from tercet.core.raft.log import Log, empty_log
from tercet.core.raft.types import Entry, EntryKind
from tercet.core.revision_raise import (
    ROUNDED_MIN,
    TARGET_MAX,
    UNSEEN_CHANGES_MAX,
    date_after,
    is_raise_due,
    raise_entries,
)
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc

NOW = 1_800_000_000_000_000
RESTORED = Incarnation(id=7, index=1, origin=5)
RECOVERED = Incarnation(id=7, index=1, origin=None, ancestors=(3,))


def log_with(*commands: Command | None) -> Log:
    """Return a log of these commands. None is a leader's no-op."""
    data = [b"" if kind is None else encode_command(kind, 0, 0, b"") for kind in commands]
    return empty_log().append(tuple(Entry(1, index, one) for index, one in enumerate(data, 1)))


def apply(machine: Machine, kind: Command, payload: bytes) -> None:
    result = machine.apply(Entry(1, machine.applied_index + 1, encode_command(kind, 0, 0, payload)))
    if result.error is not None:
        raise result.error


def put(machine: Machine, key: bytes) -> None:
    apply(machine, Command.PUT, rpc.PutRequest(key=key, value=b"value").SerializeToString())


def raise_to(machine: Machine, revision: int) -> None:
    apply(machine, Command.RAISE_REVISION, internal.RaiseRevision(revision=revision).SerializeToString())


def new_machine(version: int = RAISED_REVISION) -> Machine:
    machine = Machine()
    machine.apply_version.adopt(version, "the test")
    return machine


def purge(store: Store) -> None:
    assert any(store.purge(3) for _ in range(10_000))


@pytest.mark.parametrize("incarnation", [RESTORED, RECOVERED])
def test_raise_is_due_until_the_incarnation_has_another_entry(incarnation: Incarnation) -> None:
    assert is_raise_due(incarnation, log_with(Command.INCARNATION))
    assert is_raise_due(incarnation, log_with(Command.INCARNATION, None, Command.APPLY_VERSION))
    assert not is_raise_due(incarnation, log_with(Command.INCARNATION, Command.RAISE_REVISION, None))
    assert not is_raise_due(incarnation, log_with(Command.INCARNATION, Command.PUT, None))
    assert not is_raise_due(incarnation, log_with(Command.MEMBER_ATTRIBUTES))


@pytest.mark.parametrize(
    ("incarnation", "commands", "base_index", "is_due"),
    [
        (RECOVERED, (Command.INCARNATION, Command.PUT, None), 2, False),
        (RECOVERED, (Command.INCARNATION, None), 1, True),
        (RECOVERED, (Command.INCARNATION, Command.PUT), 1, False),
        (Incarnation(id=7, index=2, ancestors=(3,)), (Command.PUT, Command.INCARNATION), 0, True),
        (Incarnation(origin=5), (Command.PUT, None), 1, True),
        (Incarnation(origin=5), (None, Command.PUT, None), 1, False),
    ],
)
def test_entries_count_from_the_incarnation_and_only_if_the_log_has_all_of_them(
    incarnation: Incarnation, commands: tuple[Command | None, ...], base_index: int, is_due: bool
) -> None:
    assert is_raise_due(incarnation, log_with(*commands).compacted(base_index)) == is_due


def test_change_of_the_configuration_is_no_preparation() -> None:
    assert not is_raise_due(RESTORED, empty_log().append((Entry(1, 1, b"", EntryKind.CONF_CHANGE),)))


@pytest.mark.parametrize("origin", [0, None])
def test_raise_is_not_due_after_a_founding_or_a_migration(origin: int | None) -> None:
    assert not is_raise_due(Incarnation(origin=origin), empty_log())
    assert not is_raise_due(Incarnation(id=7, index=1, origin=origin), log_with(Command.INCARNATION))


@pytest.mark.parametrize("durable_count", range(4))
def test_any_prefix_of_the_entries_leads_to_one_raise_of_old_data(durable_count: int) -> None:
    log = log_with(None)
    proposal = Incarnation(id=7, origin=5)
    incarnation = Incarnation(origin=5)
    if prefix := raise_entries(log, 1, proposal, NOW, NOW)[:durable_count]:
        log = log.append(prefix)
        incarnation = incarnation.after(proposal, 2)
    if is_raise_due(incarnation, log):
        log = log.append(raise_entries(log, 1, None if incarnation.id else proposal, NOW, NOW))
    machine = new_machine(INITIAL)
    machine.members.load([MemberView(1, "n1", ())], [])
    entries = log.entries(1, log.last_index)
    assert not any(machine.apply(entry).error for entry in entries)
    assert [entry.data[:1] for entry in entries].count(bytes([Command.RAISE_REVISION])) == 1
    assert {entry.data[1 : HEADER.size] for entry in entries[1:]} == {bytes(HEADER.size - 1)}  # no proposer
    assert machine.incarnation == Incarnation(id=7, index=2, origin=5)
    assert machine.revision == machine.store.compacted == NOW
    assert not is_raise_due(machine.incarnation, log)


@pytest.mark.parametrize("version", [RAISED_EVENTS - 1, RAISED_EVENTS])
def test_floor_of_events_only_rises_and_needs_its_apply_version(version: int) -> None:
    machine = new_machine(version)
    for floor, expected in ((0, None), (9, 9), (8, 9), (1 << 63, TARGET_MAX)):
        apply(machine, Command.RAISE_REVISION, internal.RaiseRevision(event_floor=floor).SerializeToString())
        rows = [msgspec.msgpack.decode(value) for _, value in machine.custom.rows()]
        assert rows == ([expected] if expected and version >= RAISED_EVENTS else [])


def target_at(now: float, revision: int = 1, saved_at: float = 0) -> int:
    return revision_raise.target_at(now, revision, saved_at)


def new_year(year: int) -> float:
    return datetime(year, 1, 1, tzinfo=UTC).timestamp()


def test_revision_has_at_most_14_digits_until_2057_and_then_keeps_rising() -> None:
    assert target_at(new_year(2026) + 1) == 100_000
    assert target_at(new_year(2057)) < ROUNDED_MIN
    assert target_at(new_year(2058)) == target_at(new_year(2058), ROUNDED_MIN) > ROUNDED_MIN


@pytest.mark.parametrize("revision", [ROUNDED_MIN, int(new_year(2027) * 1e6)])
def test_revision_in_microseconds_keeps_that_scale(revision: int) -> None:
    assert target_at(new_year(2028), revision) == new_year(2028) * 1e6


def test_revision_that_is_ahead_of_its_snapshots_time_rises_by_the_time_since() -> None:
    saved_at = new_year(2027)
    ahead = target_at(saved_at + 3600)
    assert target_at(saved_at + 2, ahead, saved_at) == ahead + 200_000
    assert target_at(saved_at + 2, 7, saved_at) == target_at(saved_at + 2)


def test_date_follows_a_future_one_and_keeps_rising_with_the_clock() -> None:
    now = new_year(2027)
    future = now + 3600
    assert future < date_after(future, now) < date_after(future, now + 1) < date_after(future, future + 1)
    assert date_after(future, now) < future + 60
    assert date_after(future, 0) > future
    assert date_after(future, future + 60) == future + 60
    assert date_after(0, 0) == 0


def test_slow_clock_of_the_saving_member_does_not_change_the_target() -> None:
    now = new_year(2027)
    assert target_at(now, target_at(now - 60), saved_at=now - 86_400) == target_at(now)


def test_wrong_clock_neither_lowers_nor_overflows_the_revision() -> None:
    assert target_at(-1e30) == target_at(1.5) == 1 + UNSEEN_CHANGES_MAX
    assert target_at(1e30) == target_at(1.5, TARGET_MAX) == TARGET_MAX
    machine = new_machine()
    put(machine, b"a")
    for target in (-1, 0, 2):
        raise_to(machine, target)
        assert (machine.revision, machine.store.compacted) == (2, -1)
    raise_to(machine, 2**63 - 1)
    put(machine, b"a")
    assert machine.revision == TARGET_MAX + 1


def test_older_apply_version_rejects_the_raise() -> None:
    with pytest.raises(Exception, match="requires apply version"):
        raise_to(new_machine(RAISED_REVISION - 1), NOW)


@pytest.mark.parametrize("write_count", [0, 1, 15, 300])
@pytest.mark.parametrize("raise_count", [1, 2])
def test_purge_crosses_the_gaps_and_leaves_what_a_restart_loads(write_count: int, raise_count: int) -> None:
    machine = new_machine()
    store = machine.store
    for number in range(1, raise_count + 1):
        for write in range(write_count):
            put(machine, b"%d" % (write % 7))
        apply(machine, Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"1").SerializeToString())
        raise_to(machine, number * NOW)
    put(machine, b"0")
    before = hash_history(store, store.revision)
    assert machine.purging
    purge(store)
    assert store.first_change_revision == store.purged == raise_count * NOW
    assert not store.has_history(b"1")
    assert len(store.records_up_to(b"0", store.compacted)) == min(write_count, 1)
    loaded = Store()
    loaded.load(store.revision, store.compacted, store.records())
    assert hash_history(loaded, store.revision) == hash_history(store, store.revision) == before
    events, following = store.events_since(store.compacted, b"", None, 100)
    assert [event.record.mod_revision for event in events] == [store.revision] == [following - 1]


def test_readers_that_have_pinned_a_revision_continue_across_the_gap() -> None:
    machine = new_machine()
    store = machine.store
    keys = [b"%05d" % number for number in range(PAGE_KEYS + 10)]
    for key in keys:
        put(machine, key)
    expected_hash = hash_history(store, store.revision)
    hashing = hash_in_pages(store, store.revision)
    next(hashing)
    raise_to(machine, NOW)
    put(machine, b"last")
    assert not store.purge(1_000_000)
    events, _ = store.events_since(2, b"", None, 1_000_000)
    assert [event.record.key for event in events] == [*keys, b"last"]
    assert [record.key for record in store.changes(2, store.revision)] == [*keys, b"last"]
    assert list(store.keys_changed(2, store.revision)) == [*keys, b"last"]
    assert store.sorted_keys_changed(2, store.revision) == [*keys, b"last"]
    assert store.count(b"", None, 3) == finish(store.count_in_pages(b"", None, 3)) == 2
    assert finish(hashing) == expected_hash
    purge(store)


@pytest.mark.parametrize(("members", "bump", "relies"), [(1, 0, True), (3, 0, False), (1, 1000, False)])
def test_only_a_single_member_without_a_bump_relies_on_the_clock(
    members: int, bump: int, relies: bool
) -> None:
    assert relies_on_clock(members, bump) == relies
