"""Give each command its own registries of pybind11 and nanobind.

The extension modules that are built with one of them share a registry of C++ classes, and fail if a class is
registered twice. A module looks the registry up in a dictionary of the interpreter when it is imported, and
creates one if there is none. So it is enough to hide the entries of other processes.
"""

from __future__ import annotations

import builtins
import ctypes
from typing import Any, Final, NamedTuple

_KEY_PREFIXES: Final = ("__pybind11_", "__nb_internals_")


def _interpreter_dictionary() -> dict[Any, Any]:
    """Return the dictionary in which extension modules keep their state for the whole interpreter."""
    get_interpreter = ctypes.PYFUNCTYPE(ctypes.c_void_p)(("PyInterpreterState_Get", ctypes.pythonapi))
    prototype = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_void_p)
    get_dictionary = prototype(("PyInterpreterState_GetDict", ctypes.pythonapi))
    # The function returns a borrowed reference, so its result cannot be declared as ``py_object``.
    dictionary: dict[Any, Any] = ctypes.cast(get_dictionary(get_interpreter()), ctypes.py_object).value
    return dictionary


#: pybind11 2 keeps its registry among the built-in names, unless Python is 3.12 or later.
_NAMESPACES: Final = (_interpreter_dictionary(), vars(builtins))
#: Freeing an entry can free its registry, which the modules still use. They are never unloaded.
_immortal_values: dict[int, object] = {}


class RegistryEntry(NamedTuple):
    """An item that has been removed from a dictionary of the interpreter."""

    namespace: dict[Any, Any]
    key: str
    value: object


class Registries:
    """Removes and restores the registries at each switch of processes."""

    def __init__(self) -> None:
        #: The length of each of ``_NAMESPACES`` when the running process got its turn. None if it had a
        #: registry at that time.
        self._lengths_without_registry: list[int] | None = None

    def remove(self) -> list[RegistryEntry]:
        """Remove the registries of the running process from the interpreter, and return them."""
        # This shortcut saves most searches. A process that had no registry when it got its turn is assumed to
        # have none now, unless it has changed the length of a dictionary.
        still_has_no_registry = list(map(len, _NAMESPACES)) == self._lengths_without_registry
        if still_has_no_registry:
            return []
        entries = []
        for namespace in _NAMESPACES:
            for key in list(namespace):
                if isinstance(key, str) and key.startswith(_KEY_PREFIXES):
                    value = namespace.pop(key)
                    _immortal_values[id(value)] = value
                    entries.append(RegistryEntry(namespace, key, value))
        return entries

    def restore(self, entries: list[RegistryEntry]) -> None:
        """Put back what ``remove`` has returned."""
        for namespace, key, value in entries:
            namespace[key] = value
        self._lengths_without_registry = None if entries else list(map(len, _NAMESPACES))
