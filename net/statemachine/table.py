"""``tercet.Table``: a field whose items are separate rows, which are decoded on access.

A table never changes the rows. It keeps the changes of one call, and ``ItemCodec.writes`` returns them.

A *row key* is the encoding of an item's key, which sorts as the key does (``table_keys``). A table lays the
changes of its call over the stored rows: ``_values`` has the assigned values and the mutable ones that were
read, and ``_deleted`` the deleted rows. ``_order`` has the row keys for iteration, and ``_unordered`` the
insertions and deletions that it still lacks.
"""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, KeysView, Mapping, MappingView, MutableMapping, ValuesView
from copy import deepcopy
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NoReturn, Self, TypeVar

import msgspec

from tercet.core.group import Group

from .codec import Codec, StoredModels
from .layout import Write
from .table_keys import KeyCodec

__all__ = ["ItemCodec", "Table"]

K = TypeVar("K")
V = TypeVar("V")

_MISSING: Final[Any] = object()
#: A call cannot change such a value in place, so a table need not remember that it has read it.
_IMMUTABLE: Final = frozenset({type(None), bool, int, float, str, bytes})
# These select from the pairs that a scan yields.
_row_key: Final = itemgetter(0)
_value: Final = itemgetter(1)
_SHOWN_MAX: Final = 20  # items in ``repr``


