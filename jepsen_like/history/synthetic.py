"""Synthetic histories: the responses of a correct store under load, optionally with one injected anomaly.

They are used to benchmark and test the checkers. ``etcd_history`` simulates clients of an in-memory store on
a fake clock. Some responses are lost, and some of those operations take effect. ``ANOMALIES`` holds the
anomaly injectors. Each returns a history that is certainly invalid, or None if it finds no suitable
operation.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

import msgspec

from .format import Comparison, Header, History, Kv, Operation, Request, Response, Txn

__all__ = ["ANOMALIES", "etcd_history"]


def etcd_history(
    operations: int,
    seed: int,
    *,
    processes: int = 16,
    keys: int = 8,
    lost: float = 0.0,
    deletes: float = 0.05,
    txns: float = 0.1,
    closed: bool = True,
) -> History:
    """Return a valid history of ``operations`` operations, of which the fraction ``lost`` is
    indeterminate.
    """
    return _Generator(random.Random(f"{seed}/synthetic"), processes, keys, lost, deletes, txns).run(
        operations, seed, closed
    )


class _Generator:
    def __init__(
        self, rng: random.Random, processes: int, keys: int, lost: float, deletes: float, txns: float
    ) -> None:
        self.rng = rng
        self.processes = processes
        self.lost = lost
        self.deletes = deletes
        self.txns = txns
        self.keys = [f"k{number}" for number in range(keys)]
        self.store: dict[str, Kv] = {}
        self.revision = 1
        self.serial = 0

    def run(self, count: int, seed: int, closed: bool) -> History:
        """Generate the history. Each operation takes effect at one instant between invocation and return."""
        rng = self.rng
        ready = [rng.randrange(1, 1000) for _ in range(self.processes)]
        names = list(range(self.processes))
        instants: list[tuple[int, int, int, int]] = []
        for _ in range(count):
            slot = min(range(self.processes), key=ready.__getitem__)
            invoke = ready[slot]
            effect = invoke + rng.randrange(1, 1000)
            returned = effect + rng.randrange(1, 1000)
            instants.append((effect, invoke, returned, names[slot]))
            ready[slot] = returned + rng.randrange(1, 200)
        instants.sort()
        taken: list[Operation] = []
        for number, (_, invoke, returned, process) in enumerate(instants):
            # Make all times distinct by putting the operation's number in the low digits.
            start = (invoke * count + number) * 2
            end = (returned * count + number) * 2 + 1
            taken.append(self._call(process, start, end))
        taken.sort(key=lambda o: o.returned or o.invoke)
        return History(tuple(taken), header=Header(seed=seed, closed=closed))

    def _call(self, process: int, invoke: int, returned: int) -> Operation:
        rng = self.rng
        key = self.rng.choice(self.keys)
        lost = rng.random() < self.lost
        applied = not lost or rng.random() < 0.5
        kind = rng.random()
        self.serial += 1
        value = f"v{self.serial}"
        if kind < self.deletes:
            operation = Operation(process, "delete", invoke, key=key)
            response = self._delete(key) if applied else Response()
        elif kind < self.deletes + self.txns:
            operation, response = self._txn(process, invoke, key, value, applied)
        elif kind < 0.55:
            operation = Operation(process, "put", invoke, key=key, value=value)
            response = self._put(key, value) if applied else Response()
        else:
            operation = Operation(process, "get", invoke, key=key)
            response = self._get(key)
        if lost:
            return operation
        return msgspec.structs.replace(operation, returned=returned, outcome="ok", result=response)

    def _put(self, key: str, value: str) -> Response:
        self.revision += 1
        self._store(key, value)
        return Response(self.revision)

    def _store(self, key: str, value: str) -> None:
        old = self.store.get(key)
        create, version = (old.create_revision, old.version + 1) if old else (self.revision, 1)
        self.store[key] = Kv(key, value, create, self.revision, version)

    def _delete(self, key: str) -> Response:
        existed = self.store.pop(key, None) is not None
        self.revision += existed
        return Response(self.revision, count=int(existed))

    def _get(self, key: str) -> Response:
        kv = self.store.get(key)
        return Response(self.revision, kvs=(kv,) if kv else (), count=int(kv is not None))

    def _txn(
        self, process: int, invoke: int, key: str, value: str, applied: bool
    ) -> tuple[Operation, Response]:
        old = self.store.get(key)
        expected = (
            old.mod_revision if old and self.rng.random() < 0.7 else self.rng.randrange(self.revision + 1)
        )
        txn = Txn(
            (Comparison(key, "mod", "=", expected),), (Request("put", key, value),), (Request("get", key),)
        )
        operation = Operation(process, "txn", invoke, key=key, value=txn)
        if not applied:
            return operation, Response()
        if (old.mod_revision if old else 0) == expected:
            self.revision += 1
            self._store(key, value)
            return operation, Response(self.revision, succeeded=True, responses=(Response(),))
        part = msgspec.structs.replace(self._get(key), revision=0)
        return operation, Response(self.revision, succeeded=False, responses=(part,))


def _change(history: History, position: int, operation: Operation) -> History:
    changed = list(history.operations)
    changed[position] = operation
    return msgspec.structs.replace(history, operations=tuple(changed))


def _reads(history: History) -> list[tuple[int, Operation, Response]]:
    return [
        (position, operation, operation.result)
        for position, operation in enumerate(history.operations)
        if operation.f == "get" and isinstance(operation.result, Response)
    ]


def _stale_read(history: History, rng: random.Random) -> History | None:
    """Make a read return a revision older than one that was returned before its invocation."""
    reads = _reads(history)
    rng.shuffle(reads)
    for position, read, response in reads:
        earlier = [
            o.result.revision
            for o in history.operations
            if isinstance(o.result, Response) and o.returned is not None and o.returned < read.invoke
        ]
        if earlier and max(earlier) > history.header.start_revision + 1:
            old = msgspec.structs.replace(response, revision=max(earlier) - 1)
            return _change(history, position, msgspec.structs.replace(read, result=old))
    return None


def _wrong_value(history: History, rng: random.Random) -> History | None:
    """Make a read return a value that was never written."""
    reads = [read for read in _reads(history) if read[2].kvs]
    if not reads:
        return None
    position, read, response = rng.choice(reads)
    kv = msgspec.structs.replace(response.kvs[0], value="never written")
    return _change(
        history, position, msgspec.structs.replace(read, result=msgspec.structs.replace(response, kvs=(kv,)))
    )


def _lost_key(history: History, rng: random.Random) -> History | None:
    """Make a read omit an existing key."""
    reads = [read for read in _reads(history) if read[2].kvs]
    unknown_deletes = {o.key for o in history.operations if o.outcome == "info" and o.f == "delete"}
    reads = [read for read in reads if read[1].key not in unknown_deletes]
    if not reads:
        return None
    position, read, response = rng.choice(reads)
    empty = msgspec.structs.replace(response, kvs=(), count=0)
    return _change(history, position, msgspec.structs.replace(read, result=empty))


def _lost_write(history: History, rng: random.Random) -> History | None:
    """Mark a write as failed although a read observed it."""
    for position, operation in enumerate(history.operations):
        if operation.f == "put" and isinstance(operation.result, Response):
            revision = operation.result.revision
            if any(
                kv.key == operation.key and kv.mod_revision == revision
                for _, _, response in _reads(history)
                for kv in response.kvs
            ):
                gone = msgspec.structs.replace(operation, outcome="fail", result=None)
                return _change(history, position, gone)
    return None


def _same_revision(history: History, rng: random.Random) -> History | None:
    """Give two writes the same revision."""
    puts = [
        (position, o, o.result)
        for position, o in enumerate(history.operations)
        if o.f == "put" and isinstance(o.result, Response)
    ]
    if len(puts) < 2:
        return None
    (_, _, first), (position, put, _) = rng.sample(puts, 2)
    return _change(history, position, msgspec.structs.replace(put, result=first))


ANOMALIES: Final[dict[str, Callable[[History, random.Random], History | None]]] = {
    "stale-read": _stale_read,
    "wrong-value": _wrong_value,
    "lost-key": _lost_key,
    "lost-write": _lost_write,
    "same-revision": _same_revision,
}
