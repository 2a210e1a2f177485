"""Transactions that read as what they do: keys with conditions on them, and operations."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, AnyStr, Generic, NamedTuple

from .encoding import Reader, encode, reader_of
from .lease import Lease
from .rpc.client import RpcClient
from .rpc.values import Compare, Delete, Get, GetResult, Operation, Put, Result
from .values import key_value_of

__all__ = ["Key", "TxnOp", "TxnResult", "run_txn"]


class TxnOp(NamedTuple):
    """An operation of a transaction, and what makes its result."""

    operation: Operation
    read: Reader[Any]


class _Field:
    """Something of a key that can be compared; with ``==`` and its sisters it makes a condition."""

    __slots__ = ("_key", "_name")
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, key: bytes, name: str) -> None:
        self._key = key
        self._name = name

    def _compare(self, relation: str, wanted: object) -> Compare:
        if self._name == "value":
            wanted = encode(wanted)  # type: ignore[arg-type]
        elif not isinstance(wanted, int):
            raise TypeError(f"need a number to compare {self._name} with, got {wanted!r}")
        return Compare(self._name, self._key, relation, wanted)

    def __eq__(self, wanted: object) -> Compare:  # type: ignore[override]
        return self._compare("=", wanted)

    def __ne__(self, wanted: object) -> Compare:  # type: ignore[override]
        return self._compare("!=", wanted)

    def __lt__(self, wanted: object) -> Compare:
        return self._compare("<", wanted)

    def __gt__(self, wanted: object) -> Compare:
        return self._compare(">", wanted)


class Key(Generic[AnyStr]):
    """A key in a transaction: conditions on it, and what to do with it.

    Example::

        door, visitors = tercet.Key("door"), tercet.Key("visitors")
        await db.txn(when=[door.value == "open", visitors.missing], then=[visitors.put("1")])
    """

    def __init__(self, name: AnyStr) -> None:
        self._name = encode(name)
        self._read: Reader[AnyStr] = reader_of(name)

    @property
    def value(self) -> _Field:
        """Text or bytes. A key that is not there has none: every condition on it fails."""
        return _Field(self._name, "value")

    @property
    def version(self) -> _Field:
        """How often it was put since it came to be; 0: it is not there."""
        return _Field(self._name, "version")

    @property
    def create_revision(self) -> _Field:
        """When it came to be; 0: it is not there."""
        return _Field(self._name, "create_revision")

    @property
    def mod_revision(self) -> _Field:
        """When it was last put; 0: it is not there."""
        return _Field(self._name, "mod_revision")

    @property
    def exists(self) -> Compare:
        """The condition that it is there."""
        return self.version > 0

    @property
    def missing(self) -> Compare:
        """The condition that it is not there."""
        return self.version == 0

    def put(self, value: str | bytes, *, lease: Lease | None = None) -> TxnOp:
        """Set it."""
        return TxnOp(Put(self._name, encode(value), lease.id if lease is not None else 0), self._read)

    def get(self) -> TxnOp:
        """Read it: the result is a ``KeyValue``, or None when it is not there."""
        return TxnOp(Get(self._name), self._read)

    def delete(self) -> TxnOp:
        """Delete it: the result is how many there were, 0 or 1."""
        return TxnOp(Delete(self._name), self._read)


class TxnResult:
    """How a transaction went; true when all conditions held.

    Example::

        greeting = tercet.Key("greeting")
        outcome = await db.txn(when=[greeting.missing], then=[greeting.put("hello"), greeting.get()])
        assert outcome and outcome.results[1].value == "hello"
    """

    def __init__(self, succeeded: bool, revision: int, results: tuple[Any, ...]) -> None:
        self.succeeded = succeeded
        self.revision = revision
        #: One for each operation of the side that was done; None for a put.
        self.results = results

    def __bool__(self) -> bool:
        return self.succeeded

    def __repr__(self) -> str:
        side = "then" if self.succeeded else "otherwise"
        return f"<{side} at revision {self.revision}: {self.results!r}>"


async def run_txn(
    client: RpcClient, when: Sequence[Compare], then: Sequence[TxnOp], otherwise: Sequence[TxnOp]
) -> TxnResult:
    """One transaction; see ``Client.txn``."""
    for condition in when:
        if not isinstance(condition, Compare):
            raise TypeError(f"need conditions such as Key('a').value == '1', got {condition!r}")
    for step in (*then, *otherwise):
        if not isinstance(step, TxnOp):
            raise TypeError(f"need operations such as Key('a').put('1'), got {step!r}")
    done = await client.txn(when, [step.operation for step in then], [step.operation for step in otherwise])
    steps = then if done.succeeded else otherwise
    results = tuple(_result(result, step.read) for result, step in zip(done.responses, steps, strict=True))
    return TxnResult(done.succeeded, done.header.revision, results)


def _result(result: Result, read: Reader[Any]) -> object:
    if isinstance(result, GetResult):
        return key_value_of(result.kvs[0], read) if result.kvs else None
    return getattr(result, "deleted", None)