class Table(MutableMapping[K, V]):
    """A field of a state machine for a large collection: a mapping that is ordered by key.

    Each item is stored separately. A call decodes only the items that it reads, and writes only those that
    it changes, also in place. A lookup, an insertion, a deletion, ``len`` and the first or last item take
    about the same time at any size. A table starts empty. It is not a ``dict``: pass ``dict(table)`` to code
    that needs one.

    A key is an int (64 bits), str, bytes, float, bool, UUID, date, datetime or enum, or a tuple of these, of
    at most 200 bytes. Enums are ordered by value. A datetime must have a time zone, and is read back in UTC;
    naive ones need the type ``Annotated[datetime, msgspec.Meta(tz=False)]``. Storing another key, or using it
    as a bound, raises ``TypeError`` or ``ValueError``.

    A loop may change the table. It visits the keys that existed when it began and that still exist.

    Example::

        class Journal(tercet.StateMachine):
            entries: tercet.Table[int, str]

            @tercet.command
            def append(self, text: str) -> None:
                self.entries[next(reversed(self.entries), 0) + 1] = text

            @tercet.query
            def read(self, first: int) -> list[str]:
                return list(self.entries.values(start=first, stop=first + 100))

        journal = Journal()
        journal.append("opened")
        assert journal.read(1) == ["opened"]
    """

    __slots__ = (
        "_codec", "_deleted", "_is_cleared", "_order", "_owner", "_rows", "_size", "_stored_models",
        "_unordered", "_values",
    )  # fmt: skip

    _stored_models: StoredModels | None  # of the call that has opened the table; None outside a call

    def __init__(self) -> None:
        """Raise ``TypeError``: only a state machine creates its tables."""
        raise TypeError(
            "a Table cannot be created: declare a field without a value, as in orders: "
            "tercet.Table[str, Order], and empty it with clear()"
        )

    def _attach(self, codec: ItemCodec, rows: Group, owner: object) -> None:
        """Make this table show ``rows``, without any changes. This takes the place of ``__init__``."""
        self._codec = codec
        self._owner = owner  # see ``ItemCodec.open``
        self._rows = rows  # the stored items, which the table never changes
        self._size = len(rows)  # the number of items, with the changes
        self._is_cleared = False  # ``clear`` was called, so all stored rows must be deleted
        #: By row key: the values that were assigned, and the mutable values that were read.
        self._values: dict[bytes, V] = {}
        #: The keys of the stored rows that were deleted, as an ordered set.
        self._deleted: dict[bytes, None] = {}
        #: The rows in key order, as of the last scan. An inserted item has the value b"" here.
        self._order = rows
        #: By row key: the insertions (True) and deletions (False) that ``_order`` lacks. Applying them copies
        #: parts of the tree that holds the rows, so that is put off until the call next iterates over the
        #: table.
        self._unordered: dict[bytes, bool] = {}

    def _has(self, row_key: bytes) -> bool:
        """Return whether an item exists, taking the changes into account."""
        if row_key in self._values:
            return True
        return row_key not in self._deleted and self._rows.get(row_key) is not None

    def _read(self, row_key: bytes) -> V:
        """Return a value, or ``_MISSING``."""
        value = self._values.get(row_key, _MISSING)
        if value is _MISSING and row_key not in self._deleted:
            data = self._rows.get(row_key)
            if data is not None:
                value = self._decode(row_key, data)
        return value

    def _decode(self, row_key: bytes, data: bytes) -> V:
        """Decode a stored value. Keep it if it is mutable, so that a change in place is written."""
        value: V = self._codec.read(row_key, data)
        if type(value) not in _IMMUTABLE:
            self._values[row_key] = value
            # Remember the Pydantic models that were read, so that they are not validated again if they are
            # written back unchanged.
            if self._codec.value.has_models and self._stored_models is not None:
                # Record the bytes and their decoder, because the call may still change ``value`` itself.
                self._stored_models.record_read(self._codec.value.decode, data)
        return value

    def __contains__(self, key: object) -> bool:
        return self._has(self._codec.key.encode_for_lookup(key))

    def __getitem__(self, key: K) -> V:
        value = self._read(self._codec.key.encode_for_lookup(key))
        if value is _MISSING:
            raise KeyError(key)
        return value

    def __setitem__(self, key: K, value: V) -> None:
        row_key = self._codec.key.encode_for_insert(key)
        if not self._has(row_key):
            self._deleted.pop(row_key, None)  # this call may have deleted the item earlier
            self._unordered[row_key] = True  # the next scan adds the key to the order of iteration
            self._size += 1
        self._values[row_key] = value

    def __delitem__(self, key: K) -> None:
        row_key = self._codec.key.encode_for_lookup(key)
        if not self._has(row_key):
            raise KeyError(key)
        # An item that this call has inserted has no stored row to delete.
        if row_key in self._rows:
            self._deleted[row_key] = None  # this dict serves as an ordered set
        self._values.pop(row_key, None)
        # False marks the key as deleted, so that the next iteration removes it from ``_order``.
        self._unordered[row_key] = False
        self._size -= 1

    def __len__(self) -> int:
        return self._size

    def clear(self) -> None:
        """Remove all items, with one small write."""
        self._attach(self._codec, Group(), self._owner)
        self._is_cleared = True

    def popitem(self) -> tuple[K, V]:
        """Remove and return the item with the highest key. Raises ``KeyError`` if there is none."""
        key = next(reversed(self), _MISSING)
        if key is _MISSING:
            raise KeyError(f"popitem(): {self._codec.name} is empty")
        return key, self.pop(key)

    def _scan(
        self, start: bytes | None, stop: bytes | None, reverse: bool, with_values: bool = False
    ) -> Iterator[tuple[bytes, V]]:
        """Return an iterator over the items that are in a range now, as pairs of row key and value.

        Args:
            start, stop: The row keys that bound the range; None is no bound. ``stop`` itself is outside.
            with_values: If false, stored values are not decoded, and ``_MISSING`` stands for them.
        """
        # First bring the order up to date with the insertions and deletions since the last scan.
        if self._unordered:
            order = self._order.copy()  # an unfinished scan still reads the previous one
            for row_key, exists in self._unordered.items():
                if exists:
                    # Only the key matters here. The value of an inserted item is in ``_values``.
                    order[row_key] = b""
                else:
                    order.discard(row_key)
            self._order = order
            self._unordered = {}
        scanned = self._order.scan(start, stop, reverse)
        # The caller may change the table while it iterates, so ``_remaining`` looks at each item again when
        # its turn comes. It needs the present ``_rows`` to notice if ``clear`` replaces them.
        return self._remaining(scanned, rows_at_start=self._rows, with_values=with_values)

    def _remaining(
        self, scanned: Iterator[tuple[bytes, bytes]], rows_at_start: Group, with_values: bool
    ) -> Iterator[tuple[bytes, V]]:
        """Yield the row key and the current value of each scanned item that still exists.

        The user's loop may change the table between two items, so each is looked up only when its turn comes.

        Args:
            scanned: The row keys when the scan began, each with its stored bytes. An item that this call has
                inserted has b"" instead.
            rows_at_start: What ``_rows`` was when the scan began.
            with_values: If false, stored values need not be decoded, and ``_MISSING`` stands for them.
        """
        for row_key, data in scanned:
            if row_key in self._values:  # it was assigned, or has already been decoded
                yield row_key, self._values[row_key]
            elif self._rows is not rows_at_start:
                # The stored rows have been replaced since the scan began, so ``data`` is stale. ``clear``
                # does that, and so does each method call on a state machine that runs outside a cluster.
                if self._has(row_key):
                    yield row_key, self._read(row_key)
            elif row_key in self._deleted:
                continue  # a stored item that the loop has deleted
            elif not data:
                # A stored encoding is never empty, so this call has inserted the item. An inserted item stays
                # in ``_values`` until it is deleted, so the user's loop has deleted this one.
                continue
            elif with_values:
                yield row_key, self._decode(row_key, data)
            else:
                yield row_key, _MISSING

    def __iter__(self) -> Iterator[K]:
        return iter(self.keys())

    def __reversed__(self) -> Iterator[K]:
        return iter(self.keys(reverse=True))

    def keys(
        self,
        *,
        start: K | tuple[Any, ...] | None = None,
        stop: K | tuple[Any, ...] | None = None,
        reverse: bool = False,
    ) -> TableKeys[K]:
        """Return a view of the keys in a range. See ``items``."""
        return TableKeys(self, start, stop, reverse)

    def values(
        self,
        *,
        start: K | tuple[Any, ...] | None = None,
        stop: K | tuple[Any, ...] | None = None,
        reverse: bool = False,
    ) -> TableValues[V]:
        """Return a view of the values in a range of keys. See ``items``."""
        return TableValues(self, start, stop, reverse)

    def items(
        self,
        *,
        start: K | tuple[Any, ...] | None = None,
        stop: K | tuple[Any, ...] | None = None,
        reverse: bool = False,
    ) -> TableItems[K, V]:
        """Return a view of the items with ``start <= key < stop``.

        If a bound is given, ``len`` of the view has to visit every key in the range.

        Args:
            start, stop: None is no bound. For tuple keys, a bound may be shorter: ``("ann",)`` is below
                every key that starts with ``"ann"``.
            reverse: Visit the same items from the highest key to the lowest.

        Raises:
            TypeError, ValueError: A bound cannot be compared with the keys.
        """
        return TableItems(self, start, stop, reverse)

    def __repr__(self) -> str:
        shown = [f"{key!r}: {value!r}" for key, value in islice(self.items(), _SHOWN_MAX)]
        if self._size > _SHOWN_MAX:
            shown.append(f"... {self._size - _SHOWN_MAX:,} more")
        return "Table({" + ", ".join(shown) + "})"

    def __copy__(self) -> NoReturn:
        raise TypeError(f"{self._codec.name} is a Table, which has no shallow copy: use dict(table)")

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        # ``__init__`` always raises, so bypass it. The copy has no owner, so assigning it to a field replaces
        # all items, as any other mapping does. That deletes the stored rows anyway, so ``_is_cleared`` need
        # not be copied.
        other = object.__new__(type(self))
        other._attach(self._codec, self._rows.copy(), owner=None)
        other._size = self._size
        other._values = deepcopy(self._values, memo)
        other._deleted = self._deleted.copy()
        other._unordered = self._unordered.copy()
        other._order = self._order.copy()
        other._stored_models = self._stored_models
        return other

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"{self._codec.name} is a Table, which cannot be pickled: use dict(table)")


