"""A dict field during one call. Each item is a separate row that is decoded on access.

The table never changes the rows. It keeps the call's copies, and ``writes`` returns the rows that differ.
"""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterator, KeysView, MutableMapping, ValuesView
from decimal import MAX_PREC, Context, Decimal
from enum import Enum
from itertools import chain, islice
from numbers import Integral
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tercet.core.machine_rows import Group

from .codec import Codec, check_round_trip, encode, field_names
from .layout import NUMBERED_BYTES, Write, last_number, numbered, short_key
from .models import reader

__all__ = ["ItemCodec", "Table", "UnloadedItems"]

#: Items that a scan decodes together. It starts with one, because a loop often ends early. Larger pages
#: are slower: their tuples survive a garbage collection and are scanned again.
_PAGE_MAX: Final = 128
_MISSING: Final = object()
_split: Final = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw, msgspec.Raw]).decode


def _row_key(key: Any) -> bytes:
    """Return the key of an item's row. It is the same for keys that are equal."""
    hash(key)
    try:
        return short_key(encode(key if type(key) in (str, int) else _normalized(key)))
    except (TypeError, ValueError, OverflowError):
        return encode([None, repr(type(key)), hash(key)])  # no stored item has it, and writing it fails


def _normalized(key: Any) -> Any:
    if type(key) in (str, int) or isinstance(key, Enum):
        return key
    # numpy's scalars have no encoding, but they find the items of a built-in dict.
    if isinstance(key, float):
        return int(key) if key.is_integer() and abs(key) < 2**63 else float(key)
    if isinstance(key, str | Integral):
        return str.__str__(key) if isinstance(key, str) else int(key)
    if isinstance(key, Decimal):
        return key.normalize(Context(prec=MAX_PREC)) if key else Decimal(0)
    if isinstance(key, frozenset):
        return sorted(encode(_normalized(one)) for one in key)
    names = field_names(key)
    if names is not None:
        tag = key.__struct_config__.tag if isinstance(key, msgspec.Struct) else None  # differs within a union
        return {tag: [_normalized(getattr(key, name)) for name in sorted(names)]}
    return [_normalized(one) for one in key] if isinstance(key, tuple) else key


class ItemCodec:
    """Converts between the items of a ``dict[key, value]`` and the rows of ``group``."""

    def __init__(self, key: Any, value: Any, name: str, group: str) -> None:
        self.name = name
        self.group = group
        self.key = Codec(key, f"a key of {name}")
        self.value = Codec(value, name)
        self.decode_keys = reader(msgspec.msgpack.Decoder, list[tuple[int, msgspec.Raw, key]])
        self.decode_items = reader(msgspec.msgpack.Decoder, list[tuple[int, value, key]])

    def decode(self, decoder: Callable[[bytes], Any], rows: list[bytes]) -> list[tuple[int, Any, Any]]:
        """Decode rows with ``decode_keys`` or ``decode_items``. Raises ``TypeError``."""
        try:
            return decoder(b"".join([b"\xdd", len(rows).to_bytes(4), *rows]))  # type: ignore[no-any-return]
        except Exception as problem:  # a ``KeyError`` of ``__post_init__`` must not look like a missing key
            raise TypeError(f"a stored item of {self.name} cannot be read: {problem!r}") from problem

    def new_row(self, position: int, key: Any, value: Any) -> bytes:
        """Return the row of a new item. Raises ``TypeError`` unless it would be read back unchanged."""
        data = self.value.check(value, self.value.encode(value))
        return numbered(position) + data + self.key.check(key, self.key.encode(key))

    def changed_row(self, row: bytes, value: Any) -> bytes | None:
        """Return ``row`` with another value; None if it has this value. Raises like ``new_row``."""
        data = self.value.encode(value)
        if row.startswith(data, NUMBERED_BYTES):
            return None
        _, stored, key = _split(row)
        # The bytes of an unchanged value can differ: a set has another order, an int is read as a float. A
        # command that only reads a large dict would then exceed the limit on its writes.
        if encode(self.value.decode(bytes(stored))) == data:
            return None
        return b"".join((row[:NUMBERED_BYTES], self.value.check(value, data), key))

    def replace(self, rows: Group, items: Any) -> list[Write]:
        """Return the writes that make ``rows`` hold ``items``, which was assigned to the field."""
        if type(items) not in (dict, Table):
            check_round_trip(items, {}, self.name)
        if not items:
            return [(self.group, None, None)] if rows else []
        kept: set[bytes] = set()
        writes: list[Write] = []
        previous, position = b"", last_number(rows)
        for key, value in items.items():
            row_key = _row_key(key)
            row = rows.get(row_key)
            if row is not None and row[:NUMBERED_BYTES] > previous:  # it keeps its position
                kept.add(row_key)
                data = self.changed_row(row, value)
            else:
                position += 1
                row = data = self.new_row(position, key, value)
            previous = row[:NUMBERED_BYTES]
            if data is not None:
                writes.append((self.group, row_key, data))
        if not kept:
            return [(self.group, None, None), *writes]
        return [*((self.group, key, None) for key in rows if key not in kept), *writes]


