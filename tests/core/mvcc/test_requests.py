"""Responses and errors of KV requests, as recorded from etcd 3.4.23."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core import rpc_errors
from tercet.core.machine import Command
from tercet.core.mvcc.incremental import finish
from tercet.core.mvcc.validate import check_put, check_range, check_txn
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.mvcc.kv_machine import (
    Delete,
    KvMachine,
    Put,
    Range,
    delete_op,
    nested,
    put_op,
    range_op,
)
from tests.support.core.steps import error_of


def test_put_after_deletion_restarts_the_version() -> None:
    machine = KvMachine(foo="bar")
    machine.put(b"foo", b"bar2")
    machine.apply(Command.DELETE_RANGE, Delete(key=b"foo"))
    machine.put(b"foo", b"bar3")
    kv = machine.range(key=b"foo").kvs[0]
    assert (kv.create_revision, kv.mod_revision, kv.version, kv.value) == (5, 5, 1, b"bar3")


def test_prev_kv_returns_the_replaced_value_if_any() -> None:
    machine = KvMachine(foo="bar")
    assert (
        rpc.PutResponse.FromString(machine.body(machine.put(b"foo", b"x", prev_kv=True))).prev_kv.value
        == b"bar"
    )
    assert machine.body(machine.put(b"fresh", b"x", prev_kv=True)) == b""
    assert machine.body(machine.put(b"foo", b"y")) == b"", "prev_kv was not requested"
    requested, unrequested, fresh = machine.txn(rpc.TxnRequest(success=[
        put_op(b"foo", b"z", prev_kv=True), put_op(b"fresh"), put_op(b"other", prev_kv=True),
    ])).responses  # fmt: skip
    assert requested.response_put.prev_kv.value == b"y"
    assert not unrequested.response_put.HasField("prev_kv") and not fresh.response_put.HasField("prev_kv")


def test_ignore_value_and_ignore_lease_keep_the_existing_ones() -> None:
    machine = KvMachine()
    machine.apply(Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=5, TTL=10))
    machine.put(b"foo", b"bar", lease=5)
    machine.put(b"foo", ignore_value=True)
    kv = machine.range(key=b"foo").kvs[0]
    assert (kv.value, kv.lease) == (b"bar", 0)
    machine.put(b"foo", b"bar", lease=5)
    machine.put(b"foo", b"new", ignore_lease=True)
    kv = machine.range(key=b"foo").kvs[0]
    assert (kv.value, kv.lease) == (b"new", 5)


@pytest.mark.parametrize("option", ["ignore_value", "ignore_lease"])
def test_ignore_options_require_an_existing_key(option: str) -> None:
    machine = KvMachine()
    assert machine.put(b"nokey", **{option: True}).error == rpc_errors.KEY_NOT_FOUND
    assert machine.machine.revision == 1


def test_deleting_nothing_keeps_the_revision() -> None:
    machine = KvMachine(a="1")
    outcome = machine.apply(Command.DELETE_RANGE, Delete(key=b"zz"))
    assert (outcome.revision, machine.body(outcome), outcome.events) == (2, b"", ())


def test_range_deletion_is_one_revision_and_returns_prev_kvs() -> None:
    machine = KvMachine(d1="1", d2="2", e="3")
    outcome = machine.apply(Command.DELETE_RANGE, Delete(key=b"d", range_end=b"e", prev_kv=True))
    response = rpc.DeleteRangeResponse.FromString(machine.body(outcome))
    assert (outcome.revision, response.deleted) == (5, 2)
    assert [kv.value for kv in response.prev_kvs] == [b"1", b"2"]
    assert [(e.record.mod_revision, e.record.sub) for e in outcome.events] == [(5, 0), (5, 1)]


def test_limit_keeps_the_full_count_and_sets_more() -> None:
    machine = KvMachine(a="b", a1="1", a2="2", a3="3", b="x")
    response = machine.range(key=b"a", range_end=b"b", limit=2)
    assert ([kv.key for kv in response.kvs], response.more, response.count) == ([b"a", b"a1"], True, 4)


def test_maximum_limit_works_for_current_historical_and_txn_ranges() -> None:
    machine = KvMachine(a="1", b="2")
    most = Range(key=b"a", range_end=b"\0", limit=2**63 - 1)
    assert machine.keys(key=b"a", range_end=b"\0", limit=2**63 - 1) == [b"a", b"b"]
    assert machine.keys(key=b"a", range_end=b"\0", limit=2**63 - 1, revision=2) == [b"a"]
    both = machine.txn(rpc.TxnRequest(success=[put_op(b"c"), rpc.RequestOp(request_range=most)]))
    assert [kv.key for kv in both.responses[1].response_range.kvs] == [b"a", b"b", b"c"]


def test_every_sort_target_is_supported() -> None:
    machine = KvMachine(a="b", a1="1", a2="v2", a3="v3")
    machine.put(b"a1", b"zz")
    span = {"key": b"a", "range_end": b"b", "sort_order": Range.DESCEND}
    assert machine.keys(sort_target=Range.CREATE, **span) == [b"a3", b"a2", b"a1", b"a"]
    assert machine.keys(sort_target=Range.MOD, **span) == [b"a1", b"a3", b"a2", b"a"]
    assert machine.keys(sort_target=Range.VALUE, **span) == [b"a1", b"a3", b"a2", b"a"]
    assert machine.keys(sort_target=Range.VERSION, **span) == [b"a1", b"a", b"a2", b"a3"]
    assert machine.keys(sort_target=Range.KEY, **span) == [b"a3", b"a2", b"a1", b"a"]


def test_sort_target_without_order_sorts_ascending_after_the_limit() -> None:
    machine = KvMachine(a="b", a1="1", a2="2")
    machine.put(b"a", b"again")
    assert machine.keys(key=b"a", range_end=b"b", sort_target=Range.MOD) == [b"a1", b"a2", b"a"]
    assert machine.keys(key=b"a", range_end=b"b", sort_target=Range.MOD, limit=1) == [b"a1"]


def test_revision_bounds_are_inclusive_and_do_not_change_the_count() -> None:
    machine = KvMachine(a="1", b="2", c="3")
    everything = {"key": b"\x00", "range_end": b"\x00"}
    response = machine.range(min_mod_revision=3, max_mod_revision=3, **everything)
    assert ([kv.key for kv in response.kvs], response.count) == ([b"b"], 3)
    assert machine.keys(min_create_revision=3, **everything) == [b"b", b"c"]
    assert machine.keys(max_create_revision=3, **everything) == [b"a", b"b"]


def test_keys_only_omits_values_and_count_only_omits_keys() -> None:
    machine = KvMachine(foo="bar")
    kv = machine.range(key=b"foo", keys_only=True).kvs[0]
    assert (kv.value, kv.version, kv.mod_revision) == (b"", 1, 2)
    response = machine.range(key=b"f", range_end=b"g", count_only=True)
    assert (response.count, len(response.kvs)) == (1, 0)


@pytest.mark.parametrize("end", [b"", b"c"])
def test_every_filter_works_for_a_single_key_and_a_range(end: bytes) -> None:
    """a: created at 2, changed at 4; b: created and changed at 3."""
    machine = KvMachine(a="1", b="2")
    machine.put(b"a", b"3")
    every = [b"a", b"b"] if end else [b"a"]

    def shown(**options: object) -> list[bytes]:
        response = machine.range(key=b"a", range_end=end, **options)
        assert (response.count, response.more) == (len(every), False)
        return [kv.key for kv in response.kvs]

    assert shown() == shown(keys_only=True) == every
    assert [kv.value for kv in machine.range(key=b"a", range_end=end, keys_only=True).kvs] == [b""] * len(
        every
    )
    assert shown(count_only=True) == shown(max_mod_revision=2) == shown(min_mod_revision=5) == []
    assert shown(max_create_revision=1) == shown(min_create_revision=4) == []
    assert shown(min_mod_revision=4) == shown(max_create_revision=2) == [b"a"]
    assert shown(max_mod_revision=3) == shown(min_create_revision=3) == every[1:]
    wide = {"min_mod_revision": 2, "max_mod_revision": 4, "min_create_revision": 1, "max_create_revision": 3}
    assert shown(**wide) == every
    past = machine.range(key=b"a", range_end=end, revision=3)
    assert [kv.value for kv in past.kvs] == [b"1", b"2"][: len(every)]
    assert machine.range(key=b"none", range_end=b"o" if end else b"").count == 0


def test_an_inverted_range_is_empty() -> None:
    machine = KvMachine(a1="1", a2="2")
    assert machine.range(key=b"a3", range_end=b"a1").count == 0


def test_old_revisions_stay_readable_during_writes() -> None:
    machine = KvMachine(foo="1")
    for number in range(2, 50):
        machine.put(b"foo", str(number).encode())
        machine.put(b"other%d" % number)
    assert machine.range(key=b"foo", revision=2).kvs[0].value == b"1"
    assert machine.range(key=b"\x00", range_end=b"\x00", revision=4).count == 2


def test_compaction_rejects_older_reads_but_not_its_own_revision() -> None:
    machine = KvMachine()
    for number in range(6):
        machine.put(b"k", b"v%d" % number)
    for revision in (4, 5):
        request = rpc.CompactionRequest(revision=revision)
        assert machine.apply(Command.COMPACTION, request).error is None
        assert machine.apply(Command.COMPACTION, request).error == rpc_errors.COMPACTED
    with pytest.raises(RpcError) as caught:
        machine.range(key=b"k", revision=3)
    assert caught.value == rpc_errors.COMPACTED
    assert machine.range(key=b"k", revision=5).kvs[0].value == b"v3"
    with pytest.raises(RpcError) as caught:
        machine.range(key=b"k", revision=100)
    assert caught.value == rpc_errors.FUTURE_REVISION


def test_txn_operations_see_earlier_writes_and_share_a_revision() -> None:
    machine = KvMachine(a="1")
    operations = [range_op(b"a"), put_op(b"b"), range_op(b"b"), delete_op(b"a")]
    response = machine.txn(rpc.TxnRequest(success=operations))
    first, second, third, fourth = response.responses
    assert first.response_range.header.revision == 2
    assert second.response_put.header.revision == 3
    assert third.response_range.kvs[0].mod_revision == 3
    assert (fourth.response_delete_range.deleted, fourth.response_delete_range.header.revision) == (1, 3)
    assert machine.machine.revision == 3


@pytest.mark.parametrize(("key", "range_end", "now", "then"), [
    (b"b", b"d", [b"b", b"c"], [b"c"]), (b"a", b"b", [b"a"], [b"a"]),
    (b"b", b"\0", [b"b", b"c", b"e"], [b"c", b"d"]),
    (b"\0", b"\0", [b"a", b"b", b"c", b"e"], [b"a", b"c", b"d"]), (b"d", b"e", [], [b"d"]),
    (b"b", b"", [b"b"], []), (b"d", b"", [], [b"d"]),
])  # fmt: skip
def test_txn_range_sees_pending_writes_only_within_its_bounds(
    key: bytes, range_end: bytes, now: list[bytes], then: list[bytes]
) -> None:
    machine = KvMachine(a="1", c="1", d="1")
    writes = [put_op(b"b"), put_op(b"c"), put_op(b"e"), delete_op(b"d")]
    ranges = [
        rpc.RequestOp(request_range=Range(key=key, range_end=range_end, limit=limit, revision=revision))
        for revision in (0, 4)
        for limit in (0, 1)
    ]
    responses = [
        one.response_range for one in machine.txn(rpc.TxnRequest(success=writes + ranges)).responses[4:]
    ]
    assert [[kv.key for kv in one.kvs] for one in responses] == [now, now[:1], then, then[:1]]
    assert [one.count for one in responses] == [len(now), len(now), len(then), len(then)]
    assert [one.more for one in responses] == [False, len(now) > 1, False, len(then) > 1]


def test_nested_comparisons_are_evaluated_before_any_write() -> None:
    machine = KvMachine(a="1")
    inner = rpc.TxnRequest(
        compare=[rpc.Compare(key=b"b", target=rpc.Compare.VERSION, version=0)],
        success=[put_op(b"was-missing")],
        failure=[put_op(b"was-there")],
    )
    request = rpc.TxnRequest(success=[put_op(b"b"), rpc.RequestOp(request_txn=inner)])
    response = machine.txn(request)
    assert response.responses[1].response_txn.succeeded
    assert machine.keys(key=b"\x00", range_end=b"\x00") == [b"a", b"b", b"was-missing"]


@pytest.mark.parametrize(
    ("compare", "holds"),
    [
        (rpc.Compare(key=b"a", target=rpc.Compare.VALUE, value=b"1"), True),
        (rpc.Compare(key=b"a", target=rpc.Compare.VALUE, value=b"0", result=rpc.Compare.GREATER), True),
        (rpc.Compare(key=b"a", target=rpc.Compare.CREATE, create_revision=2), True),
        (rpc.Compare(key=b"a", target=rpc.Compare.MOD, mod_revision=3, result=rpc.Compare.LESS), True),
        (rpc.Compare(key=b"a", target=rpc.Compare.VERSION, version=1, result=rpc.Compare.NOT_EQUAL), False),
        (rpc.Compare(key=b"a", target=rpc.Compare.LEASE, lease=0), True),
        (rpc.Compare(key=b"no", target=rpc.Compare.CREATE, create_revision=0), True),
        (rpc.Compare(key=b"no", target=rpc.Compare.VALUE, value=b""), False),
        (rpc.Compare(key=b"a", range_end=b"c", target=rpc.Compare.VERSION, version=1), True),
        (rpc.Compare(key=b"a", range_end=b"c", target=rpc.Compare.VALUE, value=b"1"), False),
        (rpc.Compare(key=b"x", range_end=b"\x00", target=rpc.Compare.MOD, mod_revision=0), True),
    ],
)
def test_comparisons_decide_the_branch(compare: rpc.Compare, holds: bool) -> None:
    machine = KvMachine(a="1", b="2")
    assert machine.txn(rpc.TxnRequest(compare=[compare])).succeeded is holds


@pytest.mark.parametrize(("revision", "value"), [(0, b"4"), (3, b"1"), (4, b"3")])
def test_txn_range_can_read_any_retained_revision(revision: int, value: bytes) -> None:
    machine = KvMachine(a="1", b="2")
    machine.put(b"a", b"3")
    machine.apply(Command.COMPACTION, rpc.CompactionRequest(revision=3))
    _, found = machine.txn(rpc.TxnRequest(success=[put_op(b"a", b"4"), range_op(b"a", revision)])).responses
    assert found.response_range.kvs[0].value == value


def test_txn_put_attaches_its_key_to_the_lease() -> None:
    machine = KvMachine(a="1")
    machine.apply(Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=5, TTL=10))
    machine.txn(rpc.TxnRequest(success=[put_op(b"b", lease=5), put_op(b"a", lease=5)]))
    machine.txn(rpc.TxnRequest(success=[
        put_op(b"b", b"kept", ignore_lease=True), put_op(b"a", b"", ignore_value=True),
    ]))  # fmt: skip
    found = {kv.key: (kv.value, kv.lease) for kv in machine.range(key=b"a", range_end=b"c").kvs}
    assert found == {b"a": (b"v", 0), b"b": (b"kept", 5)}
    machine.apply(Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=5))
    assert machine.keys(key=b"a", range_end=b"c") == [b"a"]


def test_txn_that_would_copy_too_many_values_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.core.mvcc.evaluate.KEPT_BYTES_MAX", 250)
    machine = KvMachine(a="1" * 100, b="2" * 100, c="3" * 100, large="4" * 1000)
    a, b, c, large = (put_op(key, b"", ignore_value=True) for key in (b"a", b"b", b"c", b"large"))
    for operations in ([a, b, c], [a, nested(b, nested(c))], [large, a]):
        outcome = machine.apply(Command.TXN, rpc.TxnRequest(success=operations))
        assert (outcome.error, outcome.revision, outcome.events) == (rpc_errors.REQUEST_TOO_LARGE, 5, ())
    for operations in ([a, nested(b), put_op(b"c", ignore_lease=True)], [large]):
        outcome = machine.apply(Command.TXN, rpc.TxnRequest(success=operations, failure=[a, b, c]))
        assert outcome.error is None


def test_txn_with_one_invalid_operation_has_no_effect() -> None:
    machine = KvMachine(a="1")
    machine.apply(Command.COMPACTION, rpc.CompactionRequest(revision=2))
    for bad, error in [
        (range_op(b"a", revision=1), rpc_errors.COMPACTED),
        (put_op(b"x", lease=99), rpc_errors.LEASE_NOT_FOUND),
        (put_op(b"x", ignore_lease=True), rpc_errors.KEY_NOT_FOUND),
        (put_op(b"x", ignore_value=True, lease=99), rpc_errors.LEASE_NOT_FOUND),
        (range_op(b"a", revision=3), rpc_errors.FUTURE_REVISION),
        (nested(put_op(b"x", lease=99)), rpc_errors.LEASE_NOT_FOUND),
        (nested(range_op(b"x", revision=99), put_op(b"x", lease=99)), rpc_errors.FUTURE_REVISION),
        (nested(put_op(b"x", lease=99), range_op(b"x", revision=99)), rpc_errors.LEASE_NOT_FOUND),
    ]:
        outcome = machine.apply(Command.TXN, rpc.TxnRequest(success=[put_op(b"y"), bad]))
        assert (outcome.error, outcome.revision, outcome.events) == (error, 2, ())


def test_invalid_operations_in_the_other_branch_are_ignored() -> None:
    machine = KvMachine(a="1")
    assert machine.txn(rpc.TxnRequest(failure=[put_op(b"x", lease=99)])).succeeded


@pytest.mark.parametrize(
    ("operations", "error"),
    [
        ([put_op(b"a"), put_op(b"a")], rpc_errors.DUPLICATE_KEY),
        ([put_op(b"a"), delete_op(b"a")], rpc_errors.DUPLICATE_KEY),
        ([put_op(b"b"), delete_op(b"a", b"c")], rpc_errors.DUPLICATE_KEY),
        ([put_op(b"a"), nested(put_op(b"a"))], rpc_errors.DUPLICATE_KEY),
        ([nested(put_op(b"a")), nested(put_op(b"a"))], rpc_errors.DUPLICATE_KEY),
        ([nested(put_op(b"a"), failure=(put_op(b"a"),))], None),
        ([nested(put_op(b"a"), put_op(b"a"))], rpc_errors.DUPLICATE_KEY),
        ([nested(failure=(put_op(b"a"), put_op(b"a")))], rpc_errors.DUPLICATE_KEY),
        ([put_op(b"a"), nested(nested(failure=(put_op(b"a"),)))], rpc_errors.DUPLICATE_KEY),
        ([nested(put_op(b"b")), delete_op(b"a", b"c")], rpc_errors.DUPLICATE_KEY),
        ([delete_op(b"a"), nested(failure=(put_op(b"a"),))], rpc_errors.DUPLICATE_KEY),
        ([nested(delete_op(b"a")), nested(put_op(b"a"))], rpc_errors.DUPLICATE_KEY),
        ([nested(put_op(b"a")), nested(delete_op(b"a"))], None),
        ([nested(delete_op(b"a"), failure=(put_op(b"a"),))], None),
        ([nested(delete_op(b"a"), put_op(b"c")), put_op(b"b")], None),
        ([delete_op(b"a"), delete_op(b"a", b"c")], None),
        ([put_op(b"c"), delete_op(b"a", b"c")], None),
        ([put_op(b"a"), delete_op(b"a", b"a")], None),  # an empty range
        ([put_op(b"b"), delete_op(b"a", b"\x00")], None),  # etcd treats this range as empty
        ([put_op(b"")], rpc_errors.EMPTY_KEY),
        ([nested(put_op(b""))], rpc_errors.EMPTY_KEY),
        ([rpc.RequestOp()], rpc_errors.KEY_NOT_FOUND),
        ([put_op(b"%d" % n) for n in range(5)], rpc_errors.TOO_MANY_OPERATIONS),
        ([nested(*[put_op(b"%d" % n) for n in range(4)])], rpc_errors.TOO_MANY_OPERATIONS),
        ([nested(*[put_op(b"%d" % n) for n in range(3)])], None),
    ],
)
def test_transactions_are_checked_before_they_are_proposed(
    operations: list[rpc.RequestOp], error: RpcError | None
) -> None:
    assert error_of(check_txn(rpc.TxnRequest(success=operations), 4)) == error
    assert error_of(check_txn(rpc.TxnRequest(failure=operations), 4)) == error


def test_a_comparison_needs_a_key() -> None:
    assert error_of(check_txn(rpc.TxnRequest(compare=[rpc.Compare()]), 4)) == rpc_errors.EMPTY_KEY


def test_puts_and_ranges_are_checked_before_they_are_proposed() -> None:
    assert check_put(Put()) == rpc_errors.EMPTY_KEY
    assert check_put(Put(key=b"a", value=b"v", ignore_value=True)) == rpc_errors.VALUE_PROVIDED
    assert check_put(Put(key=b"a", lease=1, ignore_lease=True)) == rpc_errors.LEASE_PROVIDED
    assert check_put(Put(key=b"a", value=b"v", lease=1)) is None
    assert check_put(Put(key=b"a", ignore_value=True, ignore_lease=True)) is None
    assert check_put(Put(key=b"a", value=b"v", ignore_lease=True)) is None
    assert check_put(Put(key=b"a", lease=1, ignore_value=True)) is None
    assert check_range(Range()) == rpc_errors.EMPTY_KEY
    odd = Range(key=b"a")
    odd.sort_target = 9  # type: ignore[assignment]
    assert check_range(odd) == rpc_errors.INVALID_SORT_OPTION
    odd = Range(key=b"a", sort_target=Range.VALUE)
    odd.sort_order = 3  # type: ignore[assignment]
    assert check_range(odd) == rpc_errors.INVALID_SORT_OPTION
    assert check_range(Range(key=b"a", sort_target=Range.VALUE, sort_order=Range.DESCEND)) is None


def test_only_ranges_make_a_transaction_read_only() -> None:
    assert not finish(
        check_txn(rpc.TxnRequest(success=[range_op(b"a"), nested(range_op(b"b"))]), 4)
    ).can_write
    assert finish(check_txn(rpc.TxnRequest(success=[range_op(b"a")], failure=[delete_op(b"b")]), 4)).can_write
    assert finish(check_txn(rpc.TxnRequest(success=[nested(put_op(b"b"))]), 4)).can_write


KEYS = st.text("ab\0", min_size=1, max_size=3).map(str.encode)


@settings(max_examples=50)
@given(st.lists(st.lists(st.tuples(KEYS, KEYS | st.just(b"")), max_size=5), max_size=5), KEYS)
def test_put_conflicts_with_exactly_the_deletions_that_contain_its_key(
    groups: list[list[tuple[bytes, bytes]]], key: bytes
) -> None:
    deletions = [nested(*[delete_op(start, end) for start, end in group]) for group in groups]
    deleted = any(start <= key < end if end else start == key for group in groups for start, end in group)
    error = error_of(check_txn(rpc.TxnRequest(success=[*deletions, put_op(key)]), 128))
    assert error == (rpc_errors.DUPLICATE_KEY if deleted else None)