class _Range(MappingView):
    """A view of a range of a table. A subclass says what its elements are."""

    _mapping: Table[Any, Any]

    def __init__(self, table: Table[Any, Any], start: Any, stop: Any, reverse: bool) -> None:
        super().__init__(table)
        # The row keys of the bounds; None: no bound. ``_stop`` itself is outside the range.
        self._start = table._codec.key.encode_bound(start)
        self._stop = table._codec.key.encode_bound(stop)
        self._reverse = reverse

    def _scan(self, reverse: bool, with_values: bool = False) -> Iterator[tuple[bytes, Any]]:
        return self._mapping._scan(self._start, self._stop, reverse, with_values)

    def _covers(self, key: object) -> bool:
        """Return whether a key lies between the bounds, whether or not the table has it."""
        row_key = self._mapping._codec.key.encode_for_lookup(key)
        if self._start is not None and row_key < self._start:
            return False
        return self._stop is None or row_key < self._stop

    def __len__(self) -> int:
        if self._start is None and self._stop is None:
            return len(self._mapping)
        return sum(1 for _ in self._scan(reverse=False))

    def __bool__(self) -> bool:
        first_item = next(self._scan(reverse=False), None)
        return first_item is not None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._mapping._codec.name}>"


class TableKeys(_Range, KeysView[K]):
    """The result of ``Table.keys``."""

    def __iter__(self) -> Iterator[K]:
        row_keys = map(_row_key, self._scan(self._reverse))
        return map(self._mapping._codec.key.decode, row_keys)

    def __reversed__(self) -> Iterator[K]:
        row_keys = map(_row_key, self._scan(not self._reverse))
        return map(self._mapping._codec.key.decode, row_keys)

    def __contains__(self, key: object) -> bool:
        return self._covers(key) and key in self._mapping


