"""The stored form of a presence table, which has the token of each served key of a class.

Its items are those of an ordinary ``Table[str, int]``, so every reader of tables can read it. Only the leader
writes them, together with a ``Cursor`` that tells which changes of the key-value store they cover.
"""

from __future__ import annotations

from typing import Any, NoReturn

import msgspec

from tercet.core.group import Group

from ...values.codec import StoredModels
from .layout import Write
from .table import ItemCodec, ReadOnlyTable, Table


class Cursor(msgspec.Struct, frozen=True, array_like=True):
    """How far a presence table has followed the keys of a class. It is stored in ``NAME/presence``.

    A *reconciliation* compares the table with the served keys, because earlier changes are unknown. It first
    visits the items of the table, and then the rows of the instances.
    """

    service: str  # the name of the class
    revision: int  # that of the first change that the table does not cover
    position: int = 0  # of that change, among those of its revision
    next_item: bytes | None = None  # the row key at which a reconciliation continues; None: it has seen all
    next_instance: bytes | None = None  # likewise, as a key of the store

    @property
    def is_reconciling(self) -> bool:
        """Whether a reconciliation is unfinished."""
        return self.next_instance is not None


def _read_only_error(field: str) -> TypeError:
    return TypeError(
        f"{field} is a presence table, which only db.serve changes: keep other data in another table, and "
        "call set_presence in a unit test"
    )


class PresenceTable(ReadOnlyTable[str, int]):
    """A presence table, in any call."""

    __slots__ = ()

    def _reject_change(self, *_args: Any, **_named: Any) -> NoReturn:
        raise _read_only_error(self._codec.name)

    __setitem__ = __delitem__ = clear = pop = popitem = update = setdefault = _reject_change

    def _empty_copy(self) -> Table[str, int]:
        return object.__new__(PresenceTable)  # a copy of an instance in a unit test is read-only too


class PresenceCodec(ItemCodec):
    """The codec of a presence table. It opens the table read-only, and rejects an assignment to its field."""

    def open(
        self, rows: Group, owner: object, reused: object = None, stored_models: StoredModels | None = None,
        table_class: type[Table[Any, Any]] = Table,
    ) -> Table[Any, Any]:  # fmt: skip
        """As in ``ItemCodec``, but ignore ``table_class``."""
        return super().open(rows, owner, reused, stored_models, PresenceTable)

    def _is_own_table(self, table: object, owner: object) -> bool:
        return type(table) is PresenceTable and table._codec.name == self.name

    def writes(self, table: Any, owner: object, stored_models: StoredModels) -> list[Write]:
        """Return no writes. Raises ``TypeError`` if the call has assigned another value to the field."""
        if not self._is_own_table(table, owner):
            raise _read_only_error(self.name)
        return []

    def row_key(self, key: str) -> bytes | None:
        """Return the row key of a served key; None if it is too long for a table."""
        try:
            return self.key.encode_for_insert(key)
        except ValueError:
            return None

    def row(self, token: int | None) -> bytes | None:
        """Return the stored value of a token; None for None, which stands for a key that is not served."""
        return None if token is None else self.value.encode(token)
