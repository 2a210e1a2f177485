"""Evaluate write requests: compute a response body and a delta without modifying the store.

A body is a serialized response without its header, split into parts if it may be large. As in etcd, responses
inside a transaction have a header with only the revision. A transaction is atomic and runs in three phases:
all comparisons, including nested ones, are evaluated against the initial state; the selected operations are
validated; then they are executed, and each sees the writes before it.

Deletions and transactions may visit every key, so they run in steps (``mvcc.incremental``), all against the
state at the first step. Most finish in one step.
"""

from __future__ import annotations

from collections.abc import Container
from functools import lru_cache
from typing import Final

from .. import rpc_errors
from ..wire.proto import rpc_pb2 as rpc
from ..wire.varint import encode_varint
from .compare import Branch, select_branch
from .counters import Counters
from .incremental import PAGE_BYTES, Pace, Steps
from .pagination import encoded_values_in_pages, range_is_long, serve_range_in_pages, span_of
from .ranges import Readable, range_end_of, serve_range
from .record import Delta, Event, Record, make_record, value_of
from .store import Store
from .write_txn import WriteTxn

__all__ = ["DISCARDED", "evaluate_delete", "evaluate_put", "evaluate_txn"]

#: Limit on the ranges in the response of a transaction that writes. It can repeat a range thousands of times,
#: and every member builds the response, also when it replays the log.
RANGE_BYTES_MAX = 64 << 20
#: The body of a transaction beyond that limit; compare by identity. Its delta is complete.
DISCARDED: Final[list[bytes]] = []


def evaluate_put(
    store: Store, request: rpc.PutRequest, leases: Container[int], counters: Counters
) -> tuple[bytes, Delta]:
    """Evaluate a standalone put.

    Args:
        leases: The ids of the existing leases.

    Raises:
        RpcError: LEASE_NOT_FOUND, or KEY_NOT_FOUND if ignore_value or ignore_lease is set for a missing key.
    """
    key, lease = request.key, request.lease
    if lease and lease not in leases:
        raise rpc_errors.LEASE_NOT_FOUND.with_traceback(None)
    previous = store.latest(key)
    value = request.value
    if request.ignore_value or request.ignore_lease:
        counters.ranges += 1
        value, lease = _resolve_ignored(store, previous, request)
        counters.txns += 1
    elif request.prev_kv:
        counters.ranges += 1
        counters.txns += 1
    counters.puts += 1
    counters.put_bytes += len(key) + len(value)
    revision = store.revision + 1
    if previous is None:
        record = make_record(key, revision, revision, 0, 1, value, lease)
    else:
        record = make_record(
            previous.key, previous.create_revision, revision, 0, previous.version + 1, value, lease
        )
    body = b""
    if request.prev_kv and previous is not None:
        body = _previous_field(store.data_of(previous))
    return body, (Event(record, previous),)


def evaluate_delete(
    store: Store, request: rpc.DeleteRangeRequest, counters: Counters
) -> Steps[tuple[list[bytes], Delta]]:
    """Evaluate a standalone deletion. Deleting nothing does not create a revision."""
    txn = WriteTxn(store)
    before = counters.operations
    body = yield from _delete_body(txn, request, counters)
    counters.end(before)
    return body, (yield from txn.close())


def evaluate_txn(
    store: Store, request: rpc.TxnRequest, leases: Container[int], counters: Counters, *, writes: bool = True
) -> Steps[tuple[list[bytes], Delta]]:
    """Evaluate a transaction. A read-only one produces an empty delta.

    Args:
        leases: The ids of the existing leases.
        writes: False for a read-only transaction, which counts as one unit of work.

    Raises:
        RpcError: An operation is invalid (KEY_NOT_FOUND, LEASE_NOT_FOUND, COMPACTED, FUTURE_REVISION). The
            transaction has no effect.
    """
    before = counters.operations
    txn, pace = WriteTxn(store), Pace()
    if writes:
        txn.range_bytes_left = RANGE_BYTES_MAX
    pinned = store.compacted
    store.pin(pinned)
    try:
        branch = yield from select_branch(txn, request, counters, pace)
        yield from _check_operations(branch, txn, leases, counters, pace)
        if writes:
            counters.end(before)
            before = counters.operations
        body = yield from _txn_body(txn, branch, counters, pace)
    finally:
        store.unpin(pinned)
        counters.end(before)
    if txn.range_bytes_left < 0:
        body = DISCARDED
        yield  # only an entry that is applied in steps can have both a delta and an error
    return body, (yield from txn.close())


def _previous_field(data: bytes) -> bytes:
    return b"".join((b"\x12", encode_varint(len(data)), data))


def _resolve_ignored(view: Readable, previous: Record | None, request: rpc.PutRequest) -> tuple[bytes, int]:
    """Return the value and lease for a put with ignore_value or ignore_lease."""
    if previous is None:
        raise rpc_errors.KEY_NOT_FOUND.with_traceback(None)
    value = value_of(view.data_of(previous)) if request.ignore_value else request.value
    return value, previous.lease if request.ignore_lease else request.lease


# ---- validation of the selected operations


