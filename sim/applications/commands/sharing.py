"""What the commands of a run share with the test, and how they keep their changes of it to themselves.

The rule: a command has its own copy of every module, except for the standard library, the simulator with
the packages that it is built on, and the packages that the test names.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

#: The value of an attribute that does not exist.
MISSING: Final[Any] = object()
#: The packages of the standard library whose state is the configuration of one process.
_PRIVATE_STANDARD_PACKAGES: Final = frozenset({"logging", "multiprocessing"})
#: It is private too, because it builds on ``multiprocessing``.
_PROCESS_POOL: Final = "concurrent.futures.process"
#: The simulator and the test runner. ``typing_extensions`` has no state, and changes ``typing``.
_INFRASTRUCTURE: Final = frozenset(
    {
        "tercet",
        "trio",
        "outcome",
        "sniffio",
        "msgspec",
        "time_machine",
        "_time_machine",
        "hypothesis",
        "pytest",
        "_pytest",
        "pluggy",
        "coverage",
        "typing_extensions",
    }
)
_HEAP_TYPE: Final = 1 << 9  # in ``__flags__``; a class without it is static, and cannot be changed


class SharedNames:
    """The names of the shared modules. ``packages`` are top-level names that the test adds."""

    def __init__(self, packages: Iterable[str] = ()) -> None:
        self._packages = (
            (sys.stdlib_module_names - _PRIVATE_STANDARD_PACKAGES) | _INFRASTRUCTURE | frozenset(packages)
        )

    def __contains__(self, module: object) -> bool:
        if not isinstance(module, str) or module == _PROCESS_POOL:
            return False
        package, _, _ = module.partition(".")
        return package in self._packages

    def has_code_of(self, function: Callable[..., object]) -> bool:
        """Return whether a shared module defines ``function``, which may be a partial or a bound method."""
        if type(function) is partial:
            return self.has_code_of(function.func)
        if type(function) is MethodType:
            return self.has_code_of(function.__func__)
        return _defining_module(function) in self


class Attribute(NamedTuple):
    """An attribute of a module, a class or another object with a ``__dict__``."""

    owner: Any
    name: str

    def get(self) -> Any:
        """Return the owner's own value, or ``MISSING``."""
        return vars(self.owner).get(self.name, MISSING)

    def set(self, value: Any) -> None:
        """Set the value, or remove it if it is ``MISSING``. No hook of the owner runs."""
        # Call the built-in methods directly, to bypass a ``__setattr__`` of the owner's class or metaclass.
        base: Any = type if isinstance(self.owner, type) else object
        if value is not MISSING:
            base.__setattr__(self.owner, self.name, value)
        elif self.name in vars(self.owner):
            base.__delattr__(self.owner, self.name)


class Setting(NamedTuple):
    """State of the interpreter that only functions can reach, with the same two methods as ``Attribute``."""

    get: Callable[[], Any]
    set: Callable[[Any], object]


def contents_of(table: dict[Any, Any]) -> Setting:
    """Return the setting for the items of a dictionary that C code refers to."""

    def replace_items(items: dict[Any, Any]) -> None:
        table.clear()
        table.update(items)

    return Setting(table.copy, replace_items)


class _Snapshot(NamedTuple):
    """The attributes of a shared module or class."""

    owner: Any
    current: Mapping[str, Any]  # its live ``__dict__``
    saved: dict[str, Any]  # the attributes that all processes see


