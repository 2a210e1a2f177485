"""Convert history operations to client library calls, and their results to history responses.

Keys and values are text in a history and UTF-8 on the wire. Long values are abbreviated: ``"3.17*5000|"``
stands for that text padded to 5,000 bytes. An abbreviation sorts like the bytes that it stands for.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from tercet.core.wire.proto import kv_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.history.format import Comparison, Kv, Operation, Request, Response, Txn, View
from tercet.net.client.rpc import values
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.values import read_get

_RANGE: Final = "/etcdserverpb.KV/Range"
_PUT: Final = "/etcdserverpb.KV/Put"
_DEFAULT_VIEW: Final = View()
_FIELDS: Final = {"create": "create_revision", "mod": "mod_revision"}
_SHORT_BYTES: Final = 100  # minimum size of an abbreviated value


async def perform(client: RpcClient, operation: Operation) -> Response:
    """Execute the call that an operation describes.

    Raises:
        Rejected, OutcomeUnknown: As raised by the client library.
        ValueError: The operation is not an etcd operation.
    """
    key = operation.key.encode()
    end = operation.range_end.encode()
    # The library's ``put`` cannot keep a key's value or lease, so that needs a raw request.
    if operation.f == "put" and operation.keep:
        message = _put(operation, bytes_of(str(operation.value or ""))).request()
        return _to_history_response(
            values.read_put(await client.call(_PUT, message, rpc.PutResponse.FromString))
        )
    if operation.f == "put":
        value = bytes_of(str(operation.value))
        return _to_history_response(
            await client.put(key, value, lease=operation.lease, prev_kv=operation.prev_kv)
        )
    if operation.f == "get":
        return _to_history_response(await _get(client, operation, operation.view or _DEFAULT_VIEW))
    if operation.f == "delete":
        return _to_history_response(await client.delete(key, range_end=end, prev_kv=operation.prev_kv))
    if operation.f == "txn" and isinstance(operation.value, Txn):
        txn = _txn(operation.value)
        return _to_history_response(await client.txn(txn.compares, txn.success, txn.failure))
    raise ValueError(f"etcd has no operation {operation.f!r} with {operation.value!r}")


async def _get(client: RpcClient, operation: Operation, view: View) -> values.GetResult:
    """Read a range. The library's ``get`` has no filters by revision, so those need a raw request."""
    if view.min_mod or view.max_mod or view.min_create or view.max_create:
        message = _range(operation, view).request()
        response = await client.call(_RANGE, message, rpc.RangeResponse.FromString, idempotent=True)
        return read_get(response)
    return await client.get(
        operation.key.encode(),
        range_end=operation.range_end.encode(),
        serializable=operation.serializable,
        revision=operation.at,
        limit=view.limit,
        keys_only=view.keys_only,
        count_only=view.count_only,
        sort_order=view.order,
        sort_target=view.target or "key",
    )


def _range(operation: Operation | Request, view: View) -> values.Get:
    """Return the client library's form of a read, with all options of ``view``."""
    return values.Get(
        operation.key.encode(),
        operation.range_end.encode(),
        serializable=operation.serializable,
        revision=operation.at,
        limit=view.limit,
        keys_only=view.keys_only,
        count_only=view.count_only,
        sort_order=view.order,
        sort_target=view.target or "key",
        max_create_revision=view.max_create,
        min_create_revision=view.min_create,
        min_mod_revision=view.min_mod,
        max_mod_revision=view.max_mod,
    )


def _put(operation: Operation | Request, value: bytes) -> values.Put:
    keep = operation.keep
    return values.Put(
        operation.key.encode(),
        value,
        operation.lease,
        operation.prev_kv,
        ignore_value=keep in ("value", "both"),
        ignore_lease=keep in ("lease", "both"),
    )


def _txn(txn: Txn) -> values.Txn:
    return values.Txn(
        tuple(map(_compare, txn.compare)),
        tuple(map(_request, txn.then)),
        tuple(map(_request, txn.otherwise)),
    )


def _compare(guard: Comparison) -> values.Compare:
    operand = bytes_of(guard.operand) if isinstance(guard.operand, str) else guard.operand
    field = _FIELDS.get(guard.target, guard.target)
    return values.Compare(field, guard.key.encode(), guard.relation, operand, guard.range_end.encode())


def _request(request: Request) -> values.Operation:
    if request.txn is not None:
        return _txn(request.txn)
    if request.f == "put":
        return _put(request, bytes_of(request.value))
    if request.f == "get":
        return _range(request, request.view or _DEFAULT_VIEW)
    return values.Delete(request.key.encode(), request.range_end.encode(), request.prev_kv)


def padded(name: str, size: int) -> str:
    """Return the abbreviation of a value of ``size`` >= 100 bytes. ``name`` must not contain ``*``."""
    return f"{name}*{size}|"


def bytes_of(text: str) -> bytes:
    """Return the wire bytes of a value, expanding an abbreviation."""
    _, star, size = text.partition("*")
    return _expand(text, int(size[:-1])) if star and size.endswith("|") else text.encode()


@lru_cache(256)
def _expand(text: str, size: int) -> bytes:
    return text.encode().ljust(size, b"x")


def _text_of(value: bytes) -> str:
    """Return the history text of a value. It is abbreviated only if the padding is intact."""
    if len(value) < _SHORT_BYTES:
        return value.decode("utf-8", "backslashreplace")
    text = value[: value.find(b"|") + 1].decode("utf-8", "backslashreplace")
    if "*" in text and bytes_of(text) == value:
        return text
    return value.decode("utf-8", "backslashreplace")


def kv_of(kv: values.KeyValue[bytes] | kv_pb2.KeyValue) -> Kv:
    """Convert a key to its history form."""
    return Kv(
        kv.key.decode("utf-8", "backslashreplace"),
        _text_of(kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        kv.lease,
    )


def _to_history_response(result: values.Result) -> Response:
    """Convert a result. For a put or a deletion, ``kvs`` has the previous state of the keys."""
    revision = result.header.revision
    if isinstance(result, values.PutResult):
        return Response(revision, kvs=() if result.prev is None else (kv_of(result.prev),))
    if isinstance(result, values.GetResult):
        return Response(revision, kvs=tuple(map(kv_of, result.kvs)), count=result.count, more=result.more)
    if isinstance(result, values.DeleteResult):
        return Response(revision, kvs=tuple(map(kv_of, result.prevs)), count=result.deleted)
    return Response(
        revision, succeeded=result.succeeded, responses=tuple(map(_to_history_response, result.responses))
    )