class TableValues(_Range, ValuesView[V]):
    """The result of ``Table.values``."""

    def __iter__(self) -> Iterator[V]:
        return map(_value, self._scan(self._reverse, with_values=True))

    def __reversed__(self) -> Iterator[V]:
        return map(_value, self._scan(not self._reverse, with_values=True))

    def __contains__(self, value: object) -> bool:
        return any(element is value or element == value for element in self)


class TableItems(_Range, ItemsView[K, V]):
    """The result of ``Table.items``."""

    def _items(self, reverse: bool) -> Iterator[tuple[K, V]]:
        decode = self._mapping._codec.key.decode
        return ((decode(row_key), value) for row_key, value in self._scan(reverse, with_values=True))

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return self._items(self._reverse)

    def __reversed__(self) -> Iterator[tuple[K, V]]:
        return self._items(not self._reverse)

    def __contains__(self, item: Any) -> bool:
        return self._covers(item[0]) and super().__contains__(item)


class ItemCodec:
    """Converts between a ``Table[key, value]`` and the rows of ``group``.

    Raises ``TypeError`` for an unsupported type.
    """

    def __init__(self, key: Any, value: Any, name: str, group: str) -> None:
        self.name = name  # names the table in error messages
        self.group = group  # the name of the group with its rows
        self.key = KeyCodec(key, name)
        self.value = Codec(value, name)

    def open(
        self, rows: Group, owner: object, reused: object = None, stored_models: StoredModels | None = None
    ) -> Table[Any, Any]:
        """Return a ``Table`` that shows ``rows``. The rows must not change while it is used.

        Args:
            owner: The ``Transaction`` that uses the table, or the ``Standalone`` of a state machine that runs
                outside a cluster. It lets ``writes`` tell this table from any other mapping that user code
                has assigned to the field.
            reused: The field's previous value. Outside a cluster, the tables are reopened after each call,
                and a unit test may still refer to the old object. So if this is a table of the same owner,
                it is reset and returned instead of a new one.
            stored_models: Records the Pydantic models in the items that are read.
        """
        table: Any = reused
        if reused is None or not self._is_open(reused, owner):
            # ``Table.__init__`` always raises, so that users cannot create a table.
            table = object.__new__(Table)
        table._attach(self, rows, owner)
        table._stored_models = stored_models
        return table  # type: ignore[no-any-return]

    def _is_open(self, table: object, owner: object) -> bool:
        """Return whether ``table`` is the table that ``owner`` has opened for this field."""
        return type(table) is Table and table._codec is self and table._owner is owner

    def read(self, row_key: bytes, data: bytes) -> Any:
        """Decode the value of a row. Raises ``TypeError``."""
        try:
            return self.value.decode(data)
        except Exception as problem:  # a ``KeyError`` of ``__post_init__`` must not look like a missing key
            item = f"{self.name}[{self.key.decode(row_key)!r}]"
            # The errors of a conversion and of the decoder explain themselves. Others need their class.
            is_explained = isinstance(problem, TypeError | msgspec.ValidationError)
            reason = str(problem) if is_explained else repr(problem)
            raise TypeError(f"the stored item {item} cannot be read: {reason}") from problem

    def writes(self, table: Any, owner: object, stored_models: StoredModels) -> list[Write]:
        """Return the writes that store the changes of a call to this field.

        Args:
            table: The value of the field after the call. This is normally the table that ``owner`` has
                opened. If the call has assigned another mapping instead, that replaces all items.
            stored_models: The Pydantic models that the call has read, which are exempt from validation.

        Raises:
            TypeError, ValueError: An item cannot be stored.
        """
        if not self._is_open(table, owner):
            table = self._replacement(table, owner)
        group = self.group
        codec = self.value
        writes: list[Write] = []
        if table._is_cleared:
            writes.append((group, None, None))  # the key None deletes all rows of the group
        for row_key in table._deleted:
            writes.append((group, row_key, None))  # the value None deletes the row
        # ``_values`` also has the mutable values that were only read, so write just the new and changed ones.
        for row_key, value in table._values.items():
            stored = table._rows.get(row_key)
            # A stored record can have attributes that this version of the class lacks. The codec gets the
            # stored row in order to keep those.
            data = codec.encode(value, stored)
            if stored is None or (data != stored and self._has_changed(value, data, stored)):
                codec.check(value, data, stored_models)  # raises unless it would be read back equal
                writes.append((group, row_key, data))
        return writes

    def _replacement(self, items: object, owner: object) -> Table[Any, Any]:
        """Return a table that was cleared and then filled with ``items``, which a call has assigned to it."""
        if not isinstance(items, Mapping):
            raise TypeError(f"{self.name} is a Table, so it cannot hold a {type(items).__name__}")
        table = self.open(Group(), owner)
        table.clear()  # the table is empty already, but this makes ``writes`` delete the stored rows
        table.update(items)
        return table

    def _has_changed(self, value: Any, data: bytes, stored: bytes) -> bool:
        """Return whether the call has changed ``value``, whose new encoding ``data`` differs from ``stored``.

        Different bytes do not prove a change. For example, a set may be encoded in another order, or a stored
        int may have been read as a float. If such items were written back, a command that only reads a large
        table could exceed the limit on its writes.
        """
        if type(value) in _IMMUTABLE:
            return True  # a table keeps such a value only if the call has assigned it, not if it has read it
        try:
            # Decoding and encoding the stored value gives the bytes that an untouched value would have now.
            unchanged = self.value.decode(stored)
            return self.value.encode(unchanged) != data
        except Exception:  # the call has replaced an item that cannot be read
            return True
