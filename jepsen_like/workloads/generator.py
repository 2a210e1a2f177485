"""Generate every kind of request in etcd's key-value API, based on what the client has observed.

``DRAWS`` maps each operation kind to its generator. A few hot keys make conflicts likely, some keys have
unusual names, and many small keys make ranges long. Values are unique, so that lost, stale and duplicated
writes are visible. Some values are empty or long.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Final

import msgspec

from ..history.format import Comparison, Kv, Operation, Request, Response, Txn, View
from .clients.operations import filled

__all__ = ["DRAWS", "PREFIX", "PREFIX_END", "ClientView"]

PREFIX: Final = "k/"
PREFIX_END: Final = "k0"
_ODD: Final = (
    "", "\0", "a", "a\0", "a/", "a/b", "a0", "~", "\x7f", "é", "é/\u0800", "\U0010ffff", " %2F?#", "0" * 300,
)  # fmt: skip
_MANY: Final = 60  # number of small keys
_RELATIONS: Final = ("=", "=", "=", "!=", "<", ">")
_with = msgspec.structs.replace


class ClientView:
    """One client's view of the store: the highest revision and the last state of each key that it has seen.

    Args:
        name: The prefix of every value that the client writes.
        hot: The number of keys that most operations use.
        plain: Use only the hot keys and short values.
    """

    def __init__(self, draw: random.Random, name: str, hot: int, *, plain: bool = False) -> None:
        self.draw, self.name, self.plain = draw, name, plain
        self.hot = [f"{PREFIX}{number}" for number in range(hot)]
        self.serial = 0
        self.revision = 0
        self.seen: dict[str, Kv] = {}

    def key(self) -> str:
        """Return a random key."""
        chance = self.draw.random()
        if chance < 0.75 or self.plain:
            return self.draw.choice(self.hot)
        if chance < 0.85:
            return PREFIX + self.draw.choice(_ODD)
        return f"{PREFIX}m/{self.draw.randrange(_MANY):02}"

    def value(self) -> str:
        """Return a unique value, or occasionally the empty one."""
        self.serial += 1
        name, chance = f"{self.name}.{self.serial}", self.draw.random()
        if chance < 0.92 or self.plain:
            return name
        if chance < 0.93:
            return ""
        return filled(name, int(100 * 10 ** (self.draw.random() * (3 if chance > 0.995 else 1.3))))

    def span(self) -> tuple[str, str]:
        """Return the bounds of a range: all keys, the small keys, from a key on, or between two keys."""
        chance = self.draw.random()
        if chance < 0.4:
            return PREFIX, PREFIX_END
        if chance < 0.55:
            return f"{PREFIX}m/", f"{PREFIX}m0"
        if chance < 0.65:
            return self.key(), "\0"
        first, last = sorted((self.key(), self.key()))
        return first, last + ("\0" if self.draw.random() < 0.5 or first == last else "")

    def past(self) -> int:
        """Return a revision to read at: usually a recent one, occasionally an old or future one."""
        if self.revision < 2:
            return 0
        chance = self.draw.random()
        if chance < 0.85:
            return max(self.revision - self.draw.randrange(25), 1)
        return self.draw.randrange(1, self.revision + (1 if chance < 0.97 else 1000))

    def learn(self, asked: Operation, answer: Response) -> None:
        """Update the view from a response."""
        self.revision = max(self.revision, answer.revision)
        if asked.at or (asked.view is not None and asked.view.keys_only):
            return
        for kv in _shown(answer):
            known = self.seen.get(kv.key)
            if known is None or known.mod_revision < kv.mod_revision:
                self.seen[kv.key] = kv
        if asked.f == "put":
            old = self.seen.get(asked.key)
            created, version = (old.create_revision, old.version + 1) if old else (answer.revision, 1)
            value = str(asked.value or "")
            self.seen[asked.key] = Kv(asked.key, value, created, answer.revision, version, asked.lease)
        elif asked.f == "delete" and not asked.range_end:
            self.seen.pop(asked.key, None)


def _shown(answer: Response) -> Iterator[Kv]:
    yield from answer.kvs
    for part in answer.answers:
        yield from _shown(part)


_Draw = Callable[[ClientView, Operation], Operation]


def _put(memory: ClientView, asked: Operation) -> Operation:
    chance = memory.draw.random()
    asked = _with(asked, f="put", value=memory.value(), prev_kv=chance < 0.25)
    if chance > 0.94 and asked.key in memory.seen:  # the put would usually be rejected for other keys
        keep = memory.draw.choice(("value", "lease", "both"))
        return _with(asked, keep=keep, value=asked.value if keep == "lease" else "")
    return asked


def _get(memory: ClientView, asked: Operation) -> Operation:
    return _with(asked, f="get", serializable=asked.f == "stale-get")


def _past_get(memory: ClientView, asked: Operation) -> Operation:
    return _with(asked, f="get", at=memory.past())


def _range(memory: ClientView, asked: Operation) -> Operation:
    key, end = memory.span()
    chance = memory.draw.random()
    return _with(
        asked, f="get", key=key, range_end=end, view=_view(memory) if chance < 0.7 else None,
        serializable=memory.draw.random() < 0.3, at=memory.past() if memory.draw.random() < 0.25 else 0,
    )  # fmt: skip


def _view(memory: ClientView) -> View:
    draw = memory.draw
    view = View(
        limit=draw.choice((0, 0, 1, 2, 3, 5, 20)),
        order=draw.choice(("", "", "ascend", "descend")),
        target=draw.choice(("", "", "key", "version", "create", "mod", "value")),
        keys_only=draw.random() < 0.15,
        count_only=draw.random() < 0.1,
    )
    if draw.random() < 0.3:
        bound = draw.choice(("min_mod", "max_mod", "min_create", "max_create"))
        view = _with(view, **{bound: max(memory.revision - draw.randrange(30), 0)})
    return view


def _delete(memory: ClientView, asked: Operation) -> Operation:
    prev_kv = memory.draw.random() < 0.4
    if asked.f == "delete-range":
        key, end = memory.span()
        return _with(asked, f="delete", key=key, range_end=end, prev_kv=prev_kv)
    return _with(asked, f="delete", prev_kv=prev_kv)


def _cas(memory: ClientView, asked: Operation) -> Operation:
    """Put the key if it is unchanged since this client saw it, else read it."""
    known = memory.seen.get(asked.key)
    guard = Comparison(asked.key, "mod", "=", known.mod_revision if known else 0)
    txn = Txn((guard,), (Request("put", asked.key, memory.value()),), (Request("get", asked.key),))
    return _with(asked, f="txn", value=txn)


def _drop(memory: ClientView, asked: Operation) -> Operation:
    """Delete the key if it is unchanged since this client saw it, else read it."""
    known = memory.seen.get(asked.key)
    if known is None:
        return _cas(memory, asked)
    guard = Comparison(asked.key, "mod", "=", known.mod_revision)
    txn = Txn((guard,), (Request("delete", asked.key),), (Request("get", asked.key),))
    return _with(asked, f="txn", value=txn)


def _list(memory: ClientView, asked: Operation) -> Operation:
    """Read all keys, or the first few."""
    view = View(limit=memory.draw.choice((0, 0, 2, 3)))
    return _with(asked, f="get", key=PREFIX, range_end=PREFIX_END, view=view)


def _append(memory: ClientView, asked: Operation) -> Operation:
    """Append to a list by read-modify-write. The list must never lose an acknowledged element."""
    known = memory.seen.get(asked.key)
    old = known.value.split()[-9:] if known and "*" not in known.value else []
    new = " ".join([*old, f"{memory.name}.{memory.serial}"])
    memory.serial += 1
    guard = Comparison(asked.key, "mod", "=", known.mod_revision if known else 0)
    txn = Txn((guard,), (Request("put", asked.key, new),), (Request("get", asked.key),))
    return _with(asked, f="txn", value=txn)


def _swap(memory: ClientView, asked: Operation) -> Operation:
    """Change several keys in one revision, guarded by a value, so that ranges and watches test atomicity."""
    known, draw = memory.seen.get(asked.key), memory.draw
    other = memory.key()
    then = [Request("get", other), Request("put", asked.key, memory.value())]
    if other != asked.key:
        gone = draw.random() < 0.3
        then.append(Request("delete", other) if gone else Request("put", other, memory.value()))
    guard = (
        Comparison(asked.key, "value", "=", known.value)
        if known
        else Comparison(asked.key, "version", "=", 0)
    )
    return _with(asked, f="txn", value=Txn((guard,), tuple(then), (Request("get", asked.key),)))


def _txn(memory: ClientView, asked: Operation) -> Operation:
    """Generate an arbitrary transaction, up to 2 levels deep.

    A read-only transaction is serializable if all of its ranges are, so an empty one always is.
    """
    txn = _any_txn(memory, set(), 2)
    steps = (*txn.then, *txn.otherwise)
    stale = all(step.f == "get" for step in steps) and (not steps or memory.draw.random() < 0.3)
    return _with(asked, f="txn", key="", value=txn, serializable=stale)


def _fill(memory: ClientView, asked: Operation) -> Operation:
    """Put many small keys in one transaction, so that ranges have results."""
    first = memory.draw.randrange(_MANY - 10)
    steps = tuple(
        Request("put", f"{PREFIX}m/{number:02}", memory.value())
        for number in range(first, first + memory.draw.randrange(5, 30))
        if number < _MANY
    )
    return _with(asked, f="txn", key="", value=Txn((), steps))


def _any_txn(memory: ClientView, taken: set[str], depth: int) -> Txn:
    draw = memory.draw
    guards = tuple(_guard(memory) for _ in range(draw.choice((0, 1, 1, 1, 2, 3))))
    then = tuple(_steps(memory, set(taken), depth))
    return Txn(guards, then, tuple(_steps(memory, set(taken), depth)))


def _steps(memory: ClientView, taken: set[str], depth: int) -> Iterator[Request]:
    """Yield a few steps that write no key twice, which etcd rejects. ``taken`` holds the written keys."""
    draw = memory.draw
    for _ in range(draw.choice((0, 1, 1, 2, 2, 3, 5))):
        key, chance = memory.key(), draw.random()
        if chance < 0.25:
            view = _view(memory) if draw.random() < 0.5 else None
            start, end = memory.span() if draw.random() < 0.5 else (key, "")
            yield Request("get", start, range_end=end, view=view)
        elif chance < 0.35 and depth > 1 and not taken:
            yield Request("txn", txn=_any_txn(memory, taken, depth - 1))
            return  # the keys that it writes depend on its comparisons
        elif key not in taken:
            taken.add(key)
            prev_kv = draw.random() < 0.3
            if chance < 0.8:
                yield Request("put", key, memory.value(), prev_kv=prev_kv)
            else:
                yield Request("delete", key, prev_kv=prev_kv)


def _guard(memory: ClientView) -> Comparison:
    """Return a comparison that usually holds if the client's view is current."""
    draw, key = memory.draw, memory.key()
    known = memory.seen.get(key)
    target = draw.choice(("value", "version", "create", "mod", "lease"))
    if known is None:
        return Comparison(key, "version", draw.choice(("=", "=", ">")), 0)
    facts: dict[str, str | int] = {
        "value": known.value, "version": known.version, "create": known.create_revision,
        "mod": known.mod_revision, "lease": known.lease,
    }  # fmt: skip
    if draw.random() < 0.15:
        start, end = memory.span()
        return Comparison(start, target if target != "value" else "mod", ">", 0, end)
    return Comparison(key, target, draw.choice(_RELATIONS), facts[target])


DRAWS: Final[Mapping[str, _Draw]] = MappingProxyType(
    {
        "put": _put,
        "get": _get,
        "stale-get": _get,
        "past-get": _past_get,
        "range": _range,
        "delete": _delete,
        "delete-range": _delete,
        "cas": _cas,
        "drop": _drop,
        "list": _list,
        "append": _append,
        "swap": _swap,
        "txn": _txn,
        "fill": _fill,
    }
)
