"""However large a request is, no step of its validation, authorization or execution does much work."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
from google.protobuf.message import Message

from tercet.core import rpc_errors
from tercet.core.auth.commands import wrap
from tercet.core.auth.values import READWRITE, Identity, Permission
from tercet.core.machine import ApplyResult, Command, Machine, encode_command
from tercet.core.mvcc.hashing import hash_in_pages
from tercet.core.mvcc.incremental import Steps, finish
from tercet.core.mvcc.validate import check_txn
from tercet.core.raft.types import Entry
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.steps import calls_per_step

COUNT, PAGE, LEASE = 900, 10, 7
#: A page may cost this many function calls. ``COUNT`` operations in one step would cost more.
CALLS_MAX = 150 * PAGE
Op = rpc.RequestOp


@pytest.fixture(autouse=True)
def small_pages() -> Iterator[None]:
    with override_knobs({"range.page_keys": PAGE}):
        yield


def put(key: bytes, lease: int = 0) -> Op:
    return Op(request_put=rpc.PutRequest(key=key, lease=lease))


def nested(operation: Callable[[int], Op]) -> rpc.TxnRequest:
    """Return a transaction with ``COUNT`` operations, in groups of 30."""
    groups = [list(map(operation, range(first, first + 30))) for first in range(0, COUNT, 30)]
    return rpc.TxnRequest(success=[Op(request_txn=rpc.TxnRequest(success=group)) for group in groups])


def apply(machine: Machine, kind: Command, request: Message) -> Steps[ApplyResult]:
    payload = wrap(Identity("app", machine.auth.revision), kind, request.SerializeToString())
    result = machine.begin(
        Entry(1, machine.applied_index + 1, encode_command(Command.AS_USER, 1, 1, payload))
    )
    return result if isinstance(result, ApplyResult) else (yield from result)


def prepared(*granted: bytes) -> Machine:
    """Return a machine whose lease has keys that alternate between the prefixes a and c."""
    machine = Machine()
    finish(apply(machine, Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=LEASE, TTL=60)))
    finish(apply(machine, Command.TXN, nested(lambda n: put(b"%c%04d" % (b"ac"[n % 2], n), LEASE))))
    auth = machine.auth
    for name in ("root", "app"):
        auth.add_user(name, b"", no_password=True)
        auth.add_role(name)
        auth.grant_role(name, name)
    for prefix in granted:
        auth.grant_permission("app", Permission(kind=READWRITE, key=prefix, range_end=prefix + b"\xff"))
    auth.enable()
    return machine


SHORT_RANGE = rpc.RangeRequest(key=b"a0000", range_end=b"a0006", sort_order=rpc.RangeRequest.DESCEND)
NEW_KEYS = rpc.RangeRequest(key=b"ax0000", range_end=b"ax0004")
OPERATIONS: dict[str, Callable[[int], Op]] = {
    "puts": lambda n: put(b"ax%04d" % n),
    "puts on a lease with many keys": lambda n: put(b"ax%04d" % n, LEASE),
    "deletions": lambda n: Op(request_delete_range=rpc.DeleteRangeRequest(key=b"a%04d" % n)),
    "short sorted ranges": lambda n: Op(request_range=SHORT_RANGE),
    "ranges between puts": lambda n: put(b"ax%04d" % n) if n % 2 else Op(request_range=NEW_KEYS),
    "comparisons": lambda n: Op(request_txn=rpc.TxnRequest(compare=[rpc.Compare(key=b"a")])),
    "empty transactions": lambda n: Op(request_txn=rpc.TxnRequest()),
}


@pytest.mark.costly
@pytest.mark.parametrize("name", OPERATIONS)
def test_large_transaction_is_validated_and_applied_in_short_steps(name: str) -> None:
    machine, request = prepared(b"a", b"c"), nested(OPERATIONS[name])

    def serve() -> Steps[None]:
        yield from check_txn(request, 128)
        assert (yield from apply(machine, Command.TXN, request)).error is None

    assert max(calls_per_step(serve())) < CALLS_MAX


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (Command.PUT, rpc.PutRequest(key=b"a", lease=LEASE)),
        (Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=LEASE)),
    ],
)
def test_keys_of_a_lease_are_authorized_in_short_steps(kind: Command, message: Message) -> None:
    machine = prepared(b"a", b"c")
    revision = machine.revision
    assert max(calls_per_step(apply(machine, kind, message))) < CALLS_MAX
    assert machine.revision == revision + 1


def test_one_forbidden_key_between_permitted_ones_denies_a_put_on_the_lease() -> None:
    machine = prepared(b"a", b"c")
    machine.lessor.attach(LEASE, b"a")
    machine.lessor.attach(LEASE, b"b")
    machine.lessor.attach(LEASE, b"c")
    result = finish(apply(machine, Command.PUT, rpc.PutRequest(key=b"a", lease=LEASE)))
    assert result.error == rpc_errors.PERMISSION_DENIED and machine._staged is None


def test_large_revision_is_hashed_in_short_steps() -> None:
    store = prepared().store
    assert max(calls_per_step(hash_in_pages(store, store.revision))) < CALLS_MAX


def test_transaction_sees_its_put_of_a_deleted_key_that_compaction_drops_between_steps() -> None:
    """Members compact at their own pace, so a transaction that missed the key would make them diverge."""
    machine = prepared(b"")
    finish(apply(machine, Command.PUT, rpc.PutRequest(key=b"z")))
    finish(apply(machine, Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"z")))
    finish(apply(machine, Command.PUT, rpc.PutRequest(key=b"a")))
    machine.store.compact(machine.revision)
    machine.auth.disable()
    everything = Op(request_delete_range=rpc.DeleteRangeRequest(key=b"a", range_end=b"\0"))
    for _ in apply(machine, Command.TXN, rpc.TxnRequest(success=[put(b"z"), everything])):
        machine.store.purge(10 * COUNT)
    assert machine.store.live_count() == 0