def _check_operations(
    branch: Branch, view: Readable, leases: Container[int], counters: Counters, pace: Pace
) -> Steps[None]:
    """Raise the ``RpcError`` of the first invalid operation of a branch, as etcd 3.7 does."""
    for operation in branch.operations:
        if type(operation) is rpc.PutRequest:
            if operation.lease and operation.lease not in leases:
                raise rpc_errors.LEASE_NOT_FOUND.with_traceback(None)
            if operation.ignore_value or operation.ignore_lease:
                counters.ranges += 1
                if view.latest(operation.key) is None:
                    raise rpc_errors.KEY_NOT_FOUND.with_traceback(None)
        elif type(operation) is rpc.RangeRequest:
            _check_revision(operation.revision, view)
        elif type(operation) is Branch:
            yield from _check_operations(operation, view, leases, counters, pace)
        if pace.add():
            yield


def _check_revision(revision: int, view: Readable) -> None:
    if revision > view.revision:
        raise rpc_errors.FUTURE_REVISION.with_traceback(None)
    if revision and revision < view.compacted:
        raise rpc_errors.COMPACTED.with_traceback(None)


# ---- response bodies


@lru_cache(16)
def _revision_header(revision: int) -> bytes:
    number = encode_varint(revision)
    return b"".join((b"\n", encode_varint(len(number) + 1), b"\x18", number))


def _txn_body(txn: WriteTxn, branch: Branch, counters: Counters, pace: Pace) -> Steps[list[bytes]]:
    """Build a ``TxnResponse`` in parts. Small responses share a part."""
    parts: list[bytes] = []
    part = bytearray(b"\x10\x01" if branch.succeeded else b"")
    for operation in branch.operations:
        written = counters.put_bytes
        if type(operation) is rpc.PutRequest:
            response = _put(txn, operation, counters)
            part += response
            size = len(response) + counters.put_bytes - written
        else:
            response_parts = yield from _op_response(txn, operation, counters, pace)
            size = sum(map(len, response_parts))
            part += b"\x1a" + encode_varint(size)
            if size < PAGE_BYTES:
                part += b"".join(response_parts)
            else:
                parts += (bytes(part), *response_parts)
                part.clear()
        if len(part) >= PAGE_BYTES:
            parts.append(bytes(part))
            part.clear()
        if pace.add(size=size):
            yield
    return [*parts, bytes(part)]


def _op_response(txn: WriteTxn, operation: object, counters: Counters, pace: Pace) -> Steps[list[bytes]]:
    """Execute an operation other than a put, and return its serialized ``ResponseOp`` in parts."""
    if type(operation) is rpc.RangeRequest:
        if txn.range_bytes_left < 0:
            return []
        counters.ranges += 1
        if range_is_long(txn, operation):
            body = yield from serve_range_in_pages(txn, operation, counters)
        else:
            body = [serve_range(txn, operation)]
            counters.response_bytes += len(body[0])
        txn.range_bytes_left -= sum(map(len, body))
        tag = b"\x0a"
    elif type(operation) is rpc.DeleteRangeRequest:
        body = yield from _delete_body(txn, operation, counters)
        tag = b"\x1a"
    elif type(operation) is Branch:
        body = yield from _txn_body(txn, operation, counters, pace)
        return [b"\x22" + encode_varint(2 + sum(map(len, body))) + b"\n\x00", *body]
    else:
        return []
    if operation.range_end and pace.add(span_of(txn, operation)):  # a short response may cover many keys
        yield
    header = _revision_header(txn.revision)
    return [tag + encode_varint(len(header) + sum(map(len, body))) + header, *body]


def _put(txn: WriteTxn, request: rpc.PutRequest, counters: Counters) -> bytes:
    """Execute a put and return its element of ``TxnResponse.responses``."""
    key, value, lease, prev_kv = request.key, request.value, request.lease, request.prev_kv
    kept = request.ignore_value or request.ignore_lease
    counters.ranges += kept or prev_kv
    if kept:
        value, lease = _resolve_ignored(txn, txn.latest(key), request)
    counters.puts += 1
    counters.put_bytes += len(key) + len(value)
    previous = txn.put(key, value, lease)
    if prev_kv and previous is not None:
        return _put_response(txn.revision, _previous_field(txn.data_of(previous)))
    return _empty_put_response(txn.revision)


def _put_response(revision: int, body: bytes = b"") -> bytes:
    response = _revision_header(revision) + body
    operation = b"\x12" + encode_varint(len(response)) + response
    return b"\x1a" + encode_varint(len(operation)) + operation


_empty_put_response = lru_cache(1)(_put_response)  # the puts of a transaction share it


def _delete_body(txn: WriteTxn, request: rpc.DeleteRangeRequest, counters: Counters) -> Steps[list[bytes]]:
    """Execute a deletion and return its ``DeleteRangeResponse`` in parts."""
    counters.deletes += 1
    counters.ranges += request.prev_kv
    deleted = yield from txn.delete_range(request.key, range_end_of(request.key, request.range_end))
    if not deleted:
        return []
    parts = [b"\x10" + encode_varint(len(deleted))]
    if request.prev_kv:
        for number, (_, values) in enumerate(encoded_values_in_pages(txn, deleted)):
            if number:
                yield
            parts.append(b"".join([b"\x1a" + encode_varint(len(encoded)) + encoded for encoded in values]))
    return parts
