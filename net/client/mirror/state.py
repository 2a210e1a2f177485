"""``TableState``, one immutable state of a mirror, and the comparison of two states."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from copy import copy
from typing import Any, Final, NoReturn, TypeVar, overload

import msgspec
import trio

from tercet.core.errors import Unavailable
from tercet.core.group import Group
from tercet.net.statemachine.evolution.conversion import split_stamp
from tercet.net.statemachine.evolution.readers import TableFormat, reader_codec
from tercet.net.statemachine.evolution.schema import Mismatch
from tercet.net.statemachine.rows.table import ItemCodec, OrderedItems
from tercet.net.values.round_trip import check_round_trip

from .config import MirrorConfig

K = TypeVar("K")
V = TypeVar("V")
Default = TypeVar("Default")

ROWS_PER_ITERATION: Final = 512
_MISSING: Final[Any] = object()


class TableState(OrderedItems[K, V]):
    """A read-only mapping with the items that a table had after one command. ``Mirror.current`` returns one.

    It never changes, also after its mirror is closed, and any thread may read it. Each read decodes a new
    value, so changing that value harms nothing. It is ordered by key, and has the range views of ``Table``.

    A key or a range outside the mirror's prefix raises ``ValueError``. An item with an enum member that this
    program lacks raises ``Unavailable``; the other items can still be read.

    Example::

        def total_of(customer: str, orders: tercet.TableState[tuple[str, int], int]) -> int:
            return sum(orders.values(prefix=(customer,)))
    """

    __slots__ = ("_config", "_rows")

    def __init__(self, config: MirrorConfig, codec: ItemCodec, rows: Group) -> None:
        self._config = config
        self._codec = codec
        self._rows = rows

    @overload
    def get(self, key: K, /) -> V | None: ...
    @overload
    def get(self, key: K, /, default: V | Default) -> V | Default: ...
    def get(self, key: K, /, default: Any = None) -> Any:
        """Return the value of ``key``, or ``default``."""
        row_key = self._codec.key.encode_for_lookup(key)
        row = self._rows.get(row_key)
        if row is None:
            self._check_prefix(key, row_key)
            return default
        try:
            return self._codec.decode_value(row_key, row)
        except TypeError as error:
            raise _unreadable(self._config, error) from error

    def __getitem__(self, key: K) -> V:
        value = self.get(key, _MISSING)
        if value is _MISSING:
            raise KeyError(key)
        return value

    def __contains__(self, key: object) -> bool:
        row_key = self._codec.key.encode_for_lookup(key)
        self._check_prefix(key, row_key)
        return row_key in self._rows

    def __len__(self) -> int:
        return len(self._rows)

    def __repr__(self) -> str:
        return f"<TableState of {self._config.name} with {len(self):,} items>"

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"a state of {self._config.name} cannot be pickled or copied: use dict(state)")

    def _check_prefix(self, key: object, row_key: bytes) -> None:
        """Raise ``ValueError`` if the mirror cannot know whether the table has a key."""
        config = self._config
        if config.stop and row_key and not config.start <= row_key < config.stop:
            raise ValueError(
                f"{key!r} is outside the prefix {config.prefix!r} of this mirror of {config.name}"
            )

    def _scan(
        self, start: bytes | None, stop: bytes | None, *, reverse: bool, with_values: bool
    ) -> Iterator[tuple[bytes, Any]]:
        config = self._config
        if config.stop and ((start and start >= config.stop) or (stop and stop <= config.start)):
            raise ValueError(
                f"the range is outside the prefix {config.prefix!r} of this mirror of {config.name}"
            )
        rows = self._rows.scan(start, stop, reverse)
        return self._decode_values(rows) if with_values else rows

    def _decode_values(self, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, V]]:
        try:
            for row_key, row in rows:
                yield row_key, self._codec.decode_value(row_key, row)
        except TypeError as error:
            raise _unreadable(self._config, error) from error

    def _decode_key(self, row_key: bytes) -> K:
        try:
            return super()._decode_key(row_key)
        except TypeError as error:
            raise _unreadable(self._config, error) from error


def _unreadable(config: MirrorConfig, reason: Exception) -> Unavailable:
    return Unavailable(f"this program cannot read {config.name} as the active class stores it: {reason}")


def codec_for(config: MirrorConfig, encoded_format: bytes) -> ItemCodec:
    """Return the codec for the rows of a ``TableFormat``. Raises ``Unavailable`` if it could misread them."""
    own = config.definition
    table = msgspec.msgpack.decode(encoded_format, type=TableFormat)
    codec = copy(own.tables[config.field])
    try:
        codec.value = reader_codec(table, own.schema, config.field, codec.value, own.conversions)
    except Mismatch as reason:
        raise _unreadable(config, reason) from None
    return codec


async def changed_keys(old: TableState[K, V] | None, new: TableState[K, V]) -> list[K]:
    """Return the keys that were added, changed or removed, in order. None stands for an empty table."""
    if old is None:
        old = TableState(new._config, new._codec, Group())
    keys: dict[bytes, K] = {}
    for count, row_key in enumerate(_possibly_changed(old, new), 1):
        if row_key not in keys and _has_changed(old, new, row_key):
            keys[row_key] = new._decode_key(row_key)
        if count % ROWS_PER_ITERATION == 0:
            await trio.lowlevel.checkpoint()
    return [keys[row_key] for row_key in sorted(keys)]


def _possibly_changed(old: TableState[K, V], new: TableState[K, V]) -> Iterator[bytes]:
    """Yield the row keys that two states do not share. After a reload, those are all of them."""
    if old._codec is not new._codec:  # a new default can change the value of the same row
        yield from new._rows
    leaves = new._rows.unshared_leaves(old._rows)
    assert leaves is not None
    for leaf in (*leaves[0], *leaves[1]):
        yield from leaf


def _has_changed(old: TableState[K, V], new: TableState[K, V], row_key: bytes) -> bool:
    old_row = old._rows.get(row_key)
    new_row = new._rows.get(row_key)
    if old_row is None or new_row is None:
        return True
    if old._codec is new._codec:
        if old_row == new_row:
            return False
        if split_stamp(old_row)[0] == split_stamp(new_row)[0]:
            return True
    # After a deployment, the cluster rewrites each row with the new defaults. Its value then stays the same.
    try:
        old_value = old._codec.decode_value(row_key, old_row)
        new_value = new._codec.decode_value(row_key, new_row)
    except TypeError:
        return bool(old_row != new_row)
    try:
        check_round_trip(old_value, new_value, "the item")  # unlike ``==``, this compares all attributes
    except TypeError:
        return True
    return False
