"""``Table`` against a sorted dict, on a leader and in a unit test; its keys; and ordinary dict fields."""

from __future__ import annotations

import copy
import json
import pickle
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import tercet
from tercet.core.auth.values import Identity
from tercet.net.statemachine.calls.requests import Calls, Request
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.evaluator.batch import Progress
from tercet.net.statemachine.rows.table_keys import KeyCodec

from tests.support.net.statemachine.harness import Harness


class SortedDict(dict[int, list[int]]):
    """The model: a plain dict that sorts its keys for each scan."""

    def keys(self, start: int | None = None, stop: int | None = None, reverse: bool = False) -> Any:
        inside = (key for key in self if (start is None or start <= key) and (stop is None or key < stop))
        return sorted(inside, reverse=reverse)

    def values(self, **bounds: Any) -> Any:
        return [self[key] for key in self.keys(**bounds)]

    def items(self, **bounds: Any) -> Any:
        return [(key, self[key]) for key in self.keys(**bounds)]

    def popitem(self) -> Any:
        return max(self), self.pop(max(self))


def thin_out(items: Any, key: int) -> list[int]:
    """Insert and delete during a scan."""
    visited = []
    for one in items.keys(start=key):
        if one in items or isinstance(items, tercet.Table):  # a table skips a deleted key by itself
            visited.append(one)
            items.pop(one + 1, None)
            items[-one - 1] = [next(iter(items.keys()))]
    return visited


STEPS: dict[str, Callable[[Any, int, int], Any]] = {
    "set": lambda items, key, value: items.__setitem__(key, [value]),
    "grow": lambda items, key, value: items.setdefault(key, []).append(value),
    "grow range": lambda items, key, value: [one.append(value) for one in items.values(start=key)],
    "delete": lambda items, key, _: items.pop(key, None),
    "pop": lambda items, *_: items.popitem() if items else None,
    "first": lambda items, key, _: next(iter(items.keys(start=key)), None),
    "range": lambda items, key, value: list(items.items(start=key, stop=value, reverse=key % 2 == 0)),
    "count": lambda items, key, value: (len(items.keys(stop=key)), bool(items.values(start=key, stop=value))),
    "in range": lambda items, key, value: (value in items.keys(start=key), [value] in items.values(stop=key)),
    "clear": lambda items, _, value: items.clear() if value == 0 else None,
    "merge": lambda items, key, value: items.update({key: [value], value: [key]}),
    "thin out": lambda items, key, _: thin_out(items, max(key, 0)),
    "get": lambda items, key, _: (items.get(key), key in items),
}
KEYS = st.integers(-2, 5)
CALL = st.lists(st.tuples(st.sampled_from(sorted(STEPS)), KEYS, KEYS), max_size=6)


def play(items: Any, steps: list[tuple[str, int, int]]) -> str:
    return repr(([repr(STEPS[step](items, key, value)) for step, key, value in steps], len(items)))


class Player(tercet.StateMachine):
    items: tercet.Table[int, list[int]]

    @tercet.command
    def play(self, steps: list[tuple[str, int, int]]) -> str:
        return play(self.items, steps)

    @tercet.command
    def fail(self, steps: list[tuple[str, int, int]]) -> None:
        play(self.items, steps)
        raise tercet.Rejected("rolled back")

    @tercet.query
    def read(self) -> list[tuple[int, list[int]]]:
        return list(self.items.items())


@pytest.mark.costly
@given(st.lists(st.tuples(st.lists(CALL, min_size=1, max_size=3), st.booleans()), max_size=6))
def test_table_matches_a_sorted_dict_on_a_leader_and_in_a_unit_test(
    entries: list[tuple[list[Any], bool]],
) -> None:
    harness, alone, model = Harness(Player), Player(), SortedDict()
    kept = alone.items
    for calls, restart in entries:
        expected = [play(model, one) for one in calls]
        assert harness.request(Calls("player", "play", [json.dumps([one]) for one in calls])) == expected
        assert [alone.play(calls[0]), *(play(alone.items, one) for one in calls[1:])] == expected
        assert isinstance(harness.call("fail", calls[0]), Failure)
        with pytest.raises(tercet.Rejected):
            alone.fail(calls[0])
        if restart:
            harness.restart()
    assert harness.call("read") == [list(one) for one in model.items()]
    assert (
        alone.read() == list(kept.items()) == model.items() and copy.deepcopy(alone).read() == model.items()
    )


