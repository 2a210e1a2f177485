"""Save a value and the objects inside it, detect changes to them, and undo those in place."""

from __future__ import annotations

import gc
import operator
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum
from functools import partial
from itertools import chain, count
from types import CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final

from ...engine.origins import has_self_changing_objects
from ..own_code import is_own_class, is_own_globals
from ..state_snapshots import ATOMS, compares_by_value

#: The value of a variable that does not exist, or of an empty cell or slot.
ABSENT: Final = object()
#: A value with more references is not restored, because it would be compared whenever another process runs.
_REFERENCES_MAX: Final = 5000
_CONTAINERS: Final = (dict, OrderedDict, defaultdict, Counter, list, deque, set)
#: A library's object with one of these methods holds data, as a queue or an iterator does.
_COLLECTION_METHODS: Final = ("__len__", "__next__", "qsize")


class References:
    """The objects that some objects refer to now. Comparing them needs no Python loop."""

    def __init__(self, objects: Iterable[Any]) -> None:
        self._objects = list(objects)
        self._dicts = [value for value in self._objects if issubclass(type(value), dict)]
        self._sized = [value for value in self._objects if type(value) in _CONTAINERS]
        self._without_references = [
            value for value in self._objects if type(value) in (bytearray, array, count)
        ]
        self._references = self._list_references()
        self._summary = self._summarize()

    def _list_references(self) -> list[object]:
        # The garbage collector skips the keys of a dictionary if all are strings.
        return [*gc.get_referents(*self._objects), *chain.from_iterable(map(dict.keys, self._dicts))]

    def _summarize(self) -> list[object]:
        return [*map(len, self._sized), *map(repr, self._without_references)]

    def have_changed(self) -> bool:
        references = self._list_references()
        if len(references) != len(self._references) or self._summarize() != self._summary:
            return True
        return not all(map(operator.is_, references, self._references))


class Contents:
    """A value, with the present contents of the mutable objects in it.

    Attributes:
        parts: By ``id``, each of those objects and what it holds.
        resources: The ``id`` of each object that is no data, such as a socket, a lock or a metric.
        is_restorable: False if the value is too large, or has a collection whose internals are unknown.
    """

    def __init__(self, value: object) -> None:
        self.value = value
        self.parts: dict[int, tuple[Any, list[Any]]] = {}
        self.resources: set[int] = set()
        self.is_restorable = True
        pending = [value]
        for _ in range(_REFERENCES_MAX):
            if not pending:
                break
            item = pending.pop()
            if type(item) not in ATOMS and id(item) not in self.parts:
                pending += self._add(item)
        if pending:
            self.is_restorable = False
        self._references = References(part for part, _ in self.parts.values())

    def _add(self, value: Any) -> Iterable[object]:
        """Record an object, and return those in it."""
        kind = type(value)  # ``isinstance`` would evaluate a lazy proxy
        if value is ABSENT or issubclass(kind, (type, ModuleType, Enum, *ATOMS)):
            return ()
        if kind is FunctionType:
            if not is_own_globals(value.__globals__):
                return ()
            return (value.__defaults__, value.__kwdefaults__, value.__closure__, vars(value))
        if kind in (MethodType, partial, staticmethod, classmethod) or issubclass(kind, tuple | frozenset):
            return gc.get_referents(value)
        if kind is CellType or _is_plain(kind):
            items = _items_of(value)
            self.parts[id(value)] = (value, items)
            return [*items, *_attribute_dicts(value)]
        if _is_collection(kind):
            self.is_restorable = False
            self.parts[id(value)] = (value, [])
            return [*_attribute_dicts(value), *gc.get_referents(value)]
        if not compares_by_value(kind):
            self.resources.add(id(value))
        return ()

    def has_changed(self) -> bool:
        return self._references.have_changed()

    def restore(self) -> None:
        """Give each part its saved contents. No method of the user's classes is called."""
        for part, items in self.parts.values():
            _refill(part, items)
        # A refilled set or dictionary may list its items in another order.
        self._references = References(part for part, _ in self.parts.values())


def _is_plain(kind: type) -> bool:
    """Return whether all state of an object is in its attributes and the items of a built-in container."""
    if hasattr(kind, "__del__"):  # a saved reference would delay its finalizer
        return False
    if is_own_class(kind):
        libraries = (base for base in kind.__mro__ if not is_own_class(base))
        return all(base in _CONTAINERS or not _has_items(base) for base in libraries)
    return kind in _CONTAINERS or kind is SimpleNamespace


def _has_items(kind: type) -> bool:
    """Return whether a base class stores items, and is not merely an interface such as ``Mapping``."""
    return _is_collection(kind) and kind.__module__ not in ("collections.abc", "typing")


def _is_collection(kind: type) -> bool:
    has_method = any(hasattr(kind, name) for name in _COLLECTION_METHODS)
    return has_method and kind is not range and not has_self_changing_objects(kind.__module__)


def _attribute_dicts(value: object) -> list[object]:
    with suppress(AttributeError, TypeError):
        return [object.__getattribute__(value, "__dict__")]
    return []


def _slots_of(kind: type) -> list[MemberDescriptorType]:
    members = (member for base in kind.__mro__ if is_own_class(base) for member in vars(base).values())
    return [member for member in members if type(member) is MemberDescriptorType]


def _container_of(kind: type) -> Any:
    """Return the built-in container whose methods read and change the items of a class, or None."""
    return next((base for base in (OrderedDict, dict, list, deque, set) if issubclass(kind, base)), None)


def _items_of(value: Any) -> list[Any]:
    """Return the values of the slots of an object, followed by its items. Those of a dictionary are pairs."""
    if type(value) is CellType:
        return gc.get_referents(value) or [ABSENT]
    items = []
    for slot in _slots_of(type(value)):
        try:
            items.append(slot.__get__(value))
        except AttributeError:
            items.append(ABSENT)
    container = _container_of(type(value))
    if container is not None:
        items += container.items(value) if issubclass(container, dict) else container.__iter__(value)
    return items


def _refill(value: Any, items: list[Any]) -> None:
    """Undo the changes since ``_items_of`` has returned ``items``."""
    slots: list[Any] = [CellType.cell_contents] if type(value) is CellType else _slots_of(type(value))
    for slot, item in zip(slots, items, strict=False):
        if item is ABSENT:
            with suppress(AttributeError):
                slot.__delete__(value)
        else:
            with suppress(AttributeError):  # the slot is read-only
                slot.__set__(value, item)
    container = _container_of(type(value))
    if container is None:
        return
    container.clear(value)
    members = items[len(slots) :]
    if issubclass(container, dict):
        for key, item in members:
            container.__setitem__(value, key, item)
    elif container is set:
        set.update(value, members)
    else:
        container.extend(value, members)
