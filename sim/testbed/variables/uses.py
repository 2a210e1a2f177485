"""Find the variables that a program or the test can reach, by the names in their code.

A name counts wherever it occurs, so the result may have too many variables. It lacks one that is reached
only through a computed name.
"""

from __future__ import annotations

import dis
import gc
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache, partial
from itertools import islice
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, TypeAlias

from tercet.net.statemachine.declare import Method

from ...engine.origins import has_self_changing_objects
from ..own_code import is_own_class, is_own_globals
from ..state_snapshots import ATOMS
from .contents import Contents

#: What has variables: the globals of one of the user's modules, or one of the user's classes.
Owner: TypeAlias = dict[str, Any] | type

#: How many other objects a search looks into for functions and classes, such as the routes of an app.
_OBJECTS_MAX: Final = 1000
#: The functions that take the name of a variable as a string.
_ACCESSORS: Final = frozenset({"getattr", "setattr", "patch"})
_WRAPPERS: Final = (MethodType, partial, staticmethod, classmethod, property, CellType)


class ProgramUses:
    """Finds the variables of the programs of one run.

    Args:
        on_variable: Called with the owner and the name of each variable, perhaps repeatedly.
        on_owner: Called with each owner to which a program might add a variable.
    """

    def __init__(
        self, on_variable: Callable[[Owner, str], None], on_owner: Callable[[Owner], object]
    ) -> None:
        #: The code of each function that has been started as a program.
        self.entry_points: set[CodeType] = set()
        self._on_variable = on_variable
        self._on_owner = on_owner
        self._searched: set[object] = set()  # code and classes

    def add(self, program: object, *args: object) -> None:
        """Search a function with its arguments, or a state machine's class."""
        function = program
        while isinstance(function, partial | MethodType):
            function = function.func if isinstance(function, partial) else function.__func__
        if isinstance(function, FunctionType):
            self.entry_points.add(function.__code__)
        _search([program, *args], self._visit)

    def add_module(self, variables: dict[str, Any]) -> None:
        """Search all of a module that did not exist when the programs were searched."""
        self._on_owner(variables)
        for name in variables:
            self._on_variable(variables, name)
        _search([value for name, value in variables.items() if not name.startswith("__")], self._visit)

    def _visit(self, value: Any) -> Iterable[object]:
        """Report the variables that a value uses, and return further objects to search."""
        if type(value) is FunctionType and is_own_globals(value.__globals__):
            return [*self._variables_in(value.__code__, value.__globals__), *_parts_of(value)]
        if issubclass(type(value), type):
            return self._class_variables(value)
        if is_own_class(type(value)):  # a test may start the method of an object that a variable holds
            variables = getattr(sys.modules.get(type(value).__module__), "__dict__", {})
            for name in [name for name, item in variables.items() if item is value]:
                self._on_variable(variables, name)
        return _parts_of(value)

    def _variables_in(self, code: CodeType, variables: dict[str, Any]) -> Iterator[object]:
        if (code, id(variables)) in self._searched:
            return
        self._searched.add((code, id(variables)))
        names = _all_names(code)
        # The function may import a module itself.
        imported = (own_variables(sys.modules.get(name)) for name in _module_names(names, variables))
        modules = [variables, *filter(None, imported)]
        for module in modules:
            self._on_owner(module)
            for name in filter(module.__contains__, names):
                inner = own_variables(module[name])
                if inner is None:
                    self._on_variable(module, name)
                    yield module[name]
                elif not any(inner is known for known in modules):
                    modules.append(inner)

    def _class_variables(self, kind: type) -> Iterator[object]:
        for base in _own_bases(kind):
            if base not in self._searched:
                self._searched.add(base)
                self._on_owner(base)
                for name, member in list(vars(base).items()):
                    self._on_variable(base, name)
                    yield member


class TestUses:
    """What the test can read or change without starting a program.

    A function counts only if the test calls it, because the test also names the functions that it starts.

    Args:
        functions: The test function or a wrapper of it, and the functions that tear its fixtures down.
        callers: The code and the globals of the user's functions that have started the run.
        owners: The owners of the programs' variables.
        entry_points: The code that has been started as a program.

    Attributes:
        names: The names of the variables that it uses.
        parts: The ``id`` of each mutable object in them, and in its fixtures.
    """

    __test__ = False

    def __init__(
        self,
        functions: Iterable[object],
        callers: Iterable[tuple[CodeType, dict[str, Any]]],
        owners: Iterable[Owner],
        entry_points: Collection[CodeType],
    ) -> None:
        self.names: set[str] = set()
        self.parts: set[int] = set()
        self._entry_points = entry_points
        self._mentioned: set[str] = set()
        self._called: set[str] = set()
        self._scopes: dict[int, Mapping[str, Any]] = {}  # in which names are looked up, by their owner's ID
        for owner in owners:
            self._add_owner(owner)
        for code, variables in callers:
            self._add_code(code)
            self._add_owner(variables)
        resolved: set[tuple[int, str]] = set()
        pending = list(functions)
        while pending:
            _search(pending, self._visit)
            found = {key: value for key, value in self._used_variables() if key not in resolved}
            resolved.update(found)
            self.names.update(name for _, name in found)
            pending = list(found.values())

    def _used_variables(self) -> Iterator[tuple[tuple[int, str], object]]:
        for key, scope in self._scopes.items():
            for name, value in scope.items():
                if issubclass(type(value), FunctionType | Method | staticmethod | classmethod):
                    is_used = name in self._called or name.startswith("__")  # as ``__init__`` is called
                else:
                    is_used = name in self._mentioned and not name.startswith("__")
                if is_used:
                    yield (key, name), value

    def _visit(self, value: Any) -> Iterable[object]:
        if type(value) is FunctionType and is_own_globals(value.__globals__):
            self._add_function(value)
            return _attributes_of(value)  # a decorator's ``__wrapped__``
        if issubclass(type(value), type):
            for base in _own_bases(value):
                self._add_owner(base)
        elif (variables := own_variables(value)) is not None:
            self._add_owner(variables)
        elif id(value) not in self.parts and type(value) is not FunctionType:
            self.parts.update(Contents(value).parts)
        return _parts_of(value)

    def _add_function(self, function: FunctionType) -> None:
        if function.__code__ in self._entry_points:
            return
        self._add_code(function.__code__)
        self._add_owner(function.__globals__)
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        self._scopes[id(function)] = {name: item for name, cell in cells for item in gc.get_referents(cell)}

    def _add_code(self, code: CodeType) -> None:
        if code not in self._entry_points:
            self._mentioned.update(code.co_names, code.co_freevars)
            self._called.update(_called_names(code))
            # ``patch("shop.send", fake)`` puts the test's own data into a variable, even into a function.
            if not _ACCESSORS.isdisjoint(code.co_names):
                quoted = [text.rpartition(".")[2] for text in code.co_consts if isinstance(text, str)]
                self._mentioned.update(quoted)
                self._called.update(quoted)
            for inner in _inner_code(code):
                self._add_code(inner)

    def _add_owner(self, owner: Owner) -> None:
        self._scopes[id(owner)] = owner if isinstance(owner, dict) else vars(owner)


