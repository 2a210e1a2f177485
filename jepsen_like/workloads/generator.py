"""Generate every kind of request in etcd's key-value API, based on what the client has observed.

``GENERATORS`` maps each operation kind to its generator. A few hot keys make conflicts likely, some keys have
unusual names, and many small keys make ranges long. Values are unique, so that lost, stale and duplicated
writes are visible. Some values are empty or long.

The kinds put, range, delete and txn draw every field independently, and a transaction's steps come from the
same generators. Only malformed requests are left out: a put that both keeps and sets a field, and a
transaction that writes a key twice. The other kinds are common patterns, whose writes often conflict.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterator, Mapping
from types import MappingProxyType
from typing import Final

from msgspec.structs import asdict

from ..history.etcd_ranges import in_range
from ..history.format import Comparison, Kv, Operation, Request, Response, Txn, View
from .clients.operations import padded

PREFIX: Final = "k/"
PREFIX_END: Final = "k0"
_UNUSUAL_NAMES: Final = (
    "", "\0", "a", "a\0", "a/", "a/b", "a0", "~", "\x7f", "é", "é/\u0800", "\U0010ffff", " %2F?#", "0" * 300,
)  # fmt: skip
_SMALL_KEY_COUNT: Final = 60
_RELATIONS: Final = ("=", "=", "=", "!=", "<", ">")
_SORT_TARGETS: Final = ("key", "version", "create", "mod", "value")
_TXN_LEVELS: Final = 3


def open_range_end(features: Collection[str]) -> str:
    """Return the end of a range that includes all keys from its start, next to these feature workloads."""
    # The lock of a named subscription is below ``machine/``, and the main workload's model must not see it.
    # The same holds for the rows of ``Client.spread``.
    with_later_keys = {"framework", "machine-client", "remote-calls", "spread", "spread-table", "upgrades"}
    return "\0" if with_later_keys.isdisjoint(features) else PREFIX_END


class ClientView:
    """One client's view of the store: the highest revision and the last state of each key that it has seen.

    Args:
        name: The prefix of every value that the client writes.
        hot: The number, or the names after ``PREFIX``, of the keys that most operations use.
        plain: Use only the hot keys and short values.
        open_end: See ``open_range_end``.
    """

    def __init__(
        self,
        rng: random.Random,
        name: str,
        hot: int | tuple[str, ...],
        *,
        plain: bool = False,
        open_end: str = "\0",
    ) -> None:
        self.rng = rng
        self.name = name
        self.plain = plain
        self.hot = [f"{PREFIX}{key}" for key in (range(hot) if isinstance(hot, int) else hot)]
        self.open_end = open_end
        self.serial = 0  # makes each value unique
        self.revision = 0  # the highest in any response
        self.seen: dict[str, Kv] = {}  # the last known state of each key
        self.lease = 0  # the ID of a lease that outlasts the run; 0 until the client has one

    def operation(self, process: int, kind: str, key: str) -> Operation:
        """Return a random operation of a kind in ``GENERATORS``. Most kinds use ``key``."""
        request = GENERATORS[kind](self, key)
        fields = asdict(request)
        txn = fields.pop("txn")
        fields["value"] = request.value if request.f == "put" else txn
        return Operation(process, invoke=0, **fields)

    def occurs(self, probability: float) -> bool:
        return self.rng.random() < probability

    def key(self) -> str:
        """Return a random key."""
        roll = self.rng.random()
        if roll < 0.75 or self.plain:
            return self.rng.choice(self.hot)
        if roll < 0.85:
            return PREFIX + self.rng.choice(_UNUSUAL_NAMES)
        return f"{PREFIX}m/{self.rng.randrange(_SMALL_KEY_COUNT):02}"

    def value(self) -> str:
        """Return a unique value, or occasionally the empty one."""
        self.serial += 1
        name = f"{self.name}.{self.serial}"
        roll = self.rng.random()
        if roll < 0.92 or self.plain:
            return name
        if roll < 0.93:
            return ""
        # The size is log-uniform from 100 bytes to 2 kB, and rarely to 100 kB.
        exponent_max = 3 if roll > 0.995 else 1.3
        size = int(100 * 10 ** (self.rng.random() * exponent_max))
        return padded(name, size)

    def span(self, key: str, range_probability: float) -> tuple[str, str]:
        """Return a key and a range end: ``key`` alone, all keys, the small keys, or a range at ``key``."""
        if not self.occurs(range_probability):
            return key, ""
        roll = self.rng.random()
        if roll < 0.4:
            return PREFIX, PREFIX_END
        if roll < 0.55:
            return f"{PREFIX}m/", f"{PREFIX}m0"
        if roll < 0.65:
            return key, self.open_end
        first, last = sorted((key, self.key()), reverse=self.occurs(0.1))  # the range may be empty
        return first, (last + "\0" if self.occurs(0.6) else last)

    def old_revision(self) -> int:
        """Return a revision to read at: usually a recent one, occasionally an old or future one."""
        if self.revision < 2:  # the client has seen no write yet
            return 0  # the current revision
        roll = self.rng.random()
        if roll < 0.85:
            return max(self.revision - self.rng.randrange(25), 1)
        if roll < 0.97:
            return self.rng.randrange(1, self.revision + 1)
        return self.rng.randrange(1, self.revision + 1000)

    def observe(self, operation: Operation, response: Response) -> None:
        """Update the view from a response."""
        self.revision = max(self.revision, response.revision)
        if operation.at or (operation.view is not None and operation.view.keys_only):
            return  # the response has old values, or none
        for kv in _keys_in(response):
            known = self.seen.get(kv.key)
            if known is None or known.mod_revision < kv.mod_revision:
                self.seen[kv.key] = kv
        if operation.f == "put":
            self._observe_own_put(operation, response.revision)
        elif operation.f == "delete" and not operation.range_end:
            self.seen.pop(operation.key, None)

    def _observe_own_put(self, put: Operation, revision: int) -> None:
        """Guess the key's new state, which the response lacks. Assume that no other client has written it."""
        old = self.seen.get(put.key)
        created = old.create_revision if old else revision
        version = old.version + 1 if old else 1
        self.seen[put.key] = Kv(put.key, str(put.value or ""), created, revision, version, put.lease)


