"""A state machine that runs random programs on tables with every type of key, and on ordinary fields.

A seed determines a program. The same program runs on ``plain_state``, in which each table is a dict.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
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
from tercet.net.statemachine.rows.layout import OPERATIONS
from tercet.net.statemachine.rows.table import Table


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
#: The keys that programs use.
KEYS_BY_TABLE: Final[dict[str, tuple[Any, ...]]] = {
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
_NOTE_WITH_NON_JSON_VALUES: Final = {"a": [b"b", float("inf")]}
#: Values for the field ``note`` that are hard to store faithfully.
NOTES_BY_INSPECTED_TEXT: Final[dict[str, Any]] = {
    "null": None,
    "1": 1,
    "1.0": 1.0,
    "true": True,
    f'"{OPERATIONS}"': OPERATIONS,  # members search each entry for this name
    '{"a":["Yg==","Infinity"]}': _NOTE_WITH_NON_JSON_VALUES,
    '[[1,0],["1",[[0.5,0]]]]': {1: 0, "1": {0.5: 0}},
    "[" * 64 + '"...(cut)"' + "]" * 64: json.loads("[" * 65 + "]" * 65),  # too deep to be shown in full
}


#: Each of these fails the command that does it: while it runs, or when its writes are encoded afterward.
MISTAKES: Final[dict[str, Callable[[Any], object]]] = {
    "missing key": lambda self: self.accounts["missing"],
    "item type": lambda self: self.numbers.update({1: "1"}),
    "field type": lambda self: setattr(self, "marks", [100]),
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
    statement: Statement = Statement()
    note: Any = None

    @command
    def run(self, seed: int, since: int, ending: str) -> Report:
        """Run a program. ``ending`` is "commit", "roll back" or a key of ``MISTAKES``."""
        # ``seeds`` logs the committed programs in order. The caller knows the first ``since`` of them, and
        # needs the others to bring its model to the state in which this program runs.
        earlier_seeds = list(self.seeds.values(start=since))
        report = Report(earlier_seeds, run_program(self, seed))
        self.seeds[len(self.seeds)] = seed
        if ending == "roll back":
            raise RolledBack(report)
        if ending != "commit":
            make_mistake = MISTAKES[ending]
            make_mistake(self)
        return report

    @query
    def read(self, seed: int, since: int) -> Report:
        """Observe the whole state, and change values in place, which must have no effect."""
        earlier_seeds = list(self.seeds.values(start=since))  # as in ``run``
        observations = observe_state(self)
        self.marks.add(seed % 4)
        for account in self.accounts.values():
            account.balance += 1
        return Report(earlier_seeds, observations)


def plain_state() -> SimpleNamespace:
    """Return the initial state of the model."""
    tables: dict[str, dict[Any, Any]] = {name: {} for name in KEYS_BY_TABLE}
    return SimpleNamespace(**tables, marks=set(), statement=Statement(), note=None)


def observe_state(state: Any) -> list[str]:
    """Return texts for the fields and the items of each table. ``state`` is a ``Ledger`` or the model."""
    observations = _observe_fields(state)
    for name in KEYS_BY_TABLE:
        items = list(_ordered_view(getattr(state, name), "items"))
        observations.append(_observation(name, items))
    return observations


def run_program(state: Any, seed: int) -> list[str]:
    """Run the random reads and writes that ``seed`` determines, and return a text for each thing they read.

    Args:
        state: A ``Ledger``, or the model from ``plain_state``. If the two have equal contents, the same seed
            must return the same observations, and leave equal contents again.
    """
    rng = Random(seed)
    observations = _read_and_change_fields(state, seed, rng)
    observations += _read_and_change_contended_items(state, rng)
    # Every program changes one of two tables, so that consecutive commands often conflict.
    common_table = rng.choice(("accounts", "numbers"))
    any_table = rng.choice(list(KEYS_BY_TABLE))
    observations += _run_operations_on_table(state, common_table, rng)
    observations += _run_operations_on_table(state, any_table, rng)
    return observations


def _observe_fields(state: Any) -> list[str]:
    return [
        _observation("fields", (sorted(state.marks), state.note)),
        _observation("total", state.statement.total),  # not stored, so decoding must derive it again
    ]


def _read_and_change_fields(state: Any, seed: int, rng: Random) -> list[str]:
    """Return a text for the fields that are not tables, and then change them.

    The next command reads them again, so its texts differ from the model's if a value was stored wrongly.
    """
    observations = _observe_fields(state)
    state.statement = Statement(amounts=[seed % 7, 1])  # any small amounts whose total varies
    toggled_mark = rng.randrange(4)
    state.marks ^= {toggled_mark}
    # The note keeps its value, or gets one that is hard to store faithfully, such as 1.0 after 1.
    other_notes = rng.sample(list(NOTES_BY_INSPECTED_TEXT.values()), k=2)
    state.note = rng.choice((state.note, _NOTE_WITH_NON_JSON_VALUES, *other_notes))
    return observations


def _read_and_change_contended_items(state: Any, rng: Random) -> list[str]:
    """Observe and delete the same three items in every program, and write about half of them again.

    One entry of the Raft log can hold several commands. These collisions check that each of them sees the
    writes and deletions of those before it.
    """
    observations = []
    for key in (0, 1, 2):
        old_value = state.numbers.pop(key, None)
        observations.append(_observation("shared item", old_value))
        if rng.random() < 0.5:
            state.numbers[key] = rng.randrange(99)
    return observations


def _run_operations_on_table(state: Any, table_name: str, rng: Random) -> list[str]:
    """Run random operations on a table. Observe the results of each, and the table's length after it."""
    observations = []
    operation_count = rng.choice((1, 3, 12))
    for operation in _draw_operations(rng, _OPERATION_WEIGHTS, operation_count):
        try:
            results = list(_run_operation(state, table_name, operation, rng))
        except KeyError:
            # A missing key is a result like any other: the table and the dict must both raise.
            results = ["KeyError"]
        length = len(getattr(state, table_name))
        observations.append(_observation(f"{table_name} {operation}", (length, results)))
    return observations


