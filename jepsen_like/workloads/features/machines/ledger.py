"""A state machine that runs random programs on tables with every type of key, and on ordinary fields.

A seed determines a program. The same program runs on ``plain_state``, in which each table is a dict.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from enum import Enum
from itertools import product
from random import Random
from types import SimpleNamespace
from typing import Annotated, Any, Final, Literal
from uuid import UUID
from zlib import crc32

from msgspec import Meta

from tercet.core.errors import Rejected
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.layout import OPERATIONS
from tercet.net.statemachine.table import Table

__all__ = [
    "KEYS",
    "MISTAKES",
    "NOTES",
    "Ledger",
    "Report",
    "RolledBack",
    "contents",
    "plain_state",
    "run_program",
]


@dataclass
class Account:
    """A value that a program can change in place."""

    balance: int = 0
    notes: list[str] = field(default_factory=list)


@dataclass
class Statement:
    """A value with an attribute that is derived instead of stored."""

    amounts: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.total = sum(self.amounts)


class Side(int, Enum):
    """A part of a key."""

    DEBIT = 1
    CREDIT = -1


_TEXTS: Final = ("", "\0", "a", "a\0", "a\0\0b", "a\1", "ab", "ößi", "\U0001f600")
_NOON: Final = datetime(2020, 2, 29, 12, tzinfo=UTC)
_TIMES: Final = (_NOON, _NOON + timedelta(microseconds=1), _NOON.replace(year=1904))
#: The keys that programs use, by table.
KEYS: Final[dict[str, tuple[Any, ...]]] = {
    "accounts": _TEXTS,
    "numbers": (-(1 << 63), *range(-12, 12), 255, 256, (1 << 64) - 1),
    "rates": (-1e300, -2.5, -1.0, -5e-324, 0.0, 5e-324, 1.0, 2.5),
    "pairs": tuple(product((b"", b"\0", b"\0\xff", b"\xff"), (False, True), Side)),
    "paths": ((), *product(_TEXTS[:3]), *product(_TEXTS[:3], repeat=2)),
    "times": _TIMES,
    "levels": tuple(product(("high", "low"), (0, 7))),
    "days": tuple(
        product((date.min, _NOON.date()), (UUID(int=1), UUID(int=1 << 127)), (datetime.min, datetime.max))
    ),
}
_MIXED: Final = {"a": [b"b", float("inf"), _TIMES[2]]}
#: The values of the field ``note``, by what ``Inspect`` shows.
NOTES: Final[dict[str, Any]] = {
    "null": None, "1": 1, "1.0": 1.0, "true": True,
    f'"{OPERATIONS}"': OPERATIONS,  # members search each entry for this name
    '{"a":["Yg==","Infinity","1904-02-29T12:00:00Z"]}': _MIXED,
    '[[1,0],["1",[[0.5,0]]]]': {1: 0, "1": {0.5: 0}},
    "[" * 64 + '"...(cut)"' + "]" * 64: json.loads("[" * 65 + "]" * 65),
}  # fmt: skip
#: Keys for lookups in any table. Some equal a stored key of another type or time zone.
_FOREIGN_KEYS: Final = (
    None, 1, 1.0, -0.0, 1.5, float("nan"), 1 << 70, "a", (b"", 2), (b"", 1, 1), (1, 2, 3, 4), (_NOON,),
    _NOON.astimezone(timezone(timedelta(hours=2))),
)  # fmt: skip


def _with_attribute() -> Account:
    account = Account()
    vars(account)["undeclared"] = 1
    return account


def _raise_large_error(_: object) -> None:
    raise RolledBack(Report([], ["x" * (64 << 10)]))


#: Each of these must fail the command that does it.
MISTAKES: Final[dict[str, Callable[[Any], object]]] = {
    "missing key": lambda self: self.accounts["missing"],
    "long key": lambda self: self.accounts.setdefault("x" * 200, Account()),
    "no key": lambda self: self.numbers.setdefault(None, 0),
    "short key": lambda self: self.pairs.setdefault((b"",), 0),
    "key type": lambda self: self.numbers.setdefault("1", 0),
    "item type": lambda self: self.numbers.update({1: "1"}),
    "field type": lambda self: setattr(self, "marks", [100]),
    "table type": lambda self: setattr(self, "numbers", []),
    "undeclared field": lambda self: setattr(self, "undeclared", 1),
    "undeclared attribute": lambda self: self.accounts.update(a=_with_attribute()),
    "deleted field": lambda self: delattr(self, "marks"),
    "deleted attribute": lambda self: delattr(self, "undeclared"),
    "stale derived attribute": lambda self: self.statement.amounts.append(1),
    "rounded element": lambda self: self.instants.add((1 << 60) + 1),
    "class attribute": lambda self: setattr(type(self), "undeclared", 1),
    "tuple read as list": lambda self: setattr(self, "note", [(1, 2)]),
    "time zone": lambda self: setattr(self, "note", _FOREIGN_KEYS[-1]),
    "deep value": lambda self: setattr(self, "note", json.loads("[" * 130 + "]" * 130)),
    "large write": lambda self: setattr(self, "note", bytes(11 << 20)),
    "large error": _raise_large_error,
    "shallow copy": lambda self: copy(self.numbers),
    "event type": lambda self: self.emit(1),
    "undeclared event": lambda self: self.emit(Statement()),
    "large event": lambda self: self.emit(Account(0, ["x" * (16 << 10)])),
    "timer name": lambda self: self.cancel_timer(1),
    "timer delay": lambda self: self.set_timer("t", -1, self.run, 0, 0, ""),
    "timer query": lambda self: self.set_timer("t", 1, self.read, 0, 0),
    "timer arguments": lambda self: self.set_timer("t", 1, self.run, "0", 0, ""),
    "former value": lambda self: self.former_value("marks"),
    "test method": lambda self: self.advance_time(1),
}


@dataclass
class Report:
    """The seeds of the earlier commands that the caller has asked for, and what a program has observed."""

    seeds: list[int]
    observed: list[str]


class RolledBack(Rejected):
    """The caller has requested a rollback."""

    def __init__(self, report: Report) -> None:
        super().__init__("rolled back")
        self.report = report


class Ledger(StateMachine):
    """Tables, ordinary fields, and the seeds of the programs that have changed them."""

    seeds: Table[int, int]
    accounts: Table[str, Account]
    numbers: Table[int, int]
    rates: Table[float, Account]
    pairs: Table[tuple[bytes, bool, Side], int]
    paths: Table[tuple[str, ...], int]
    times: Table[datetime, int]
    days: Table[tuple[date, UUID, Annotated[datetime, Meta(tz=False)]], int]
    levels: Table[tuple[Literal["high", "low"], Annotated[int, Meta(description="a rank")]], int]
    marks: set[int]
    instants: set[float]
    statement: Statement = Statement()
    note: Any = None
    events = (Account,)

    @command
    def run(self, seed: int, since: int, ending: str) -> Report:
        """Run a program. ``ending`` is "commit", "roll back" or a key of ``MISTAKES``."""
        report = Report(list(self.seeds.values(start=since)), run_program(self, seed))
        self.seeds[len(self.seeds)] = seed
        if ending == "roll back":
            raise RolledBack(report)
        if ending != "commit":
            MISTAKES[ending](self)
        return report

    @query
    def read(self, seed: int, since: int) -> Report:
        """Observe the whole state, and run a program, whose changes must be discarded."""
        return Report(list(self.seeds.values(start=since)), contents(self) + run_program(self, seed))


def plain_state() -> SimpleNamespace:
    """Return the initial state of the model."""
    return SimpleNamespace(**{name: {} for name in KEYS}, marks=set(), statement=Statement(), note=None)


def contents(state: Any) -> list[str]:
    """Return an observation of each table of a ``Ledger`` or of the model."""
    return [_observation(name, list(_view(getattr(state, name), "items"))) for name in KEYS]


def run_program(state: Any, seed: int) -> list[str]:
    """Change a ``Ledger`` or the model, and return what the operations have returned."""
    rng, observed = Random(seed), [_observation("fields", (sorted(state.marks), state.note))]
    observed.append(_observation("total", state.statement.total))
    state.statement = Statement([seed % 7, 1])
    state.marks ^= {rng.randrange(4)}
    state.note = rng.choice((state.note, _MIXED, *rng.sample(list(NOTES.values()), 2)))
    # Every program writes or deletes these items, so the commands of one entry collide in every order.
    for key in (0, 1, 2):
        observed.append(_observation("shared item", state.numbers.pop(key, None)))
        if rng.random() < 0.5:
            state.numbers[key] = rng.randrange(99)
    for name in (rng.choice(("accounts", "numbers")), rng.choice(list(KEYS))):
        for operation in rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=rng.choice((1, 3, 12))):
            try:
                found = list(_operate(state, name, operation, rng))
            except KeyError:
                found = ["KeyError"]
            observed.append(_observation(f"{name} {operation}", (len(getattr(state, name)), found)))
    return observed


def _observation(what: str, value: object) -> str:
    text = repr(value)
    return f"{what} {text[:16]} {crc32(text.encode()):x}"  # short, because sessions store the results


_WEIGHTS: Final = {
    "put": 5, "fill": 3, "delete": 4, "change": 4, "get": 3, "popitem": 2, "range": 5, "loop": 2,
    "clear": 1, "assign": 1,
}  # fmt: skip


def _operate(state: Any, name: str, operation: str, rng: Random) -> Iterator[object]:
    table, keys = getattr(state, name), KEYS[name]
    key = rng.choice(rng.choice((keys, keys[:2])))  # operations often meet on the first keys
    make: Any = Account if name in ("accounts", "rates") else int
    match operation:
        case "put":
            table[key] = make(rng.randrange(3))
        case "fill":
            table.update({one: make(rng.randrange(99)) for one in rng.sample(keys, len(keys) // 2)})
        case "delete":
            del table[key]
        case "change" if make is Account:
            account = table.setdefault(key, Account())
            account.notes[:] = [*account.notes[-1:], rng.choice(_TEXTS)]
        case "change":
            table[key] += 1
        case "get":
            yield [(one in table, table.get(one)) for one in (key, *_FOREIGN_KEYS)]
        case "popitem" if isinstance(table, dict) and table:
            yield max(table), table.pop(max(table))
        case "popitem":
            yield table.popitem()
        case "range":
            kind = rng.choice(("keys", "values", "items"))
            view = _view(table, kind, _bound(keys, rng), _bound(keys, rng), rng.random() < 0.5)
            yield list(view), list(reversed(view)), len(view), bool(view)
            yield [one in view for one in _view(table, kind)]
        case "loop":
            items = _view(table, "items", reverse=rng.random() < 0.5)
            if isinstance(table, dict):
                items = ((one, table[one]) for one, _ in items if one in table)
            for item in items:
                yield repr(item)
                if make is Account:
                    item[1].balance += 1
                inner = rng.choices(("put", "delete", "range", "clear", "none"), (8, 8, 1, 1, 8))[0]
                with suppress(KeyError):
                    yield repr(list(_operate(state, name, inner, rng)))
        case "clear":
            table.clear()
        case "assign":
            other = deepcopy(table)
            other.pop(key, None)
            setattr(state, name, other)


def _bound(keys: tuple[Any, ...], rng: Random) -> Any:
    key = rng.choice((None, rng.choice(keys), rng.choice(keys)))
    return key[: rng.randrange(1, 4)] if isinstance(key, tuple) else key


def _view(table: Any, kind: str, start: Any = None, stop: Any = None, reverse: bool = False) -> Any:
    """Return the "keys", "values" or "items" of a range: a view of a ``Table``, or a list for a dict."""
    if isinstance(table, Table):
        return getattr(table, kind)(start=start, stop=stop, reverse=reverse)
    keys = [key for key in table if (start is None or start <= key) and (stop is None or key < stop)]
    return list(getattr({key: table[key] for key in sorted(keys, reverse=reverse)}, kind)())
