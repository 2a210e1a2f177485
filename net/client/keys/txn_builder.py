"""A builder for the conditions and operations of ``Client.txn``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, AnyStr, Generic, NamedTuple

from ..holding.conflict import write_if
from ..holding.fencing import handle_of, require_fence
from ..holding.handle import Fence
from ..holding.lease import Lease
from ..rpc.client import RpcClient
from ..rpc.encoding import Reader, encode, prefix_span, reader_of
from ..rpc.values import Compare, Delete, DeleteResult, Get, GetResult, Operation, Put, Result
from .values import Listing, key_value_of


class TxnOp(NamedTuple):
    """An operation for ``Client.txn``. The methods of ``Key`` and ``Prefix`` build it."""

    operation: Operation
    read: Reader[Any]  # decodes its result


class KeyField:
    """A field of a ``Key``. Comparing it with ``==``, ``!=``, ``<`` or ``>`` builds a ``Compare``."""

    __slots__ = ("_key", "_name")
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, key: bytes, name: str) -> None:
        self._key = key
        self._name = name

    def _compare(self, relation: str, wanted: object) -> Compare:
        if self._name == "value":
            wanted = encode(wanted)  # type: ignore[arg-type]
        elif not isinstance(wanted, int):
            raise TypeError(f"{self._name} must be compared with an integer, got {wanted!r}")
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
    """A builder for the conditions and operations on one key in ``Client.txn``.

    Compare ``value``, ``version``, ``create_revision`` or ``mod_revision`` using ``==``, ``!=``, ``<`` or
    ``>`` to build a condition.

    Example::

        door, visitors = tercet.Key("door"), tercet.Key("visitors")
        await db.txn(when=[door.value == "open", visitors.missing], then=[visitors.put("1")])

    Args:
        name: The key. Results of ``get`` have the same type, ``str`` or ``bytes``.
    """

    def __init__(self, name: AnyStr) -> None:
        self._name = encode(name)
        self._read: Reader[AnyStr] = reader_of(name)

    @property
    def value(self) -> KeyField:
        """The key's value. If the key does not exist, every comparison is false."""
        return KeyField(self._name, "value")

    @property
    def version(self) -> KeyField:
        """The number of writes since the key was created; 0 if it does not exist."""
        return KeyField(self._name, "version")

    @property
    def create_revision(self) -> KeyField:
        """The revision at which the key was created; 0 if it does not exist."""
        return KeyField(self._name, "create_revision")

    @property
    def mod_revision(self) -> KeyField:
        """The revision at which the key was last modified; 0 if it does not exist."""
        return KeyField(self._name, "mod_revision")

    @property
    def exists(self) -> Compare:
        """The condition that the key exists."""
        return self.version > 0

    @property
    def missing(self) -> Compare:
        """The condition that the key does not exist."""
        return self.version == 0

    def put(self, value: str | bytes, *, lease: Lease | None = None) -> TxnOp:
        """Return an operation that sets the key, optionally attached to ``lease``. Its result is None."""
        return TxnOp(Put(self._name, encode(value), lease.id if lease is not None else 0), self._read)

    def get(self) -> TxnOp:
        """Return an operation that reads the key. Its result is a ``KeyValue``, or None for a missing key."""
        return TxnOp(Get(self._name), self._read)

    def delete(self) -> TxnOp:
        """Return an operation that deletes the key. Its result is the number of keys deleted, 0 or 1."""
        return TxnOp(Delete(self._name), self._read)


class Prefix(Generic[AnyStr]):
    """A builder for the conditions and operations on all keys with a prefix in ``Client.txn``.

    A branch must not put a key and delete a range that contains it; ``Client.transaction`` can do that.

    Example::

        seats = tercet.Prefix("seats/")
        done = await db.txn(when=[seats.empty], then=[tercet.Key("seats/1").put("ann"), seats.range()])
        assert done.results[1].as_dict() == {"seats/1": "ann"}

    Args:
        prefix: The prefix; "" selects every key. Results of ``range`` have the same type.
    """

    def __init__(self, prefix: AnyStr) -> None:
        self._start, self._end = prefix_span(prefix)
        self._read: Reader[AnyStr] = reader_of(prefix)

    @property
    def empty(self) -> Compare:
        """The condition that no key has the prefix."""
        return Compare.version(self._start, "=", 0, self._end)

    def range(self) -> TxnOp:
        """Return an operation that reads the keys. Its result is a ``Listing``."""
        return TxnOp(Get(self._start, self._end), self._read)

    def delete(self) -> TxnOp:
        """Return an operation that deletes the keys. Its result is the number of keys deleted."""
        return TxnOp(Delete(self._start, self._end), self._read)


class TxnResult:
    """The result of ``Client.txn``. It is truthy if all conditions were true.

    Example::

        greeting = tercet.Key("greeting")
        result = await db.txn(when=[greeting.missing], then=[greeting.put("hello"), greeting.get()])
        assert result and result.results[1].value == "hello"

    Attributes:
        succeeded: True if the ``then`` branch ran, False if the ``otherwise`` branch ran.
        revision: The cluster's revision after the transaction.
        results: One result for each operation of the branch that ran; see ``Key`` and ``Prefix``.
    """

    def __init__(self, succeeded: bool, revision: int, results: tuple[Any, ...]) -> None:
        self.succeeded = succeeded
        self.revision = revision
        self.results = results

    def __bool__(self) -> bool:
        return self.succeeded

    def __repr__(self) -> str:
        branch = "then" if self.succeeded else "otherwise"
        return f"<{branch} at revision {self.revision}: {self.results!r}>"


async def run_txn(
    client: RpcClient,
    when: Sequence[Compare],
    then: Sequence[TxnOp],
    otherwise: Sequence[TxnOp],
    held: Fence,
) -> TxnResult:
    """Run one transaction; see ``Client.txn``."""
    for condition in when:
        if not isinstance(condition, Compare):
            raise TypeError(f"expected a condition such as Key('a').value == '1', got {condition!r}")
    for op in (*then, *otherwise):
        if not isinstance(op, TxnOp):
            raise TypeError(f"expected an operation such as Key('a').put('1'), got {op!r}")
    is_read_only = all(isinstance(op.operation, Get) for op in (*then, *otherwise))
    held = handle_of(held) if is_read_only else require_fence(held, "txn")
    if when and not then and not otherwise:
        # A member evaluates a txn without operations on its own state, which may be stale. One linearizable
        # read makes it wait for a read index, and this one needs no further permission.
        response = await write_if(client, when, [Get(when[0].key, count_only=True)], held)
        return TxnResult(response.succeeded, response.header.revision, ())
    response = await write_if(
        client, when, [op.operation for op in then], held, otherwise=[op.operation for op in otherwise]
    )
    ops = then if response.succeeded else otherwise
    revision = response.header.revision
    results = tuple(_result(result, op, revision) for result, op in zip(response.responses, ops, strict=True))
    return TxnResult(response.succeeded, revision, results)


def _result(result: Result, op: TxnOp, revision: int) -> object:
    """Convert the result of one operation to the type that ``Key`` and ``Prefix`` document."""
    if not isinstance(result, GetResult):
        return result.deleted if isinstance(result, DeleteResult) else None
    rows = tuple(key_value_of(row, op.read) for row in result.kvs)
    if isinstance(op.operation, Get) and op.operation.range_end:
        return Listing(rows, revision, more=False)
    return rows[0] if rows else None
