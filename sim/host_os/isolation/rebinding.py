"""Find the references that modules made before a run, as in ``from time import sleep``.

Replacing ``time.sleep`` does not affect them. The search covers the globals of every Python module, the
attributes of its classes, and the default arguments and closures of its functions and methods. In the code
under test, it also covers the small dictionaries and the objects in such variables. It does not cover other
containers, or a ``functools.partial``.

The same pass collects the classes whose instances should get a deterministic hash from ``process.hashes``,
instead of one from their address. Otherwise a set of them would have another order in each run.
"""

from __future__ import annotations

import asyncio
import operator
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from ...engine.origins import ORIGINS, TESTED, is_user_code, keeps_real_functions
from ..process.hashes import can_number

# Bits of ``type.__flags__``
_IMMUTABLE_TYPE: Final = 1 << 8
_HEAP_TYPE: Final = 1 << 9
#: A larger dictionary is data, and no table of functions.
_TABLE_ITEMS_MAX: Final = 50


class Reference(NamedTuple):
    """An attribute whose value is a replaced function, or a tuple or dict that contains one."""

    owner: Any  # if this is a ``dict``, the reference is its item with the key ``name``
    name: Any


class SearchResult(NamedTuple):
    """The result of searching all loaded modules."""

    references: list[Reference]
    classes: list[type]  # those whose instances should get deterministic hashes; see ``hashes``


class _ModuleFindings(NamedTuple):
    """The result of searching one module."""

    module: ModuleType
    size: int  # of its namespace, which grows while the module is being executed
    references: list[Reference]
    classes: list[type]

    def is_outdated_for(self, module: ModuleType) -> bool:
        """Return whether ``module`` is not the one that was searched, or has gained or lost globals."""
        return self.module is not module or self.size != len(module.__dict__)


def _needs_stable_hash(kind: type, module: str, file: str) -> bool:
    """Return whether the instances of a class should get hashes that do not depend on their addresses.

    That costs time in every run. So it is done only for the user's own classes, and for the asyncio protocols
    of libraries, which servers keep in sets.

    Args:
        module: The name of the module that defines the class.
        file: The path of that module.
    """
    package = module.partition(".")[0]
    if not is_user_code(module, file):
        is_protocol_outside_asyncio = package != "asyncio" and issubclass(kind, asyncio.BaseProtocol)
        if not is_protocol_outside_asyncio:
            return False
    return can_number(kind)  # whether its ``__hash__`` can be replaced


def _is_mutable_class(value: Any) -> bool:
    """Return whether ``value`` is a class whose attributes can be replaced, unlike a built-in type."""
    if not issubclass(type(value), type):  # ``isinstance`` could make a lazy object load
        return False
    is_heap_type = bool(value.__flags__ & _HEAP_TYPE)
    is_immutable = bool(value.__flags__ & _IMMUTABLE_TYPE)
    return is_heap_type and not is_immutable


