"""Find the references that modules made before a run, as in ``from time import sleep``.

Replacing ``time.sleep`` does not affect them. The search covers the globals of every Python module, the
attributes of its classes, and the default arguments and closures of its functions and methods. It does not
cover other objects, such as a ``functools.partial``.
"""

from __future__ import annotations

import asyncio
import operator
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from ..process.hashes import can_number

__all__ = ["Reference", "References"]

#: Modules that need the real functions, because they run the simulation or the test.
_SKIPPED: Final = (
    "tercet.sim.", "importlib._bootstrap", "_frozen_importlib", "zipimport", "time_machine", "coverage",
    "_pytest", "execnet", "hypothesis.", "trio._core",
)  # fmt: skip
_HEAP_TYPE, _IMMUTABLE_TYPE = 1 << 9, 1 << 8


class Reference(NamedTuple):
    """An attribute whose value is a replaced function, or a tuple or dict that contains one."""

    owner: Any
    name: str


class _Findings(NamedTuple):
    module: ModuleType
    size: int  # of its namespace, which grows while the module is being executed
    references: list[Reference]
    classes: list[type]


def _is_protocol(kind: type, package: str) -> bool:
    """Servers keep these in sets. Numbering all classes of all libraries would slow down every run."""
    return package != "asyncio" and issubclass(kind, asyncio.BaseProtocol)


class References:
    """Searches each module once, for objects whose ``id`` is a key of ``wanted``."""

    def __init__(self, wanted: Mapping[int, object]) -> None:
        self._wanted = wanted
        self._found: dict[str, _Findings] = {}
        # The input and the result of the last search. Most runs import nothing, and need no new search.
        self._modules: list[object] = []
        self._namespaces: list[dict[str, Any]] = []
        self._sizes: list[int] = []
        self._result: tuple[list[Reference], list[type]] = [], []

    def search(self) -> tuple[list[Reference], list[type]]:
        """Return the references in all loaded modules, and the classes that ``hashes`` should number."""
        modules: list[object] = list(sys.modules.values())
        is_same = len(modules) == len(self._modules) and all(map(operator.is_, modules, self._modules))
        if not is_same or list(map(len, self._namespaces)) != self._sizes:
            self._modules = modules
            self._namespaces = [vars(module) for module in modules if type(module) is ModuleType]
            self._sizes, self._result = list(map(len, self._namespaces)), self._search_all()
        return self._result

    def _search_all(self) -> tuple[list[Reference], list[type]]:
        references: list[Reference] = []
        classes: list[type] = []
        for name, module in sys.modules.copy().items():
            if type(module) is not ModuleType:  # attribute access could make a lazy module load
                continue
            found = self._found.get(name)
            if found is None or found.module is not module or found.size != len(module.__dict__):
                found = self._found[name] = self._search_module(name, module)
            references += found.references
            classes += found.classes
        return references, classes

    def _search_module(self, name: str, module: ModuleType) -> _Findings:
        namespace = dict(vars(module))
        found, file = _Findings(module, len(namespace), [], []), namespace.get("__file__") or ""
        if name.startswith(_SKIPPED) or not (file.endswith(".py") or name == "__main__"):
            return found
        package = name.partition(".")[0]
        is_library = package in sys.stdlib_module_names or package == "tercet" or "site-packages" in file
        found.references.extend(self._search_namespace(module, name))
        for value in namespace.values():
            if (
                issubclass(type(value), type)
                and value.__flags__ & (_HEAP_TYPE | _IMMUTABLE_TYPE) == _HEAP_TYPE
            ):
                if vars(value).get("__module__") == name:
                    found.references.extend(self._search_namespace(value, name))
                    if (not is_library or _is_protocol(value, package)) and can_number(value):
                        found.classes.append(value)
        return found

    def _search_namespace(self, owner: Any, module: str) -> Iterator[Reference]:
        wanted = self._wanted
        for name, value in list(vars(owner).items()):
            if type(value) is staticmethod and id(value) not in wanted:
                value = value.__func__
            if id(value) in wanted:
                yield Reference(owner, name)
            elif (
                isinstance(owner, type)
                and type(value) is type
                and value.__qualname__ == f"{owner.__qualname__}.{name}"
            ):
                yield from self._search_namespace(value, module)  # a nested class
            elif type(value) is FunctionType and value.__module__ == module:
                if any(id(default) in wanted for default in value.__defaults__ or ()):
                    yield Reference(value, "__defaults__")
                if any(id(default) in wanted for default in (value.__kwdefaults__ or {}).values()):
                    yield Reference(value, "__kwdefaults__")
                for cell in value.__closure__ or ():  # such as the ``default_factory`` of a dataclass
                    with suppress(ValueError):  # the cell is empty
                        if id(cell.cell_contents) in wanted:
                            yield Reference(cell, "cell_contents")
