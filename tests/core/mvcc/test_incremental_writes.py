"""Incremental writes have the same result as immediate ones, and are invisible until their last step."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import pytest
from google.protobuf.message import Message

from tercet.core import machine as machines
from tercet.core.errors import Corruption
from tercet.core.machine import ApplyResult, Command, Machine, encode_command
from tercet.core.mvcc import compare, incremental, pagination, responses, write_txn
from tercet.core.mvcc import store as stores
from tercet.core.mvcc.hashing import hash_history
from tercet.core.mvcc.incremental import finish
from tercet.core.mvcc.ranges import serve_range
from tercet.core.raft.types import Entry
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.checkers.state_dump import dump

from tests.support.core.applied_body import body_of
from tests.support.plugins.tiers import nightly_except

EVERYTHING = rpc.RangeRequest(key=b"\0", range_end=b"\0")
KEYS = 40


@contextmanager
def small_pages() -> Iterator[None]:
    """Use tiny pages, so that most requests take many steps."""
    with pytest.MonkeyPatch.context() as patch:
        for module in (machines, write_txn, pagination, incremental, stores, responses):
            patch.setattr(module, "PAGE_KEYS", 4)
        patch.setattr(pagination, "FIRST_BATCH", 3)
        patch.setattr(responses, "PAGE_BYTES", 100)
        yield


def key_range(rng: random.Random) -> tuple[bytes, bytes]:
    start, end = sorted(rng.sample(range(KEYS + 1), 2))
    return b"k%02d" % start, rng.choice((b"k%02d" % end, b"\0", b""))


def comparison(rng: random.Random) -> rpc.Compare:
    key, end = key_range(rng)
    made = rpc.Compare(key=key, range_end=end, result=rng.randrange(4))  # type: ignore[arg-type]
    match rng.randrange(3):
        case 0:
            made.target, made.version = rpc.Compare.VERSION, rng.randint(0, 3)
        case 1:
            made.target, made.mod_revision = rpc.Compare.MOD, rng.randint(1, 60)
        case _:
            made.target, made.value = rpc.Compare.VALUE, b"v" * rng.randint(0, 20)
    return made


def operation(rng: random.Random, taken: set[bytes], depth: int = 0) -> rpc.RequestOp:
    key, end = key_range(rng)
    match rng.randrange(5 if depth else 4):
        case 0:
            ranged = rpc.RangeRequest(
                key=key, range_end=end, limit=rng.choice((0, 0, 5)), count_only=rng.random() < 0.2,
                sort_order=rng.randrange(3), sort_target=rng.randrange(5),  # type: ignore[arg-type]
            )  # fmt: skip
            return rpc.RequestOp(request_range=ranged)
        case 1:
            deleted = rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=rng.random() < 0.5)
            return rpc.RequestOp(request_delete_range=deleted)
        case 2 if depth < 2:
            return rpc.RequestOp(request_txn=transaction(rng, taken, depth + 1))
    name = b"k%02d" % rng.randrange(KEYS + 8)
    while name in taken:
        name += b"x"
    taken.add(name)
    return rpc.RequestOp(request_put=rpc.PutRequest(key=name, value=b"v" * rng.randint(0, 20), prev_kv=True))


def transaction(rng: random.Random, taken: set[bytes], depth: int = 0) -> rpc.TxnRequest:
    return rpc.TxnRequest(
        compare=[comparison(rng) for _ in range(rng.randrange(3))],
        success=[operation(rng, taken, depth) for _ in range(rng.randint(1, 6))],
        failure=[operation(rng, taken, depth) for _ in range(rng.randint(1, 6))],
    )


def entries(rng: random.Random, count: int = 25) -> list[Entry]:
    """Generate a log with a lease that has many keys, transactions, deletions, and a revocation."""
    requests: list[tuple[Command, Message]] = [(Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=60))]
    for number in range(KEYS):
        lease = rng.choice((0, 7))
        requests.append((Command.PUT, rpc.PutRequest(key=b"k%02d" % number, value=b"v" * 9, lease=lease)))
    for _ in range(count):
        key, end = key_range(rng)
        if rng.random() < 0.6:
            requests.append((Command.TXN, transaction(rng, set())))
        elif rng.random() < 0.5:
            deletion = rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=True)
            requests.append((Command.DELETE_RANGE, deletion))
        else:
            requests.append((Command.PUT, rpc.PutRequest(key=key, value=b"new", lease=rng.choice((0, 7)))))
    requests.insert(rng.randint(KEYS, len(requests)), (Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=7)))
    return [
        Entry(1, index, encode_command(kind, 1, index, request.SerializeToString()))
        for index, (kind, request) in enumerate(requests, 1)
    ]


class Observation(NamedTuple):
    """The observable state of a machine, including its pending backend changes."""

    applied: int
    everything: bytes
    one: bytes
    counted: bytes
    hash: int
    events: int
    after: int
    lease: bool
    fresh: int
    changes: int

    @classmethod
    def of(cls, machine: Machine) -> Observation:
        store = machine.store
        events, after = store.events_since(2, b"", None, 10_000)
        return cls(
            machine.applied_index,
            machine.range(EVERYTHING)[1],
            machine.range(rpc.RangeRequest(key=b"k10"))[1],
            machine.range(rpc.RangeRequest(key=b"\0", range_end=b"\0", count_only=True))[1],
            hash_history(store, store.revision),
            len(events),
            after,
            7 in machine.lessor,
            len(store.fresh),
            len(machine.changes),
        )


def applied(machine: Machine, entry: Entry) -> ApplyResult:
    """Apply an entry in steps, asserting before each step that nothing is visible yet."""
    before = Observation.of(machine)
    result = machine.begin(entry)
    while not isinstance(result, ApplyResult):
        assert Observation.of(machine) == before
        try:
            next(result)
        except StopIteration as end:
            result = end.value
    return result


@pytest.mark.costly
@pytest.mark.parametrize("seed", nightly_except(range(12), range(4)))
def test_incremental_apply_is_equivalent_and_atomic(seed: int) -> None:
    log = entries(random.Random(seed))
    reference = Machine()
    expected = [(reference.apply(entry), dump(reference)) for entry in log]
    machine = Machine()
    with small_pages():
        for entry, (outcome, state) in zip(log, expected, strict=True):
            found = applied(machine, entry)
            assert body_of(machine, found) == body_of(reference, outcome)
            assert (found.error, found.revision) == (outcome.error, outcome.revision)
            assert found.events == outcome.events
            assert dump(machine) == state


@pytest.mark.parametrize("seed", range(12))
def test_incremental_read_only_txn_reads_one_revision(seed: int) -> None:
    rng = random.Random(seed)
    machine = Machine()
    log = entries(rng)
    for entry in log[:-4]:
        machine.apply(entry)
    ranges = [rpc.RangeRequest(key=key, range_end=end) for key, end in (key_range(rng) for _ in range(4))]
    request = rpc.TxnRequest(
        compare=[comparison(rng)],
        success=[rpc.RequestOp(request_range=one) for one in ranges],
        failure=[rpc.RequestOp(request_range=one) for one in reversed(ranges)],
    )
    expected = finish(machine.read_txn(request))
    with small_pages():
        reading = machine.read_txn(request)
        rest = iter(log[-4:])
        while True:
            try:
                next(reading)
            except StopIteration as end:
                found = end.value
                break
            for entry in rest:
                machine.apply(entry)
                break
            if machine.store.compacted < machine.store.revision:
                machine.store.compact(machine.store.revision)
            machine.store.purge(100)
    assert (found[0], b"".join(found[1])) == (expected[0], b"".join(expected[1]))


@pytest.mark.parametrize("seed", range(12))
def test_pinned_response_is_the_same_after_later_entries_and_a_compaction(seed: int) -> None:
    rng = random.Random(seed)
    machine = Machine()
    delayed = []
    for entry in entries(rng):
        outcome = machine.apply(entry)
        if outcome.references is not None:
            machine.store.pin(outcome.references.oldest_revision)
            delayed.append((outcome, body_of(machine, outcome)))
    machine.store.compact(machine.store.revision)
    with small_pages():
        for outcome, body in delayed:
            machine.store.purge(10_000)
            assert body_of(machine, outcome) == body
            assert outcome.references is not None
            machine.store.unpin(outcome.references.oldest_revision)


def test_applying_reads_no_value_for_a_response() -> None:
    machine = Machine()
    for entry in entries(random.Random(1), 0)[:KEYS]:
        machine.apply(entry)
    machine.store.value_cache.limit = 0  # there is no disk, so reading an evicted value raises
    machine.store.mark_persisted(machine.store.take_fresh()[0])
    operations = [
        rpc.RequestOp(request_range=EVERYTHING),
        rpc.RequestOp(request_put=rpc.PutRequest(key=b"k01", prev_kv=True)),
        rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"k02", prev_kv=True)),
    ]
    requests: list[tuple[Command, Message]] = [
        (Command.PUT, rpc.PutRequest(key=b"k00", prev_kv=True)),
        (Command.TXN, rpc.TxnRequest(success=operations)),
        (Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)),
    ]
    for kind, request in requests:
        data = encode_command(kind, 1, 1, request.SerializeToString())
        outcome = machine.apply(Entry(1, machine.applied_index + 1, data))
        assert outcome.events
        with pytest.raises(Corruption):
            body_of(machine, outcome)


def test_large_deletion_takes_many_steps() -> None:
    machine = Machine()
    log = entries(random.Random(1), 0)
    for entry in log[:KEYS]:
        machine.apply(entry)
    with small_pages():
        delete = rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0").SerializeToString()
        begun = machine.begin(Entry(1, KEYS + 1, encode_command(Command.DELETE_RANGE, 1, 99, delete)))
        assert not isinstance(begun, ApplyResult)
        assert sum(1 for _ in begun) > 2 * KEYS / 4
    assert not machine.store.live_count()


def test_abandoned_incremental_apply_has_no_visible_effect() -> None:
    machine = Machine()
    log = entries(random.Random(2), 0)
    for entry in log[:KEYS]:
        machine.apply(entry)
    before = serve_range(machine.store, EVERYTHING)
    with small_pages():
        delete = rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0").SerializeToString()
        begun = machine.begin(Entry(1, KEYS + 1, encode_command(Command.DELETE_RANGE, 1, 99, delete)))
        assert not isinstance(begun, ApplyResult)
        while not machine.store.advancing:
            next(begun)
        next(begun)
        begun.close()
    assert machine.store.advancing, "the delta must be partly applied"
    assert serve_range(machine.store, EVERYTHING) == before
    assert machine.applied_index == KEYS


def test_physical_compaction_of_one_large_revision_is_incremental() -> None:
    machine = Machine()
    puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"%03d" % number)) for number in range(100)]
    for index in (1, 2):
        data = rpc.TxnRequest(success=puts).SerializeToString()
        machine.apply(Entry(1, index, encode_command(Command.TXN, 1, index, data)))
    store = machine.store
    store.compact(store.revision)
    rounds = 1
    while not store.purge(10):
        rounds += 1
        assert len(store.dropped) <= rounds * 10
    assert len(store.dropped) == 100
    assert rounds >= 10


def test_compare_treats_a_multi_page_deleted_range_as_missing() -> None:
    machine = Machine()
    for entry in entries(random.Random(3), 0)[: KEYS + 1]:
        machine.apply(entry)
    delete = rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0").SerializeToString()
    machine.apply(Entry(1, KEYS + 2, encode_command(Command.DELETE_RANGE, 1, 99, delete)))
    request = rpc.TxnRequest(
        compare=[rpc.Compare(key=b"\0", range_end=b"\0", target=rpc.Compare.VERSION, version=0)]
    )
    with small_pages():
        assert finish(
            compare.select_branch(machine.store, request, machine.counters, incremental.Pace())
        ).succeeded