def _observation(what: str, value: object) -> str:
    """Return a text by which two runs of a program compare a value: its beginning and its checksum."""
    text = repr(value)
    # A session stores each result of a command, so the text must be short.
    return f"{what} {text[:16]} {crc32(text.encode()):x}"


#: The operations on a table, each with its relative probability.
_OPERATION_WEIGHTS: Final = {
    "put": 5,
    "fill": 3,
    "delete": 4,
    "change": 4,
    "get": 3,
    "popitem": 2,
    "range": 5,
    "loop": 2,
    "clear": 1,
    "assign": 1,
}
#: The same for the operations in the body of a loop over that table.
_OPERATION_WEIGHTS_IN_LOOP: Final = {"put": 8, "delete": 8, "range": 1, "clear": 1, "none": 8}
_ACCOUNT_TABLES: Final = ("accounts", "rates")  # the values of all other tables are ints


def _draw_operations(rng: Random, weights: dict[str, int], count: int) -> list[str]:
    """Return ``count`` random keys of ``weights``, each with a probability in proportion to its value."""
    return rng.choices(list(weights), list(weights.values()), k=count)


def _run_operation(state: Any, table_name: str, operation: str, rng: Random) -> Iterator[object]:
    """Run one operation, with random keys and values, on a table. Yield whatever the operation reads.

    Args:
        state: A ``Ledger``, whose tables are ``Table`` objects, or the model, whose tables are dicts.
        operation: A key of ``_OPERATION_WEIGHTS``, or "none" to do nothing.

    Raises:
        KeyError: The operation needs an item that the table lacks.
    """
    table = getattr(state, table_name)
    keys = KEYS_BY_TABLE[table_name]
    # Half of the operations use one of only two keys, so that they often touch the same item.
    candidate_keys = rng.choice((keys, keys[:2]))
    key = rng.choice(candidate_keys)
    match operation:
        case "put":
            table[key] = _table_value(table_name, rng.randrange(3))
        case "fill":
            half_of_keys = rng.sample(keys, len(keys) // 2)
            table.update({new_key: _table_value(table_name, rng.randrange(99)) for new_key in half_of_keys})
        case "delete":
            del table[key]
        case "change" if table_name in _ACCOUNT_TABLES:
            _add_note_in_place(table.setdefault(key, Account()), rng)
        case "change":
            table[key] += 1
        case "get":
            yield key in table, table.get(key)
        case "popitem":
            yield _pop_highest(table)
        case "range":
            yield from _read_range(table, keys, rng)
        case "loop":
            yield from _change_during_loop(state, table_name, table, rng)
        case "clear":
            table.clear()
        case "assign":
            # Replace the whole table with a changed copy of itself.
            replacement = deepcopy(table)
            replacement.pop(key, None)
            setattr(state, table_name, replacement)


def _table_value(table_name: str, number: int) -> Account | int:
    """Return a value that holds this number, of the type that the table stores."""
    return Account(balance=number) if table_name in _ACCOUNT_TABLES else number


def _add_note_in_place(account: Account, rng: Random) -> None:
    """Change an account without assigning it to its table again. The table must still store the change."""
    del account.notes[:-1]  # keeps only the last note, so that the value does not grow without bound
    account.notes.append(rng.choice(_TEXTS))


def _pop_highest(table: Any) -> Any:
    """Remove and return the item with the highest key. A dict's ``popitem`` would take the newest one."""
    if isinstance(table, dict) and table:
        key = max(table)
        return key, table.pop(key)
    return table.popitem()


def _read_range(table: Any, keys: tuple[Any, ...], rng: Random) -> Iterator[object]:
    """Take a view of a random range of a table, and yield the result of each way to read that view.

    Args:
        keys: All keys that the table can have. The bounds of the range are drawn from them.
    """
    kind = rng.choice(("keys", "values", "items"))
    start = _random_bound(keys, rng)
    stop = _random_bound(keys, rng)
    view = _ordered_view(table, kind, start, stop, reverse=rng.random() < 0.5)
    yield list(view), list(reversed(view)), len(view), bool(view)
    # Test ``in`` with each element of the whole table, including those outside the range.
    whole_table = _ordered_view(table, kind)
    yield [element in view for element in whole_table]


def _change_during_loop(state: Any, table_name: str, table: Any, rng: Random) -> Iterator[object]:
    """Iterate over a table, and run a random operation on that same table after each item.

    Yield each item that the loop sees, and whatever the operations read.
    """
    for key, value in _items_tolerating_changes(table, reverse=rng.random() < 0.5):
        yield repr((key, value))
        if table_name in _ACCOUNT_TABLES:
            # A change in place to the value that the loop has yielded must be stored too.
            value.balance += 1
        (operation,) = _draw_operations(rng, _OPERATION_WEIGHTS_IN_LOOP, count=1)
        with suppress(KeyError):  # the operation may pick a key that the table lacks
            results = list(_run_operation(state, table_name, operation, rng))
            yield repr(results)


def _items_tolerating_changes(table: Any, *, reverse: bool) -> Any:
    """Return the items of a ``Table`` or a dict in key order, for a loop that changes the table meanwhile.

    The loop skips the items that it has deleted, and sees the current value of the others.
    """
    items = _ordered_view(table, "items", reverse=reverse)
    if isinstance(table, Table):
        return items  # a ``Table`` behaves like this by itself
    # For a dict, ``items`` is a copy, so each key must be looked up again when the loop reaches it.
    return ((key, table[key]) for key, _ in items if key in table)


def _random_bound(keys: tuple[Any, ...], rng: Random) -> Any:
    """Return a random bound of a range: None for no bound, a key, or a prefix of a key that is a tuple."""
    key = rng.choice((None, rng.choice(keys), rng.choice(keys)))  # None in 1 of 3 cases
    if isinstance(key, tuple):
        prefix_length = rng.randint(1, 3)  # the longest keys have 3 elements
        return key[:prefix_length]
    return key


def _ordered_view(table: Any, kind: str, start: Any = None, stop: Any = None, reverse: bool = False) -> Any:
    """Return the keys, values or items of a ``Table`` or of the model's dict, in the order of the keys.

    Args:
        kind: The method to use: "keys", "values" or "items".
        start: The lowest key to include, or None for no bound.
        stop: The lowest key to exclude, or None for no bound.
    """
    if isinstance(table, Table):
        return getattr(table, kind)(start=start, stop=stop, reverse=reverse)
    # A dict has no order by key and no ranges, so build the equivalent list.
    keys = sorted(table, reverse=reverse)
    if start is not None:
        keys = [key for key in keys if start <= key]
    if stop is not None:
        keys = [key for key in keys if key < stop]
    in_range = {key: table[key] for key in keys}
    return list(getattr(in_range, kind)())