class UnloadedItems:
    """Fills the built-in storage of a ``Table``, which has none of the items.

    C code that reads that storage directly, such as msgspec, fails with an error that names this class. The
    call then runs again with plain dicts (``Transaction.execute``).
    """

    def __repr__(self) -> str:
        return "<UnloadedItems>"


_UNLOADED: Final = {"...": UnloadedItems()}


if TYPE_CHECKING:
    _Dict = object  # type checkers reject the combination of the two bases
else:
    _Dict = dict


class Table(MutableMapping[Any, Any], _Dict):
    """A dict whose items are in ``rows``. It is a subclass of ``dict`` for ``isinstance`` and ``json``."""

    def __new__(cls, *arguments: Any) -> Any:
        """Return a plain dict for ``type(field)(items)``, which is how ``dataclasses.asdict`` copies."""
        return _Dict.__new__(cls) if len(arguments) > 1 else dict(*arguments)

    def __init__(self, codec: ItemCodec, rows: Group, owner: object) -> None:
        dict.update(self, _UNLOADED)
        self.codec = codec
        self.owner = owner  # the call that has loaded it
        self._rows = rows
        self._size = len(rows)
        self._is_cleared = False
        # These are indexed by the key of the row.
        self._values: dict[bytes, Any] = {}  # read or written; the call may mutate them
        self._deleted: dict[bytes, None] = {}  # stored rows; also those that were inserted again
        self._new: dict[bytes, Any] = {}  # the inserted keys, in order

    def writes(self) -> list[Write]:
        """Return the writes of the call. Raises ``TypeError`` for an item that cannot be stored."""
        codec, group, rows = self.codec, self.codec.group, self._rows
        writes: list[Write] = [(group, None, None)] if self._is_cleared else []
        writes += [(group, row_key, None) for row_key in self._deleted]
        for row_key, value in self._values.items():
            if row_key not in self._new and (data := codec.changed_row(rows[row_key], value)):
                writes.append((group, row_key, data))
        for position, (row_key, key) in enumerate(self._new.items(), last_number(rows) + 1):
            writes.append((group, row_key, codec.new_row(position, key, self._values[row_key])))
        return writes

    def _has(self, row_key: bytes) -> bool:
        return row_key in self._values or (row_key in self._rows and row_key not in self._deleted)

    def __contains__(self, key: object) -> bool:
        return self._has(_row_key(key))

    def __getitem__(self, key: Any) -> Any:
        row_key = _row_key(key)
        value = self._values.get(row_key, _MISSING)
        if value is _MISSING:
            if not self._has(row_key):
                raise KeyError(key)
            value = self._values[row_key] = self.codec.decode(self.codec.decode_items, [self._rows[row_key]])[
                0
            ][1]
        return value

    def __setitem__(self, key: Any, value: Any) -> None:
        row_key = _row_key(key)
        if not self._has(row_key):
            self._new[row_key] = key
            self._size += 1
        self._values[row_key] = value

    def __delitem__(self, key: Any) -> None:
        row_key = _row_key(key)
        if not self._has(row_key):
            raise KeyError(key)
        if self._new.pop(row_key, _MISSING) is _MISSING:
            self._deleted[row_key] = None
        self._values.pop(row_key, None)
        self._size -= 1

    def __len__(self) -> int:
        return self._size

    def clear(self) -> None:
        """Remove all items."""
        self._rows, self._size, self._is_cleared = {}, 0, True
        self._values, self._deleted, self._new = {}, {}, {}

    def _pages(self, decoder: Callable[[bytes], Any], order: Any) -> Iterator[Iterator[tuple[bytes, Any]]]:
        row_keys, rows, size = order(self._rows), order(self._rows.values()), 1
        while page := list(islice(rows, size)):
            yield zip(list(islice(row_keys, size)), self.codec.decode(decoder, page), strict=True)
            size = min(4 * size, _PAGE_MAX)

    def _scan(self, with_values: bool, order: Any = iter) -> Iterator[tuple[Any, Any]]:
        """Yield the items in the order of ``iter`` or ``reversed``. Without values, those are None."""
        size, values, deleted = self._size, self._values, self._deleted
        decoder = self.codec.decode_items if with_values else self.codec.decode_keys
        for is_stored in order((True, False)):
            new = ((row_key, (0, None, key)) for row_key, key in order(self._new.items()))
            for row_key, (_, value, key) in (
                chain.from_iterable(self._pages(decoder, order)) if is_stored else new
            ):
                if not (row_key in deleted and is_stored):
                    yield key, values.setdefault(row_key, value) if with_values else None
                    if self._size != size:
                        raise RuntimeError("dictionary changed size during iteration")

    def __iter__(self) -> Iterator[Any]:
        return map(itemgetter(0), self._scan(False))

    def __reversed__(self) -> Iterator[Any]:
        return map(itemgetter(0), self._scan(False, reversed))

    def keys(self) -> Any:
        """Return a view of the keys."""
        return _Keys(self)

    def values(self) -> Any:
        """Return a view of the values."""
        return _Values(self)

    def items(self) -> Any:
        """Return a view of the items."""
        return _Items(self)

    def popitem(self) -> tuple[Any, Any]:
        """Remove and return the most recently inserted item."""
        for key in reversed(self):
            return key, self.pop(key)
        raise KeyError("popitem(): dictionary is empty")

    def copy(self) -> dict[Any, Any]:
        """Return a plain dict with the same items."""
        return dict(self._scan(True))

    def __repr__(self) -> str:
        return repr(self.copy())

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __or__(self, other: Any) -> Any:
        return self.copy() | dict(other)

    def __ror__(self, other: Any) -> Any:
        return dict(other) | self.copy()

    def __ior__(self, other: Any) -> Any:
        self.update(other)
        return self

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return dict, (), None, None, self._scan(True)  # a copy is a plain dict


class _Keys(KeysView[Any]):
    _mapping: Table

    def __reversed__(self) -> Iterator[Any]:
        return reversed(self._mapping)


class _Values(ValuesView[Any]):
    _mapping: Table

    def __iter__(self) -> Iterator[Any]:
        return map(itemgetter(1), self._mapping._scan(True))

    def __reversed__(self) -> Iterator[Any]:
        return map(itemgetter(1), self._mapping._scan(True, reversed))


class _Items(ItemsView[Any, Any]):
    _mapping: Table

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        return self._mapping._scan(True)

    def __reversed__(self) -> Iterator[tuple[Any, Any]]:
        return self._mapping._scan(True, reversed)