class Color(Enum):
    RED = "red"
    BLUE = "blue"


class Rank(IntEnum):
    HIGH = 2
    LOW = -1


class Seat(NamedTuple):
    row: int
    rank: Rank


Naive = Annotated[datetime, msgspec.Meta(tz=False)]
INTEGERS = st.integers(-(2**63), 2**64 - 1)
TEXT, BYTES = st.text("\0a\xff😀", max_size=3), st.lists(st.sampled_from([0, 1, 255]), max_size=3).map(bytes)
ZONES = st.sampled_from([UTC, timezone(timedelta(hours=-7))])
INSTANTS = st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=ZONES)
KINDS: list[tuple[Any, st.SearchStrategy[Any]]] = [
    (int, INTEGERS),
    (str, TEXT),
    (bytes, BYTES),
    (float, st.floats(allow_nan=False)),
    (bool, st.booleans()),
    (UUID, st.uuids()),
    (date, st.dates()),
    (Naive, st.datetimes()),
    (datetime, INSTANTS),
    (Rank, st.sampled_from(Rank)),
    (Literal["a", "b"], st.sampled_from("ab")),
    (Seat, st.builds(Seat, INTEGERS, st.sampled_from(Rank))),
    (tuple[str, bytes, bool], st.tuples(TEXT, BYTES, st.booleans())),
    (tuple[UUID, date, datetime, float], st.tuples(st.uuids(), st.dates(), INSTANTS, st.floats(0, 1))),
    (tuple[tuple[bytes, ...], int], st.tuples(st.lists(BYTES, max_size=2).map(tuple), INTEGERS)),
]


@pytest.mark.costly
@pytest.mark.parametrize(("kind", "keys"), KINDS, ids=range(len(KINDS)))
@settings(max_examples=25)
@given(data=st.data())
def test_rows_sort_as_their_keys_and_decode_to_them(kind: Any, keys: Any, data: st.DataObject) -> None:
    codec, drawn = KeyCodec(kind, "items"), data.draw(st.lists(keys, min_size=2, max_size=8))
    decoded = [codec.decode(row) for row in sorted({codec.encode_for_insert(key) for key in drawn})]
    assert decoded == sorted(set(drawn)) and {type(key) for key in decoded} == {type(drawn[0])}


def holder(kind: Any) -> Any:
    return type("Holder", (tercet.StateMachine,), {"__annotations__": {"items": kind}})


NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)
NAIVE_NOON = NOON.replace(tzinfo=None)


class Slot(NamedTuple):
    room: int
    start: Naive


@pytest.mark.parametrize(("kind", "key", "other"), [
    (datetime, NOON, NAIVE_NOON),
    (Naive, NAIVE_NOON, NOON),
    (tuple[int, datetime], (1, NOON), (1, NAIVE_NOON)),
    (tuple[tuple[datetime, ...], int], ((NOON,), 1), ((NAIVE_NOON,), 1)),
    (Slot, Slot(1, NAIVE_NOON), Slot(1, NOON)),
    (datetime, NOON, NOON.date()),
    (date, NOON.date(), NOON),
    (str, "a", b"a"),
], ids=range(8))  # fmt: skip
def test_table_rejects_a_key_or_bound_that_cannot_be_compared(kind: Any, key: Any, other: Any) -> None:
    items = holder(tercet.Table[kind, int])().items
    items[key] = 1
    with pytest.raises(TypeError, match="cannot be a key"):
        items[other] = 2
    for bound in ("start", "stop"):
        with pytest.raises(TypeError, match="cannot be a key"):
            items.keys(**{bound: other})
    assert list(items.keys(start=key)) == [key]
    assert other not in items


@pytest.mark.parametrize(("kind", "stored", "equal", "other"), [
    (int, 1, 1.0, "1"),
    (int, True, 1, 2**70),
    (float, 0, -0.0, float("nan")),
    (str, "a", type("Scalar", (str,), {})("a"), "\ud800"),
    (date, NOON.date(), NOON.date(), NOON),
    (datetime, NOON, NOON.astimezone(timezone(timedelta(hours=2))), NOON.replace(tzinfo=None)),
    (tuple[int, str], (1, "a"), (True, "a"), (1,)),
    (Color, Color.RED, Color.RED, "red"),
    (Rank, Rank.HIGH, 2, None),
], ids=lambda value: type(value).__name__)  # fmt: skip
def test_only_equal_keys_find_an_item(kind: Any, stored: Any, equal: Any, other: Any) -> None:
    items = holder(tercet.Table[kind, int])().items
    items[stored] = 1
    items[equal] += 1
    assert (list(items.items()), other in items, items.get(other)) == ([(stored, 2)], False, None)


