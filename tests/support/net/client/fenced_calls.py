"""The rows of the table of fences: each call that a ``held`` protects, with each of its code paths."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple

import trio

import tercet
from tercet import Key, Prefix
from tercet.core.rpc_errors import COMPACTED
from tercet.net.client.client import rpc_client_of


@dataclass
class Opened:
    pass


class Ledger(tercet.StateMachine):
    entries: tercet.Table[str, int]  # how often each tag was recorded
    jobs: tercet.JobTable[str, str]
    unfenced: int = 0
    events = (Opened,)

    @tercet.command
    def record(self, tag: str) -> None:
        self.entries[tag] = self.entries.get(tag, 0) + 1

    @tercet.command
    def announce(self, tag: str) -> None:
        self.entries[f"{tag}announced"] = 1
        self.emit(Opened())

    @tercet.command
    def count(self) -> None:
        self.unfenced += 1

    @tercet.command
    def submit(self, name: str) -> None:
        self.jobs.add(name, "", label=name)

    @tercet.command
    def withdraw(self, name: str) -> None:
        del self.jobs[name]

    @tercet.command
    def fail(self, name: str) -> None:
        self.jobs.fail(name, "an operator has stopped it")

    @tercet.query
    def read(self, prefix: str) -> dict[str, int]:
        return {tag: count for tag, count in self.entries.items() if tag.startswith(prefix)}


class Room:
    @tercet.remote
    async def enter(self) -> None: ...


class Arguments(NamedTuple):
    """The arguments of a row. ``tag`` is unique, and occurs in everything that the call writes."""

    db: Any  # a client of any kind
    held: Any
    tag: str
    lease: Any

    @property
    def new(self) -> str:
        """A key that does not exist."""
        return f"{self.tag}new"

    @property
    def old(self) -> str:
        """A key that exists, if the row ``deletes``."""
        return f"{self.tag}old"


class Retry(Enum):
    """How a call continues after an unknown outcome."""

    NEVER = auto()
    IDEMPOTENT = auto()  # it retries, but only a success is definite
    DEFINITE = auto()  # it retries, and reports a loss as a conflict
    EXACTLY_ONCE = auto()  # like DEFINITE, but a retry gets the result of an attempt that was applied


@dataclass(frozen=True)
class Call:
    """One row.

    Attributes:
        requests: The number of its requests that contain the tag. The last one is the fenced one.
        rpc: The method of that request.
        only_for: The kind of holder of which it is a method. "": it takes any ``held``.
    """

    run: Callable[[Arguments], Awaitable[object]]
    retry: Retry = Retry.NEVER
    requests: int = 1
    rpc: str = "Txn"
    writes: bool = True
    deletes: bool = False
    is_typed: bool = False
    needs_trio: bool = False
    only_for: str = ""

    @property
    def is_command(self) -> bool:
        return self.retry is Retry.EXACTLY_ONCE


def _put(a: Arguments, **options: Any) -> Any:
    return a.db.put(a.new, "", held=a.held, **options)


def _txn(a: Arguments, **parts: Any) -> Any:
    return a.db.txn(held=a.held, **parts)


async def _blind_transaction(a: Arguments) -> None:
    async def function(txn: tercet.Transaction) -> None:
        txn.delete(prefix=a.old)

    await a.db.transaction(function, held=a.held)


async def _transaction(a: Arguments, conflicts: int = 0, compactions: int = 0) -> None:
    """Read and write. The first attempts conflict, or find that their revision was compacted."""
    attempts = 0

    async def function(txn: tercet.Transaction) -> None:
        nonlocal attempts
        attempts += 1
        await txn.get(f"read/{a.tag}")
        if attempts <= compactions:
            raise COMPACTED.fresh()
        if attempts <= conflicts:
            await a.db.put(f"read/{a.tag}", "", held=tercet.UNFENCED)
        txn.put(a.new, "")

    await a.db.transaction(function, held=a.held)


async def _unbatched_command(a: Arguments) -> None:
    rpc_client_of(a.db).batches = False
    await a.db.call(Ledger.record, a.tag, held=a.held)


async def _batch(a: Arguments) -> None:
    """Call two methods with ``held``, in a batch whose other calls must succeed in any case."""
    errors: list[tercet.TercetError] = []

    async def call_fenced(method: Any) -> None:
        try:
            await a.db.call(method, a.tag, held=a.held)
        except tercet.TercetError as error:
            errors.append(error)

    key = f"other/{a.tag.replace('.', '/')}"  # a request with the tag would be stopped
    other_lock = tercet.LockHandle(key.encode(), await a.db.put(key, "", lease=a.lease), a.lease)
    await a.db.call(Ledger.count)  # opens the session
    async with trio.open_nursery() as nursery:
        nursery.start_soon(a.db.call, Ledger.count)  # the batch forms while this call is in flight
        for call in (
            partial(a.db.call, Ledger.count, held=other_lock),
            partial(a.db.call, Ledger.record, "unfenced"),
            partial(call_fenced, Ledger.record),
            partial(call_fenced, Ledger.announce),
        ):
            await trio.sleep(1e-6)
            nursery.start_soon(call)
    if errors:
        first, second = errors
        assert type(first) is type(second)
        raise first


def serve(a: Arguments) -> Any:
    """Return a block whose entry is a fenced write. It has its own tests, because its exit undoes that."""
    return a.db.serve(Room(), a.tag, held=a.held, ttl=600, grace=1)


_command = partial(Call, retry=Retry.EXACTLY_ONCE, rpc="Call")

CALLS = {
    "put": Call(_put),
    "put, idempotent": Call(partial(_put, idempotent=True), Retry.IDEMPOTENT),
    "put with a lease": Call(lambda a: _put(a, lease=a.lease)),
    "put with a TTL": Call(partial(_put, ttl=600)),
    "put with a TTL, idempotent": Call(partial(_put, ttl=600, idempotent=True), Retry.IDEMPOTENT),
    "put at a revision": Call(partial(_put, if_revision=0, idempotent=True)),
    "delete": Call(lambda a: a.db.delete(a.old, held=a.held), deletes=True),
    "delete a prefix": Call(lambda a: a.db.delete(prefix=a.tag, held=a.held), deletes=True),
    "delete, idempotent": Call(
        lambda a: a.db.delete(a.old, held=a.held, idempotent=True), Retry.IDEMPOTENT, deletes=True
    ),
    "txn": Call(lambda a: _txn(a, then=[Key(a.new).put("")])),
    "txn, then": Call(lambda a: _txn(a, when=[Key(a.new).missing], then=[Key(a.new).put("")])),
    "txn, then of two branches": Call(
        lambda a: _txn(a, when=[Key(a.new).missing], then=[Key(a.new).put("")], otherwise=[Key(a.new).get()])
    ),
    "txn, otherwise": Call(
        lambda a: _txn(a, when=[Key(a.new).exists], otherwise=[Prefix(a.old).delete()]), deletes=True
    ),
    "txn of reads": Call(lambda a: _txn(a, then=[Key(a.new).get()]), Retry.DEFINITE, writes=False),
    "txn of conditions": Call(lambda a: _txn(a, when=[Key(a.new).missing]), Retry.DEFINITE, writes=False),
    "transaction without reads": Call(_blind_transaction, deletes=True),
    "transaction": Call(_transaction, requests=2),
    "transaction after two conflicts": Call(partial(_transaction, conflicts=2), requests=6),
    "transaction after a compaction": Call(partial(_transaction, compactions=1), requests=3),
    "Queue.put": Call(lambda a: a.db.queue(a.tag).put("", held=a.held), requests=2),
    "command": _command(lambda a: a.db.call(Ledger.record, a.tag, held=a.held), is_typed=True),
    "command with a key": _command(
        lambda a: a.db.call(Ledger.record, tag=a.tag, held=a.held, idempotency_key=a.tag), is_typed=True
    ),
    "command by name": _command(lambda a: a.db.call("ledger.record", a.tag, held=a.held)),
    "command by name with a key": _command(
        lambda a: a.db.call("ledger.record", a.tag, held=a.held, idempotency_key=a.tag)
    ),
    "command without batching": _command(_unbatched_command, is_typed=True, needs_trio=True),
    "commands in a batch": _command(_batch, rpc="CallMany", is_typed=True, needs_trio=True),
    "proclaim": Call(lambda a: a.held.proclaim(a.tag), Retry.IDEMPOTENT, only_for="leadership"),
    "acknowledge": Call(
        lambda a: a.held.acknowledge(1), Retry.DEFINITE, rpc="Subscription", only_for="subscription"
    ),
}