class SharedNamespaces:
    """Finds the objects that a command has stored in the modules and classes of the standard library.

    Sentry wraps ``http.client``, and zope.interface marks every base class that it meets. Another process
    must not find such an object, because it belongs to a different copy of its package.
    """

    def __init__(self, shared: SharedNames) -> None:
        self._shared = shared
        #: The saved attributes of the shared modules and classes. A comparison reveals a command's patches.
        self._snapshots: list[_Snapshot] = []
        #: The names of the modules that have a snapshot.
        self._watched: set[str] = set()

    def watch(self, modules: Mapping[str, Any]) -> None:
        """Take a snapshot of each new standard library module that the commands share, and of its classes.

        A later comparison with the snapshot reveals the objects that a command has stored there.
        """
        for name in modules.keys() - self._watched:
            self._watched.add(name)
            module = modules[name]
            is_standard = name.partition(".")[0] in sys.stdlib_module_names
            # ``sys.modules`` can also hold None, and objects that only imitate a module.
            if is_standard and name in self._shared and type(module) is ModuleType:
                # ``vars(owner)`` is a live view, so ``current`` follows later changes, whereas ``saved`` is a
                # copy.
                for owner in (module, *_mutable_classes_of(module, name)):
                    self._snapshots.append(_Snapshot(owner, current=vars(owner), saved=dict(vars(owner))))

    def private_changes(self, ignored: Collection[object]) -> dict[Attribute, Any]:
        """Find the changes to the standard library that only the running command may see.

        Those are the attributes that now hold an object of one of its private modules, and those that it has
        deleted from a class. All other changes are harmless to other processes, and update the snapshots.

        Args:
            ignored: The attributes to skip, because the command already has values of its own for them.

        Returns:
            For each such attribute, its value before the change, which the other processes must keep seeing.
        """
        old_values: dict[Attribute, Any] = {}
        for snapshot in filter(_has_changed, self._snapshots):
            old_values |= self._private_removals(snapshot, ignored)
            old_values |= self._private_assignments(snapshot, ignored)
        return old_values

    def _private_removals(self, snapshot: _Snapshot, ignored: Collection[object]) -> dict[Attribute, Any]:
        """Return the old value of each attribute that the running command has deleted from a shared class.

        Other processes must keep seeing those values. An attribute that it has deleted from a module is not
        returned: that deletion applies to all processes, so this drops the attribute from the snapshot.

        Args:
            snapshot: A shared class or module (``owner``), with its earlier and its current attributes.
            ignored: The attributes to skip, because the command already has values of its own for them.
        """
        old_values = {}
        deleted_names = snapshot.saved.keys() - snapshot.current.keys()
        for name in deleted_names:
            attribute = Attribute(snapshot.owner, name)
            if attribute in ignored:
                continue
            # For example, importlib_metadata deletes a method of ``PathFinder`` to install its own finder.
            if isinstance(snapshot.owner, type):
                old_values[attribute] = snapshot.saved[name]
            else:
                del snapshot.saved[name]
        return old_values

    def _private_assignments(self, snapshot: _Snapshot, ignored: Collection[object]) -> dict[Attribute, Any]:
        """Return the old value of each attribute that the running command has set to a private object.

        An object is private if its class or function is defined in a module of which the command has its own
        copy. Other processes must not see such an object. They may see any other, so this stores it in
        ``snapshot.saved``, which has the attributes as all processes see them.

        Args:
            ignored: The attributes to skip, because the command already has values of its own for them.
        """
        old_values = {}
        for name, value in list(snapshot.current.items()):
            old_value = snapshot.saved.get(name, MISSING)
            if value is old_value:
                continue
            attribute = Attribute(snapshot.owner, name)
            if attribute in ignored:
                continue
            is_shared_object = _defining_module(value) in self._shared
            if is_shared_object and not _is_configuration(attribute, value):
                snapshot.saved[name] = value
            else:
                old_values[attribute] = old_value
        return old_values


def _is_configuration(attribute: Attribute, value: object) -> bool:
    """Return whether an assignment is a program's choice, and not a cache that the standard library fills.

    Examples are the built-in ``_`` of ``gettext.install``, and ``TCPServer.allow_reuse_address = True``.
    """
    if attribute.owner is builtins:
        return True
    is_public_class_attribute = isinstance(attribute.owner, type) and not attribute.name.startswith("_")
    return is_public_class_attribute and type(value) in (bool, int, float, str)


def _mutable_classes_of(module: ModuleType, name: str) -> Iterator[type]:
    """Yield the changeable classes that the module ``name`` defines itself."""
    for value in list(vars(module).values()):
        # ``isinstance`` would read ``value.__class__``, which makes a lazy proxy object load its target.
        is_class = issubclass(type(value), type)
        # Only a heap type, such as one from a ``class`` statement, can have its attributes changed.
        is_mutable_class = is_class and value.__flags__ & _HEAP_TYPE
        if is_mutable_class and vars(value).get("__module__") == name:
            yield value


def _has_changed(snapshot: _Snapshot) -> bool:
    """Return whether the attributes differ from the saved ones, or cannot be compared with them."""
    with suppress(Exception):  # from the ``__eq__`` of a new value; identical values are not compared
        return snapshot.current != snapshot.saved
    return True


def _defining_module(value: object) -> object:
    """Return the name of the module that has the code of ``value``.

    For a function or a class, that is the module which defines it. For any other value, it is the module
    which defines the value's class.

    The checks use ``type``, because ``isinstance`` reads ``value.__class__``, which makes a lazy proxy object
    load its target.
    """
    if type(value) in (staticmethod, classmethod):
        value = value.__func__  # type: ignore[attr-defined]
    if type(value) is FunctionType:
        return value.__globals__.get("__name__")  # ``functools.wraps`` overwrites ``__module__``
    is_class = issubclass(type(value), type)
    return value.__module__ if is_class else type(value).__module__