@pytest.mark.parametrize(("kind", "key", "error", "text"), [
    (str, "k" * 199, ValueError, "needs 201 bytes, but the limit is 200"),
    (str, 1, TypeError, "1 cannot be a key of Holder.items: expected str, got int"),
    (str, None, TypeError, "None cannot be a key"),
    (int, 2**64, ValueError, "64 bits"),
    (float, float("nan"), ValueError, "nan cannot be a key"),
    (tuple[int, int], (1,), TypeError, "length 2"),
    (tuple[int, int], (1, 2, 3), TypeError, "expected 2 parts"),
    (Annotated[int, msgspec.Meta(ge=0)], -1, TypeError, ">= 0"),
    (Literal["a"], "b", TypeError, "'b' cannot be a key"),
], ids=lambda value: type(value).__name__)  # fmt: skip
def test_invalid_key_is_rejected_when_it_is_stored(kind: Any, key: Any, error: Any, text: str) -> None:
    items = holder(tercet.Table[kind, int])().items
    with pytest.raises(error, match=text):
        items[key] = 1
    assert not items


@dataclass(frozen=True)
class Point:
    x: int


@pytest.mark.parametrize("key", [Any, Decimal, Point, int | str, frozenset[int], tuple[int, None]], ids=str)
def test_key_type_without_an_order_is_rejected_with_the_class(key: Any) -> None:
    with pytest.raises(TypeError, match=r"Holder\.items .*the key of a Table must be an int, str"):
        definition_of(holder(tercet.Table[key, int]))


@pytest.mark.parametrize(
    "kind", [tercet.Table, list[tercet.Table[int, int]], tercet.Table[int, tercet.Table[int, int]]], ids=str
)
def test_table_that_is_not_a_typed_field_is_rejected_with_the_class(kind: Any) -> None:
    with pytest.raises(TypeError, match=r"Holder\.items .*Table"):
        definition_of(holder(kind))


def test_scan_follows_commands_and_clear_that_run_during_it() -> None:
    cache = Cache()
    cache.fill(5)
    scan = iter(cache.items.items())
    assert next(scan) == (0, 0) and cache.drain(2, "first") == 3 and next(scan) == (2, 0)
    cache.items.clear()
    cache.items[4] = 7
    assert list(scan) == [(4, 7)]


def test_shorter_tuple_bounds_a_range() -> None:
    items = holder(tercet.Table[tuple[str, int], int])().items
    items.update({("an", 9): 0, ("ann", -1): 1, ("ann", 7): 2, ("ann\0", 0): 3})
    assert list(items.values(start=("ann",), stop=("ann\0",), reverse=True)) == [2, 1]


class Limits(msgspec.Struct):
    withdrawal: int = 1_000_000


READERS: dict[str, tuple[Callable[[Any], Any], str | None]] = {
    "convert": (lambda items: {"withdrawal": msgspec.convert(items, Limits).withdrawal}, None),
    "unpack": (lambda items: {**items}, None),
    "deepcopy": (lambda items: dict(copy.deepcopy(items)), None),
    "return": (lambda items: items, None),
    "json": (lambda items: json.loads(json.dumps(items)), "Table is not JSON serializable"),
    "msgspec": (lambda items: json.loads(msgspec.json.encode(items)), "Table"),
    "pickle": (lambda items: pickle.loads(pickle.dumps(items)), "use dict(table)"),
    "copy": (copy.copy, "use dict(table)"),
}


