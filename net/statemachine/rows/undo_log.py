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

from ...values.parts import FROZEN_DICT
from ...values.records import record_of
from .table import Table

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
            for restore, value, state in reversed(self._steps[position:]):
                restore(value, state)
            del self._steps[position:]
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
        saved = self._saved
        pending = list(values)
        for value in pending:  # the loop appends the objects that it finds
            kind: Any = type(value)
            if kind not in _PRIMITIVES and id(value) not in saved:
                saved[id(value)] = value
                pending += _saver_of(kind)(self, value)

    # Each of these records the contents of one object, and returns the objects in it that need saving too.

    def _save_dict(self, value: dict[Any, Any]) -> Iterable[object]:
        self._steps.append((_restore_dict, value, value.copy()))
        return value.values()

    def _save_sequence(self, value: list[Any]) -> Iterable[object]:
        self._steps.append((_restore_sequence, value, value.copy()))
        return value

    def _save_set(self, value: set[Any]) -> Iterable[object]:
        self._steps.append((_restore_set, value, value.copy()))
        return value

    def _save_instance_dict(self, value: object) -> Iterable[object]:
        attributes = value.__dict__.copy()
        self._steps.append((_restore_instance_dict, value, attributes))
        return attributes.values()

    def _save_slots(self, value: object) -> Iterable[object]:
        kind: Any = type(value)
        attributes = [getattr(value, slot.__name__, _MISSING) for slot in _slots_of(kind)]
        self._steps.append((_restore_slots, value, attributes))
        if kind.__dictoffset__:
            return [*attributes, *self._save_instance_dict(value)]
        return attributes

    def _save_table(self, table: Table[Any, Any]) -> Iterable[object]:
        table._live_values = self.journal(table._live_values)
        table._deleted_keys = self.journal(table._deleted_keys)
        # Otherwise each failing command that scans the table would sort the same new keys again.
        if table._pending_order_changes:
            table._apply_order_changes()
        self._save_dict(table._pending_order_changes)
        self._save_slots(table)
        return ()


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
def _saver_of(kind: Any) -> Callable[[UndoLog, Any], Iterable[object]]:
    """Return the function that saves the instances of a class."""
    if kind is Table:
        return UndoLog._save_table
    if issubclass(kind, dict):
        return UndoLog._save_dict
    if issubclass(kind, list | bytearray):
        return UndoLog._save_sequence
    if issubclass(kind, set):
        return UndoLog._save_set
    if issubclass(kind, tuple | frozenset):
        return lambda _, value: value
    if issubclass(kind, FROZEN_DICT):
        return lambda _, value: value.values()
    if record_of(kind) is None:
        return lambda *_: ()
    has_only_dict = kind.__dictoffset__ and not _slots_of(kind)
    return UndoLog._save_instance_dict if has_only_dict else UndoLog._save_slots


@lru_cache(1024)
def _slots_of(kind: Any) -> list[MemberDescriptorType]:
    """Return the descriptors of a class's slots. They bypass ``__setattr__``, and so any validator."""
    members = [member for base in kind.__mro__ for member in vars(base).values()]
    return [member for member in members if isinstance(member, MemberDescriptorType)]


def _restore_slots(value: object, attributes: list[object]) -> None:
    kind: Any = type(value)
    for slot, attribute in zip(_slots_of(kind), attributes, strict=True):
        if attribute is _MISSING:
            with suppress(AttributeError):  # it is still unassigned
                slot.__delete__(value)
        else:
            slot.__set__(value, attribute)


def _restore_instance_dict(value: object, attributes: dict[str, Any]) -> None:
    current = value.__dict__  # Pydantic's ``validate_assignment`` may have replaced it
    current.clear()
    current.update(attributes)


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
