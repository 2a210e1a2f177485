"""An undo log with savepoints, for the Python objects that one call changes.

It restores each object in place, so a reference or a loop of the calling command stays valid. A savepoint
copies every mutable object that its roots hold, except in a table. A call may have read thousands of rows,
so a row is copied only when it is accessed, through a ``Journal``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import lru_cache
from operator import is_
from types import MemberDescriptorType
from typing import Any, Final

from ..rows.table import Table
from ..values.codec import FROZEN_DICT
from ..values.records import record_of

_MISSING: Final[Any] = object()
#: The most frequent types that have nothing to restore.
_PRIMITIVES: Final = frozenset({type(None), bool, int, float, str, bytes})


class UndoLog:
    """The steps that undo the changes since the oldest open savepoint."""

    def __init__(self) -> None:
        #: Each step is a function, the object that it restores, and the saved state. The newest is last.
        self._steps: list[tuple[Callable[[Any, Any], object], Any, Any]] = []
        #: By ``id``: the objects that were saved since the last savepoint or rollback.
        self._saved: dict[int, object] = {}
        self._open_savepoints = 0

    @contextmanager
    def savepoint(self, *roots: object) -> Iterator[None]:
        """Restore ``roots`` and all that they hold if the block raises an exception. Blocks may be nested."""
        position = len(self._steps)
        self._open_savepoints += 1
        self._saved = {}
        try:
            self.save(roots)
            yield
        except BaseException:
            while len(self._steps) > position:
                restore, value, state = self._steps.pop()
                restore(value, state)
            self._saved = {}  # their steps are gone, but an enclosing savepoint may need them again
            raise
        finally:
            self._open_savepoints -= 1
            if not self._open_savepoints:
                self._steps.clear()

    def journal(self, items: dict[Any, Any]) -> Journal:
        """Return a replacement for a dict, which a savepoint need not copy."""
        return items if type(items) is Journal else Journal(items, self)

    def save_item(self, journal: Journal, key: object) -> None:
        """Record which object a key has, if any, before that changes."""
        if self._open_savepoints:
            self._steps.append((_restore_item, journal, (key, dict.get(journal, key, _MISSING))))

    def save(self, values: Iterable[object]) -> None:
        """Record the contents of each mutable object in ``values``, at any depth."""
        if not self._open_savepoints:
            return
        pending = list(values)
        while pending:
            value = pending.pop()
            if type(value) not in _PRIMITIVES and id(value) not in self._saved:
                self._saved[id(value)] = value
                pending += self._save_object(value)

    def _save_object(self, value: Any) -> Iterable[object]:
        """Record the contents of one object, and return the objects in it that need saving too."""
        kind: Any = type(value)
        if kind is Table:
            self._save_table(value)
            return ()
        if isinstance(value, dict):
            self._steps.append((_restore_dict, value, value.copy()))
            return value.values()
        if isinstance(value, (list, bytearray)):
            self._steps.append((_restore_sequence, value, value.copy()))
            return value
        if isinstance(value, set):
            self._steps.append((_restore_set, value, value.copy()))
            return value
        if isinstance(value, (tuple, frozenset)):
            return value
        if isinstance(value, FROZEN_DICT):
            return list(value.values())
        if _is_record(kind):
            return self._save_attributes(value)
        return ()

    def _save_attributes(self, value: Any) -> list[object]:
        """Record which object each attribute has, and return those objects."""
        kind: Any = type(value)
        attributes = []
        for slot in _slots_of(kind):
            attribute = getattr(value, slot.__name__, _MISSING)
            self._steps.append((_restore_slot, value, (slot, attribute)))
            attributes.append(attribute)
        if kind.__dictoffset__:
            self._steps.append((_restore_instance_dict, value, vars(value).copy()))
            attributes += vars(value).values()
        return attributes

    def _save_table(self, table: Table[Any, Any]) -> None:
        table._live_values = self.journal(table._live_values)
        table._deleted_keys = self.journal(table._deleted_keys)
        # Otherwise each failing command that scans the table would sort the same new keys again.
        if table._pending_order_changes:
            table._apply_order_changes()
        self._steps.append((_restore_dict, table._pending_order_changes, {}))
        self._save_attributes(table)


class Journal(dict[Any, Any]):
    """A dict that reports to an ``UndoLog``. It overrides the methods that tables and timers use."""

    def __init__(self, items: dict[Any, Any], log: UndoLog) -> None:
        super().__init__(items)
        self._log = log

    def get(self, key: Any, default: Any = None, /) -> Any:
        return self[key] if key in self else default  # noqa: SIM401 (this is ``get``)

    def __getitem__(self, key: Any) -> Any:
        value = super().__getitem__(key)
        self._log.save([value])  # the caller may change it in place
        return value

    def __setitem__(self, key: Any, value: Any) -> None:
        self._log.save_item(self, key)
        super().__setitem__(key, value)

    def pop(self, key: Any, default: Any = None, /) -> Any:
        self._log.save_item(self, key)
        return super().pop(key, default)

    def __deepcopy__(self, memo: dict[int, Any]) -> dict[Any, Any]:
        """Return a plain dict for the copy of a table. That copy shares no object with the original."""
        return deepcopy(self.copy(), memo)


@lru_cache(1024)
def _is_record(kind: Any) -> bool:
    return record_of(kind) is not None


@lru_cache(1024)
def _slots_of(kind: Any) -> list[MemberDescriptorType]:
    """Return the descriptors of a class's slots. They bypass ``__setattr__``, and so any validator."""
    members = [member for base in kind.__mro__ for member in vars(base).values()]
    return [member for member in members if isinstance(member, MemberDescriptorType)]


def _restore_slot(value: object, state: tuple[MemberDescriptorType, object]) -> None:
    slot, attribute = state
    if attribute is _MISSING:
        with suppress(AttributeError):  # it is still unassigned
            slot.__delete__(value)
    else:
        slot.__set__(value, attribute)


def _restore_instance_dict(value: object, attributes: dict[str, Any]) -> None:
    _restore_dict(vars(value), attributes)  # Pydantic's ``validate_assignment`` replaces that dict


def _restore_dict(value: dict[Any, Any], saved: dict[Any, Any]) -> None:
    """Restore the items and their order. Keys that are in place stay there, for a loop over the dict."""
    if not all(map(is_, value, saved)):
        value.clear()
    while len(value) > len(saved):
        value.popitem()
    for key, item in saved.items():  # the ``update`` of a ``Counter`` would add the counts
        value[key] = item


def _restore_sequence(value: list[Any], saved: list[Any]) -> None:
    value[:] = saved


def _restore_set(value: set[Any], saved: set[Any]) -> None:
    """Restore the elements. An unchanged set keeps its order, for a loop over it."""
    for element in value - saved:
        value.remove(element)
    for element in saved - value:
        value.add(element)


def _restore_item(journal: Journal, state: tuple[object, object]) -> None:
    key, item = state
    if item is _MISSING:
        dict.pop(journal, key, None)
    else:
        dict.__setitem__(journal, key, item)