class ReferenceFinder:
    """Finds the references to a set of objects in all loaded modules. It searches each module only once.

    Args:
        wanted: The objects, by their ``id``.
    """

    def __init__(self, wanted: Mapping[int, object]) -> None:
        self._wanted_by_id = wanted
        self._findings_by_module: dict[str, _ModuleFindings] = {}
        # The input and the result of the last search. Most runs import nothing, and need no new search.
        self._last_modules: list[object] = []  # the values of ``sys.modules``
        self._last_namespaces: list[dict[str, Any]] = []
        self._last_namespace_sizes: list[int] = []
        self._last_result = SearchResult([], [])

    def search(self) -> SearchResult:
        """Return the references in all loaded modules, and the classes that need deterministic hashes."""
        modules: list[object] = list(sys.modules.values())
        if not self._is_same_as_last_search(modules):
            self._last_modules = modules
            self._last_namespaces = [vars(module) for module in modules if type(module) is ModuleType]
            # Measure before the search, so that a module which grows meanwhile is searched again next time.
            sizes = list(map(len, self._last_namespaces))
            self._last_result = self._search_all()
            self._last_namespace_sizes = sizes
        return self._last_result

    def _is_same_as_last_search(self, modules: list[object]) -> bool:
        """Return whether the last search saw the same modules, each with the same number of globals."""
        if len(modules) != len(self._last_modules):
            return False
        if not all(map(operator.is_, modules, self._last_modules)):
            return False
        return list(map(len, self._last_namespaces)) == self._last_namespace_sizes

    def _search_all(self) -> SearchResult:
        """Search the modules that are new or have grown, and combine the findings of all modules."""
        result = SearchResult([], [])
        for name, module in sys.modules.copy().items():
            if type(module) is not ModuleType:  # attribute access could make a lazy module load
                continue
            findings = self._findings_by_module.get(name)
            if findings is None or findings.is_outdated_for(module):
                findings = self._search_module(name, module)
                self._findings_by_module[name] = findings
            result.references.extend(findings.references)
            result.classes.extend(findings.classes)
        return result

    def _search_module(self, name: str, module: ModuleType) -> _ModuleFindings:
        """Find the references to the wanted objects in one module, and its classes that need stable hashes.

        The result is empty for a module that is not written in Python, or that must keep the real functions.
        """
        namespace = dict(vars(module))
        findings = _ModuleFindings(module, size=len(namespace), references=[], classes=[])
        file = namespace.get("__file__") or ""
        is_python = file.endswith(".py") or name == "__main__"
        if keeps_real_functions(name) or not is_python:
            return findings

        findings.references.extend(self._search_namespace(module, name))
        for value in namespace.values():
            # An imported class is searched with the module that defines it.
            if not _is_mutable_class(value) or vars(value).get("__module__") != name:
                continue
            findings.references.extend(self._search_namespace(value, name))
            if _needs_stable_hash(value, name, file):
                findings.classes.append(value)
        return findings

    def _search_namespace(self, owner: Any, module: str) -> Iterator[Reference]:
        """Yield the places in a module or class that refer to a wanted object, such as ``time.sleep``.

        The search also enters the functions that ``owner`` defines and, if it is a class, its nested classes.

        Args:
            module: The name of the module that is or defines ``owner``.
        """
        wanted = self._wanted_by_id
        for name, value in list(vars(owner).items()):
            # Look inside a static method, unless the wrapper itself is one of the wanted objects.
            if type(value) is staticmethod and id(value) not in wanted:
                value = value.__func__
            if id(value) in wanted:
                yield Reference(owner, name)
            elif isinstance(owner, type) and type(value) is type:
                # A class attribute can also refer to a class from elsewhere, and thus lead in a circle.
                is_nested_class = value.__qualname__ == f"{owner.__qualname__}.{name}"
                if is_nested_class:
                    yield from self._search_namespace(value, module)
            elif type(value) is FunctionType and value.__module__ == module:  # it is not imported
                yield from self._search_function(value)
            elif ORIGINS[module] == TESTED and not str(name).startswith("__"):
                yield from self._search_table(value)

    def _search_table(self, value: Any) -> Iterator[Reference]:
        """Yield the references in a dictionary or an object's attributes, and in the dictionaries there.

        For example, NumPy has an object with the attribute ``{None: open}``.
        """
        table = value
        if type(value) is not dict:
            if not type(value).__dictoffset__ or issubclass(type(value), type | ModuleType | FunctionType):
                return
            try:
                table = object.__getattribute__(value, "__dict__")  # ``vars`` could make a lazy object load
            except (AttributeError, TypeError):
                return
        if type(table) is not dict or len(table) > _TABLE_ITEMS_MAX:
            return
        for candidate in (table, *table.values()):
            if type(candidate) is dict and len(candidate) <= _TABLE_ITEMS_MAX:
                keys = [key for key, item in candidate.items() if id(item) in self._wanted_by_id]
                yield from (Reference(candidate, key) for key in keys if key != "__wrapped__")

    def _search_function(self, function: FunctionType) -> Iterator[Reference]:
        """Yield the references in the default arguments and the closure of a function."""
        wanted = self._wanted_by_id
        defaults = function.__defaults__ or ()
        if any(id(default) in wanted for default in defaults):
            yield Reference(function, "__defaults__")
        keyword_defaults = function.__kwdefaults__ or {}
        if any(id(default) in wanted for default in keyword_defaults.values()):
            yield Reference(function, "__kwdefaults__")
        for cell in function.__closure__ or ():  # such as the ``default_factory`` of a dataclass
            with suppress(ValueError):  # the cell is empty
                if id(cell.cell_contents) in wanted:
                    yield Reference(cell, "cell_contents")
