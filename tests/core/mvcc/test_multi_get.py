"""A multi-get has the response, the errors and the counters of any other read-only transaction."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.machine import Command, Machine
from tercet.core.mvcc.incremental import FIRST_BATCH, finish
from tercet.core.mvcc.multi_get import KEYS_MAX, as_multi_get, is_short
from tercet.core.mvcc.responses import SUCCEEDED
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.mvcc.kv_machine import KvMachine, delete_op, nested, put_op, range_op

GET = range_op(b"a")
GETS = st.builds(
    rpc.RangeRequest,
    key=st.sampled_from([b"a", b"deleted", b"long", b"missing"]),
    revision=st.just(0) | st.integers(-2, 7),
    count_only=st.booleans(),
    keys_only=st.booleans(),
    min_mod_revision=st.sampled_from([0, 5]),
)


def outcome_of(read: Callable[[Machine], tuple[int, bytes]]) -> tuple[object, int, int]:
    """Return the result or the error of a read at revision 6, and the ranges and transactions it counted."""
    kv = KvMachine(a="1", deleted="2", long="3" * 200)
    kv.put(b"a", b"4")
    kv.apply(Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"deleted"))
    kv.apply(Command.COMPACTION, rpc.CompactionRequest(revision=3))
    counters = kv.machine.counters
    counters.clear()
    try:
        result: object = read(kv.machine)
    except RpcError as error:
        result = error.message
    return result, counters.ranges, counters.txns


@settings(max_examples=50)
@given(st.lists(GETS, min_size=1, max_size=FIRST_BATCH))
def test_multi_get_equals_the_transaction_in_steps(ranges: list[rpc.RangeRequest]) -> None:
    request = rpc.TxnRequest(success=[rpc.RequestOp(request_range=get) for get in ranges])
    gets = as_multi_get(request, 128)
    assert gets == ranges

    def read_in_steps(machine: Machine) -> tuple[int, bytes]:
        revision, parts = finish(machine.read_txn(request))
        return revision, b"".join(parts)

    assert outcome_of(lambda machine: machine.multi_get(gets)) == outcome_of(read_in_steps)


@settings(max_examples=50)
@given(st.lists(GETS.filter(lambda get: get.revision == 0), min_size=1, max_size=20), st.integers(0, 600))
def test_limited_multi_get_ends_with_the_result_that_exceeds_the_limit(
    gets: list[rpc.RangeRequest], bytes_max: int
) -> None:
    machine = KvMachine(a="1", long="3" * 200).machine
    prefixes = [machine.multi_get(gets[:count])[1] for count in range(1, len(gets) + 1)]
    expected = next((body for body in prefixes if len(body) - len(SUCCEEDED) > bytes_max), prefixes[-1])
    machine.counters.clear()
    assert machine.multi_get(gets, bytes_max)[1] == expected
    assert machine.counters.ranges == len(rpc.TxnResponse.FromString(expected).responses)


OTHER_OPERATIONS = {
    "a sort by value": rpc.RequestOp(
        request_range=rpc.RangeRequest(key=b"a", sort_target=rpc.RangeRequest.VALUE)
    ),
    "a put": put_op(b"b"),
    "a deletion": delete_op(b"b"),
    "a nested transaction": nested(GET),
    "no request": rpc.RequestOp(),
    "no key": range_op(b""),
    "a range of keys": rpc.RequestOp(request_range=rpc.RangeRequest(key=b"a", range_end=b"b")),
    "an invalid sort order": rpc.RequestOp(request_range=rpc.RangeRequest(key=b"a", sort_order=9)),  # type: ignore[arg-type]
}
OTHER_TRANSACTIONS = {
    **{name: rpc.TxnRequest(success=[GET, operation]) for name, operation in OTHER_OPERATIONS.items()},
    "no operations": rpc.TxnRequest(),
    "too many keys": rpc.TxnRequest(success=[GET] * (KEYS_MAX + 1)),
    "a comparison": rpc.TxnRequest(compare=[rpc.Compare(key=b"a")], success=[GET]),
    "a failure branch": rpc.TxnRequest(success=[GET], failure=[GET]),
}


@pytest.mark.parametrize("name", OTHER_TRANSACTIONS)
def test_other_transactions_are_not_multi_gets(name: str) -> None:
    assert as_multi_get(OTHER_TRANSACTIONS[name], 1000) is None


def test_short_multi_get_has_the_values_of_one_step() -> None:
    assert is_short([GET.request_range] * FIRST_BATCH)
    assert not is_short([GET.request_range] * (FIRST_BATCH + 1))


def test_multi_get_obeys_the_limit_on_operations() -> None:
    request = rpc.TxnRequest(success=[GET, GET])
    assert as_multi_get(request, 2) is not None
    assert as_multi_get(request, 1) is None