def modules_of_test(test: object) -> list[dict[str, Any]]:
    """Return the globals of the test function, which a library may have wrapped."""
    modules = []

    def visit(value: Any) -> Iterable[object]:
        if type(value) is FunctionType and is_own_globals(value.__globals__):
            modules.append(value.__globals__)
            return _attributes_of(value)
        return _parts_of(value) if type(value) in (FunctionType, *_WRAPPERS) else ()

    _search([test], visit)
    return modules


def _search(roots: Iterable[object], visit: Callable[[Any], Iterable[object]]) -> None:
    """Call ``visit`` once for each root, and for each object that it returns, breadth first."""
    pending = deque(roots)
    seen: dict[int, object] = {}  # holds each object, so that its ID is not reused
    others = 0
    while pending:
        value = pending.popleft()
        if type(value) in ATOMS or id(value) in seen:
            continue
        seen[id(value)] = value
        is_code = issubclass(type(value), (FunctionType, Method, type, ModuleType, *_WRAPPERS))
        others += not is_code
        if is_code or others <= _OBJECTS_MAX:
            pending += visit(value)


def _parts_of(value: Any) -> Iterable[object]:
    """Return the objects in a value through which its user may reach further code."""
    kind = type(value)
    if kind is FunctionType:
        if not is_own_globals(value.__globals__):
            return value.__closure__ or ()
        return [*(value.__closure__ or ()), value.__defaults__, *_attributes_of(value)]
    if issubclass(kind, Method):
        return [value.function]
    if kind in _WRAPPERS or issubclass(kind, dict | list | tuple | set | frozenset | deque):
        return islice(gc.get_referents(value), _OBJECTS_MAX)
    if issubclass(kind, type | ModuleType) or has_self_changing_objects(kind.__module__):
        return ()
    return [kind, *_attributes_of(value)]


def _attributes_of(value: object) -> list[object]:
    with suppress(AttributeError, TypeError):  # ``vars`` would evaluate a lazy proxy
        return list(object.__getattribute__(value, "__dict__").values())
    return []


def _own_bases(kind: type) -> list[type]:
    """Return the user's classes among a class and its bases. An enum caches values, but has no state."""
    return [] if issubclass(kind, Enum) else list(filter(is_own_class, kind.__mro__))


def own_variables(value: object) -> dict[str, Any] | None:
    """Return the globals of one of the user's modules, and None for any other value."""
    return vars(value) if type(value) is ModuleType and is_own_globals(vars(value)) else None


def _module_names(names: Collection[str], variables: Mapping[str, Any]) -> list[str]:
    """Return the modules that ``names`` may stand for in an absolute or a relative import."""
    package = variables.get("__package__")
    return [*names, *(f"{package}.{name}" for name in names if package)]


def _inner_code(code: CodeType) -> list[CodeType]:
    return [constant for constant in code.co_consts if isinstance(constant, CodeType)]


@lru_cache(4096)
def _all_names(code: CodeType) -> tuple[str, ...]:
    """Return the names of the globals, attributes and modules in a function and its inner functions."""
    inner = (name for inner in _inner_code(code) for name in _all_names(inner))
    return tuple(dict.fromkeys([*code.co_names, *inner]))


class _Start(NamedTuple):
    """Where the expression of an instruction begins in the source code."""

    line: int | None
    column: int | None


@lru_cache(4096)
def _called_names(code: CodeType) -> frozenset[str]:
    """Return the names in the expressions that a function calls, such as "a" and "b" of ``a.b(c)``.

    Such an expression begins where its call begins, and an argument does not.
    """
    calls = set()
    loads = []
    for instruction in dis.get_instructions(code):
        assert instruction.positions is not None
        start = _Start(instruction.positions.lineno, instruction.positions.col_offset)
        if instruction.opname.startswith("CALL"):
            calls.add(start)
        elif instruction.opname.startswith("LOAD") and isinstance(instruction.argval, str):
            loads.append((instruction.argval, start))
    return frozenset(name for name, start in loads if start in calls)
