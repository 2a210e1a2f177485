"""Detect that a variable of the user's code differs in a worker, or that a run has changed it there."""

from __future__ import annotations

import gc
import io
import itertools
import operator
import random
import sys
import zlib
from array import array
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from datetime import date, timedelta
from decimal import Decimal
from functools import partial
from pathlib import PurePath
from queue import SimpleQueue
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final

from ..engine.origins import ORIGINS, TESTED, has_self_changing_objects
from ..testbed.own_code import is_own_file

_CONTAINERS: Final = (
    list,
    tuple,
    set,
    frozenset,
    deque,
    SimpleQueue,
    CellType,
    MethodType,
    BuiltinMethodType,
    partial,
)
#: Equal values of these types have the same ``repr`` in every process.
_SCALARS: Final = (str, bytes, float, Decimal, range, date, timedelta, PurePath)
_CHECKSUM_DEPTH_MAX: Final = 8  # references from a variable; this also ends cycles


def is_own_module(name: str) -> bool:
    """Return whether a loaded module is the user's own code."""
    if ORIGINS[name] != TESTED or name.startswith(("__", "_sysconfigdata")):  # ``__main__`` is pytest
        return False
    path = _attributes(sys.modules.get(name)).get("__file__")
    return isinstance(path, str) and is_own_file(name, path)


def own_modules() -> set[str]:
    """Return the names of the user's loaded modules. The first call is slow, and fills a cache."""
    return set(filter(is_own_module, list(sys.modules)))


def variable_checksums(parameters: Mapping[str, object]) -> dict[str, int]:
    """Return a checksum for each of the test's parameters and each variable of the user's modules, by name.

    It depends on neither addresses nor the hash seed. Of a library's object, it covers only the type.
    """
    modules = own_modules()
    known: dict[tuple[int, int], tuple[object, int]] = {}  # holds each object, so that its ID is not reused

    def checksum(value: object, depth: int) -> int:
        key = (id(value), depth)
        if key not in known:
            text, parts = _describe(value, modules)
            checksums = [checksum(part, depth + 1) for part in parts if depth < _CHECKSUM_DEPTH_MAX]
            if not issubclass(type(value), list | tuple | deque):
                checksums.sort()
            known[key] = (value, zlib.crc32(f"{text!a}{checksums}".encode()))
        return known[key][1]

    values = {f"the parameter {name}": value for name, value in parameters.items()}
    for module in sorted(modules):
        values |= {f"{module}.{name}": value for name, value in _variables(sys.modules[module]).items()}
    return {name: checksum(value, 0) for name, value in values.items()}


def _describe(value: Any, modules: set[str]) -> tuple[str, list[object]]:
    """Return the text and the parts that make up a value's checksum. ``modules`` are the user's."""
    kind = type(value)
    if issubclass(kind, int):
        return hex(value), []  # ``repr`` limits the number of digits
    if issubclass(kind, _SCALARS):
        return repr(value), []
    if issubclass(kind, dict):
        return kind.__name__, list(dict.items(value))
    for container in (list, tuple, deque, set, frozenset):
        if issubclass(kind, container):  # the ``__iter__`` of a subclass may have side effects
            return kind.__name__, list(container.__iter__(value))
    if kind is FunctionType:
        return f"{value.__qualname__}:{value.__code__.co_firstlineno}", []
    owner = value if issubclass(kind, type) else kind
    if owner.__module__ not in modules and kind is not SimpleNamespace:
        return owner.__name__, []
    if not kind.__dictoffset__:  # it has only slots
        return owner.__name__, gc.get_referents(value)
    return owner.__name__, list(_variables(value).items())


class Variables:
    """A snapshot of the objects that the user's modules and ``arguments`` refer to, directly or not."""

    def __init__(self, arguments: Iterable[object]) -> None:
        self._modules = set(sys.modules)
        self._own_modules = own_modules()
        #: By ID, each object with the name of a variable that leads to it, and its contents.
        self._objects: dict[int, tuple[object, str, list[object]]] = {}
        pending = deque(("an argument or a fixture", value) for value in arguments)
        for name in sorted(self._own_modules):
            module = sys.modules[name]
            pending.append((f"a variable of {name}", module))
            pending += ((f"{name}.{key}", value) for key, value in _variables(module).items())
        while pending:
            name, value = pending.popleft()
            if id(value) not in self._objects and type(value) not in (str, bytes, int, float):
                contents = self._contents(value)
                self._objects[id(value)] = (value, name, contents)
                pending += ((name, item) for item in contents)

    def find_change(self) -> str | None:
        """Return the name of a variable that has changed since the snapshot, or None."""
        for value, name, old in self._objects.values():
            new = self._contents(value)
            if len(old) != len(new) or not all(map(operator.is_, old, new)):
                return name
        imported = filter(is_own_module, sys.modules.keys() - self._modules)
        return min((f"sys.modules[{name!r}]" for name in imported), default=None)

    def _contents(self, value: Any) -> list[object]:
        """Return the objects that ``value`` holds. They stay identical until it changes."""
        kind = type(value)  # ``isinstance`` would evaluate a lazy proxy
        if issubclass(kind, dict):
            return [*dict.keys(value), *dict.values(value)]
        if kind in (bytearray, array, itertools.count):
            return [sys.intern(repr(value))]
        if kind.__module__ in ("builtins", "itertools") and issubclass(kind, Iterator):
            return [sys.intern(str(operator.length_hint(value))), *gc.get_referents(value)]
        # Each run seeds the generator behind the functions of ``random``, but no other one.
        if kind is random.Random and value is not vars(random)["_inst"]:
            return [sys.intern(repr(value.getstate()))]
        if kind in (io.StringIO, io.BytesIO):
            return [value.closed or sys.intern(repr(value.getvalue()))]
        contents = list(_variables(value).values())
        if issubclass(kind, ModuleType):
            return contents if _attributes(value).get("__name__") in self._own_modules else []
        if issubclass(kind, type | FunctionType):
            if value.__module__ not in self._own_modules:
                return []
            if kind is FunctionType:
                contents += [value.__closure__, value.__defaults__, value.__kwdefaults__]
            return contents
        if has_self_changing_objects(kind.__module__):
            return []
        if issubclass(kind, _CONTAINERS) or kind.__module__ in self._own_modules:  # it may have slots
            return gc.get_referents(value)
        return contents


def _attributes(value: object) -> dict[str, object]:
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError):
        return {}


def _variables(value: object) -> dict[str, object]:
    """Return the attributes without special ones, in which Python and libraries keep their caches."""
    return {name: item for name, item in _attributes(value).items() if not str(name).endswith("__")}
