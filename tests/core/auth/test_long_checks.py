"""A check of many keys or operations takes a step for each page, and omits none of them."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tercet.core import rpc_errors
from tercet.core.auth.authorize import end_to_check, narrow_empty_ranges, require_keys, require_txn
from tercet.core.auth.values import READ, WRITE, Identity
from tercet.core.machine import Command
from tercet.core.mvcc.incremental import PAGE_KEYS, Pace, finish
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.auth.machine import AuthMachine
from tests.support.core.steps import error_of, work_of

_COUNT = 2 * PAGE_KEYS + 10


@pytest.mark.parametrize("denied", [b"0", b"c", b"m", b"z"])  # before, between and after alice's keys
@pytest.mark.parametrize("position", [0, PAGE_KEYS - 1, PAGE_KEYS, _COUNT - 1])
def test_one_denied_key_among_many_fails_the_check(position: int, denied: bytes) -> None:
    auth = AuthMachine().machine.auth
    alice = Identity("alice", auth.revision)
    for prefixes in (b"a", b"at"):  # one grant covers a page, or only two do
        keys = [b"%c%d" % (prefixes[number % len(prefixes)], number) for number in range(_COUNT)]
        assert len(list(require_keys(auth, alice, keys, WRITE))) == 2
        keys[position] = denied
        assert error_of(require_keys(auth, alice, keys, WRITE)) == rpc_errors.PERMISSION_DENIED


def test_page_within_one_grant_needs_no_check_of_each_key() -> None:
    auth = AuthMachine().machine.auth
    steps = require_keys(auth, Identity("alice", auth.revision), [b"a", b"d"] * (PAGE_KEYS // 2), READ)
    assert work_of(lambda: finish(steps)) < PAGE_KEYS


@pytest.mark.parametrize("operation", [{"request_range": {"key": b"a"}}, {"request_txn": {}}])
def test_long_transaction_is_checked_in_steps_to_its_end(operation: dict) -> None:
    member = AuthMachine()
    machine = member.machine
    request = rpc.TxnRequest(success=[operation] * _COUNT)
    alice = Identity("alice", machine.auth.revision)
    assert len(list(require_txn(machine.auth, alice, request, machine.lessor))) == 2
    assert len(list(narrow_empty_ranges(request, Pace()))) == 4
    put = request.success.add().request_put
    for put.key, error in ((b"z", rpc_errors.PERMISSION_DENIED), (b"a", None)):
        revision = machine.revision
        assert member.apply(Command.TXN, request, "alice").error == error
        assert machine.revision == revision + (error is None)


_PLACES: dict[str, Callable[[dict], dict]] = {
    "comparison": lambda keys: {"compare": [keys]},
    "range": lambda keys: {"success": [{"request_range": keys}, {"request_put": {"key": b"b"}}, {}]},
    "nested deletion": lambda keys: {
        "failure": [{"request_txn": {"failure": [{"request_delete_range": keys}]}}]
    },
}


@pytest.mark.parametrize("place", _PLACES)
@pytest.mark.parametrize(("end", "checked"), [
    (b"", b""), (b"\0", b"\0"), (b"\0\0", b""), (b"a", b""), (b"b", b""), (b"b\0", b"b\0"),
])  # fmt: skip
def test_only_an_empty_range_is_narrowed_to_its_start(place: str, end: bytes, checked: bytes) -> None:
    assert end_to_check(b"b", end) == checked
    request = rpc.TxnRequest(**_PLACES[place]({"key": b"b", "range_end": end}))
    assert finish(narrow_empty_ranges(request, Pace())) is (checked != end)
    assert request == rpc.TxnRequest(**_PLACES[place]({"key": b"b", "range_end": checked}))