class Wallet(tercet.StateMachine):
    settings: dict[str, int] = {"withdrawal": 100}  # noqa: RUF012
    table: tercet.Table[str, int]
    other: tercet.Table[str, int]
    log: list[str]

    @tercet.command
    def configure(self) -> None:
        self.table["withdrawal"] = 100

    @tercet.command
    def swap(self) -> int:
        self.table, self.other = self.other, self.table
        return len(self.table)

    @tercet.command
    def append(self, size: int) -> None:
        self.log.append("x" * size)
        self.table.update({f"{size}/{number}": 0 for number in range(size // 10)})

    @tercet.query
    def read(self, field: str, how: str) -> dict[str, int]:
        return READERS[how][0](getattr(self, field))  # type: ignore[no-any-return]

    @tercet.query
    def nested(self) -> list[Any]:
        return [self.table]


@pytest.mark.parametrize("how", READERS)
def test_library_reads_a_dict_field_and_reads_or_refuses_a_table(how: str) -> None:
    harness, error = Harness(Wallet), READERS[how][1]
    harness.call("configure")
    assert harness.call("read", "settings", how) == {"withdrawal": 100}
    found = harness.call("read", "table", how)
    assert found == {"withdrawal": 100} if error is None else error in found.message


def test_table_inside_a_result_is_an_error_that_names_it() -> None:
    assert "Table" in Harness(Wallet).call("nested").message


def test_table_that_is_assigned_to_another_field_replaces_its_items() -> None:
    harness = Harness(Wallet)
    harness.call("configure")
    assert [harness.call("swap") for _ in range(3)] == [0, 1, 0]


@pytest.mark.costly
def test_large_ordinary_field_is_reported_once_and_a_large_table_never() -> None:
    harness, reported = Harness(Wallet), []
    for size in (60_000, 6_000, 100_000):
        batch = harness.run(Progress(Request(Identity("", 0), [Calls("wallet", "append", [f"[{size}]"])], 0)))
        reported.append([field for field, _ in batch.log.large_fields])
    assert reported == [[], ["wallet.log"], []]


class Cache(tercet.StateMachine):
    items: tercet.Table[int, int]

    @tercet.command
    def fill(self, count: int) -> None:
        self.items.update(dict.fromkeys(range(count), 0))

    @tercet.command
    def drain(self, count: int, end: str) -> int:
        for _ in range(count):
            if end == "last":
                self.items.popitem()
            else:
                del self.items[next(iter(self.items.keys(start=100 if end == "middle" else None)))]
        return len(self.items)


@pytest.mark.costly
@pytest.mark.parametrize("end", ["first", "middle", "last"])
def test_work_per_drained_item_depends_neither_on_the_size_nor_on_earlier_deletions(end: str) -> None:
    def calls_per_item(size: int, count: int) -> float:
        machine, calls, previous = Cache(), 0, sys.getprofile()
        machine.fill(size)

        def profile(*_: object) -> None:
            nonlocal calls
            calls += 1

        sys.setprofile(profile)
        try:
            assert machine.drain(count, end) == size - count
        finally:
            sys.setprofile(previous)
        return calls / count

    assert calls_per_item(6000, 1000) < 1.5 * calls_per_item(200, 50)


class Paths(tercet.StateMachine):
    items: tercet.Table[tuple[bytes, ...], int]


PATHS = st.lists(st.sampled_from([b"", b"a", b"a\0", b"a\xff", b"ab"]), max_size=3).map(tuple)


@given(st.sets(PATHS), PATHS, st.none() | PATHS, st.none() | PATHS)
@example({(b"a",), (b"a", b"a"), (b"a\0",), (b"ab",)}, (b"a",), None, None)
def test_prefix_selects_the_keys_with_equal_first_parts(
    keys: Any, prefix: Any, start: Any, stop: Any
) -> None:
    table = Paths().items
    table.update(dict.fromkeys(keys, 0))
    expected = [key for key in table.keys(start=start, stop=stop) if key[: len(prefix)] == prefix]
    view = table.keys(prefix=prefix, start=start, stop=stop)
    assert list(view) == expected == sorted(key for key in keys if key in view)
    assert list(dict(table.items(prefix=prefix, start=start, stop=stop, reverse=True))) == expected[::-1]
    assert len(table.values(prefix=prefix, start=start, stop=stop)) == len(expected)


@pytest.mark.parametrize(("machine", "prefix"), [(Paths, b"a"), (Paths, (1,)), (Player, 1), (Player, (1,))])
def test_prefix_of_another_type_is_an_error(machine: Any, prefix: Any) -> None:
    with pytest.raises(TypeError, match=r"first parts of a tuple|cannot be a key|only tuple keys"):
        machine().items.keys(prefix=prefix)