def _keys_in(response: Response) -> Iterator[Kv]:
    """Yield the keys of a response, and of the responses that are nested in it."""
    yield from response.kvs
    for part in response.responses:
        yield from _keys_in(part)


def _put(client: ClientView, key: str) -> Request:
    # Keeping a field of a missing key fails the whole request, so that is rare.
    keeps = client.occurs(0.15 if key in client.seen else 0.02)
    keep = client.rng.choice(("value", "lease", "both")) if keeps else ""
    return Request(
        "put",
        key,
        value="" if keep in ("value", "both") else client.value(),
        lease=0 if keep in ("lease", "both") or client.occurs(0.7) else client.lease,
        prev_kv=client.occurs(0.3),
        keep=keep,
    )


def _get(client: ClientView, key: str) -> Request:
    return Request("get", key)


def _range(client: ClientView, key: str) -> Request:
    """Read a key or a range, with any options."""
    rng = client.rng
    key, end = client.span(key, 0.65)
    view = View(
        limit=rng.choice((1, 2, 3, 5, 20)) if client.occurs(0.5) else 0,
        order=rng.choice(("ascend", "descend")) if client.occurs(0.4) else "",
        target=rng.choice(_SORT_TARGETS) if client.occurs(0.5) else "",
        keys_only=client.occurs(0.15),
        count_only=client.occurs(0.1),
        min_mod=client.old_revision() if client.occurs(0.1) else 0,
        max_mod=client.old_revision() if client.occurs(0.1) else 0,
        min_create=client.old_revision() if client.occurs(0.1) else 0,
        max_create=client.old_revision() if client.occurs(0.1) else 0,
    )
    at = client.old_revision() if client.occurs(0.25) else 0
    return Request("get", key, range_end=end, view=view, at=at, serializable=client.occurs(0.4))


def _delete(client: ClientView, key: str) -> Request:
    key, end = client.span(key, 0.15)
    return Request("delete", key, range_end=end, prev_kv=client.occurs(0.4))


def _txn(client: ClientView, key: str, levels: int = _TXN_LEVELS) -> Request:
    """Return any transaction. It is serializable if all of its steps are serializable reads."""
    guards = tuple(_comparison(client) for _ in range(client.rng.choice((0, 1, 1, 1, 2, 3))))
    txn = Txn(guards, tuple(_branch(client, levels)), tuple(_branch(client, levels)))
    is_serializable = all(step.f == "get" and step.serializable for step in (*txn.then, *txn.otherwise))
    return Request("txn", txn=txn, serializable=is_serializable)


