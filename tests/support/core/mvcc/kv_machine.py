"""A state machine that applies key-value requests, and constructors for the operations of a transaction."""

from __future__ import annotations

from tercet.core.machine import ApplyResult, Command, Machine, encode_command
from tercet.core.raft.types import Entry
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.applied_body import body_of

Put, Delete, Range = rpc.PutRequest, rpc.DeleteRangeRequest, rpc.RangeRequest


class KvMachine:
    """A state machine with shorthand methods for requests."""

    def __init__(self, **pairs: str) -> None:
        self.machine = Machine()
        for key, value in pairs.items():
            self.put(key.encode(), value.encode())

    def apply(self, kind: Command, request: object) -> ApplyResult:
        payload = request.SerializeToString()  # type: ignore[attr-defined]
        entry = Entry(1, self.machine.applied_index + 1, encode_command(kind, 7, 9, payload))
        return self.machine.apply(entry)

    def put(self, key: bytes, value: bytes = b"", **options: object) -> ApplyResult:
        return self.apply(Command.PUT, Put(key=key, value=value, **options))  # type: ignore[arg-type]

    def body(self, outcome: ApplyResult) -> bytes:
        return body_of(self.machine, outcome)

    def txn(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        outcome = self.apply(Command.TXN, request)
        assert outcome.error is None
        return rpc.TxnResponse.FromString(self.body(outcome))

    def range(self, **options: object) -> rpc.RangeResponse:
        request = Range(**options)  # type: ignore[arg-type]
        return rpc.RangeResponse.FromString(self.machine.range(request)[1])

    def keys(self, **options: object) -> list[bytes]:
        return [kv.key for kv in self.range(**options).kvs]


def put_op(key: bytes, value: bytes = b"v", **options: object) -> rpc.RequestOp:
    return rpc.RequestOp(request_put=Put(key=key, value=value, **options))  # type: ignore[arg-type]


def delete_op(key: bytes, end: bytes = b"") -> rpc.RequestOp:
    return rpc.RequestOp(request_delete_range=Delete(key=key, range_end=end))


def range_op(key: bytes, revision: int = 0) -> rpc.RequestOp:
    return rpc.RequestOp(request_range=Range(key=key, revision=revision))


def nested(*success: rpc.RequestOp, failure: tuple[rpc.RequestOp, ...] = ()) -> rpc.RequestOp:
    return rpc.RequestOp(request_txn=rpc.TxnRequest(success=success, failure=failure))