def _branch(client: ClientView, levels: int) -> Iterator[Request]:
    """Yield a few random steps of a transaction that has up to ``levels`` levels."""
    earlier: list[Request] = []
    for _ in range(client.rng.choice((0, 1, 1, 2, 2, 3, 5))):
        if levels > 1 and client.occurs(0.12):
            step = _txn(client, "", levels - 1)
        else:
            step = client.rng.choice((_put, _put, _range, _range, _delete))(client, client.key())
        if not any(_collides(new, old) or _collides(old, new) for new in step.flatten() for old in earlier):
            earlier += step.flatten()
            yield step


def _collides(step: Request, other: Request) -> bool:
    """Return whether ``step`` puts a key that ``other`` writes. Deletions may overlap each other."""
    return step.f == "put" and other.f in ("put", "delete") and in_range(step.key, other.key, other.range_end)


def _comparison(client: ClientView) -> Comparison:
    """Compare a key or a range with the last known state of a key, usually the same one."""
    key = client.key()
    known = client.seen.get(key if client.occurs(0.8) else client.key(), Kv(key, "", 0, 0, 0))
    operands: dict[str, str | int] = {
        "value": known.value, "version": known.version, "create": known.create_revision,
        "mod": known.mod_revision, "lease": known.lease,
    }  # fmt: skip
    target = client.rng.choice(list(operands))
    key, end = client.span(key, 0.25)
    return Comparison(key, target, client.rng.choice(_RELATIONS), operands[target], end)


def _if_unchanged(client: ClientView, write: Request) -> Request:
    """Write a key if it is unchanged since this client saw it, else read it."""
    known = client.seen.get(write.key)
    guard = Comparison(write.key, "mod", "=", known.mod_revision if known else 0)
    return Request("txn", write.key, txn=Txn((guard,), (write,), (Request("get", write.key),)))


def _cas(client: ClientView, key: str) -> Request:
    return _if_unchanged(client, Request("put", key, client.value()))


def _cas_delete(client: ClientView, key: str) -> Request:
    return _if_unchanged(client, Request("delete", key)) if key in client.seen else _cas(client, key)


def _list(client: ClientView, key: str) -> Request:
    """Read all keys, or the first few."""
    return Request("get", PREFIX, range_end=PREFIX_END, view=View(limit=client.rng.choice((0, 0, 2, 3))))


def _append(client: ClientView, key: str) -> Request:
    """Append to a list by read-modify-write. The list must never lose an acknowledged element."""
    known = client.seen.get(key)
    kept_elements = []
    if known and "*" not in known.value:  # "*" marks an abbreviated long value, which is not a list
        kept_elements = known.value.split()[-9:]  # so that the value does not grow without bound
    new = " ".join([*kept_elements, f"{client.name}.{client.serial}"])
    client.serial += 1
    return _if_unchanged(client, Request("put", key, new))


def _swap(client: ClientView, key: str) -> Request:
    """Change several keys in one revision, guarded by a value, so that ranges and watches test atomicity."""
    known = client.seen.get(key)
    other = client.key()
    then = [Request("get", other), Request("put", key, client.value())]
    if other != key:
        then.append(Request("delete", other) if client.occurs(0.3) else Request("put", other, client.value()))
    guard = Comparison(key, "value", "=", known.value) if known else Comparison(key, "version", "=", 0)
    return Request("txn", key, txn=Txn((guard,), tuple(then), (Request("get", key),)))


def _fill(client: ClientView, key: str) -> Request:
    """Put many small keys in one transaction, so that ranges have results."""
    first = client.rng.randrange(_SMALL_KEY_COUNT - 10)
    end = min(first + client.rng.randrange(5, 30), _SMALL_KEY_COUNT)
    steps = (Request("put", f"{PREFIX}m/{number:02}", client.value()) for number in range(first, end))
    return Request("txn", txn=Txn((), tuple(steps)))


GENERATORS: Final[Mapping[str, Callable[[ClientView, str], Request]]] = MappingProxyType(
    {
        "put": _put,
        "get": _get,
        "range": _range,
        "delete": _delete,
        "cas": _cas,
        "drop": _cas_delete,
        "list": _list,
        "append": _append,
        "swap": _swap,
        "txn": _txn,
        "fill": _fill,
    }
)
