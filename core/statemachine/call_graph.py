"""The static call graph of a command: the functions of its own class and module that it may call.

The graph is built from the names in the bytecode, so it needs no source. It does not follow calls into other
modules, or calls through ``getattr`` and containers.
"""

from __future__ import annotations

import dis
from collections.abc import Iterable, Iterator
from graphlib import CycleError, TopologicalSorter
from inspect import unwrap
from types import CodeType, FunctionType
from typing import Any, Final

from .declare import Method, StateMachine

__all__ = ["CallGraph", "nested_code"]

#: ``x.pop`` is taken to be a container's method, not the state machine's, unless ``x`` is ``self``.
_CONTAINER_METHODS: Final = frozenset(name for kind in (dict, list, set, str) for name in dir(kind))


class CallGraph:
    """The functions that are reachable from ``root``, a method of ``machine``.

    Args:
        records: the classes in the types of the fields and arguments, whose methods a command may call.
    """

    def __init__(self, machine: type[StateMachine], root: Any, records: Iterable[type] = ()) -> None:
        self.machine = machine
        self.root = root
        self._modules = {one.__module__ for one in machine.__mro__ if one not in (StateMachine, object)}
        #: The classes that the functions use, other than those of other modules.
        self.classes = [one for kind in (machine, *records) for one in self._own_bases(kind)]
        self._callees: dict[FunctionType, list[FunctionType]] = {}
        known = -1
        while known != len(self.classes):  # a class that is found late may have methods that were named early
            known = len(self.classes)
            self._callees.clear()
            waiting = list(self._functions_in(root))
            while waiting:
                function = waiting.pop(0)
                if function not in self._callees:
                    self._callees[function] = list(self._named_by(function))
                    waiting += self._callees[function]

    @property
    def functions(self) -> list[FunctionType]:
        """The reachable functions, ``root`` first."""
        return list(self._callees)

    def is_recursive(self) -> bool:
        """Return whether some function may call itself, directly or not."""
        try:
            TopologicalSorter(self._callees).prepare()
        except CycleError:
            return True
        for function in self._callees:
            inner = list(nested_code(function.__code__))[1:]
            names = {code.co_name for code in inner}
            if any(names.intersection(code.co_freevars) for code in inner):
                return True
        return False

    def _own_bases(self, kind: type) -> list[type]:
        return [one for one in kind.__mro__ if one.__module__ in self._modules]

    def _named_by(self, function: FunctionType) -> Iterator[FunctionType]:
        for cell in function.__closure__ or ():  # what a decorator wraps
            try:
                yield from self._functions_in(cell.cell_contents)
            except ValueError:
                continue  # not assigned yet
        for code in nested_code(function.__code__):
            previous = None
            for step in dis.get_instructions(code):
                if step.opname == "LOAD_GLOBAL":
                    yield from self._global(function.__globals__.get(step.argval))
                elif step.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR", "STORE_ATTR") and (
                    step.argval not in _CONTAINER_METHODS or previous == "self" or "super" in code.co_names
                ):
                    for kind in self.classes:
                        yield from self._functions_in(vars(kind).get(step.argval))
                previous = step.argval[-1] if type(step.argval) is tuple and step.argval else step.argval

    def _global(self, value: Any) -> Iterator[FunctionType]:
        if not isinstance(value, type):
            yield from self._functions_in(value)
            return
        for kind in self._own_bases(value):
            if kind not in self.classes:
                self.classes.append(kind)
            for name in ("__init__", "__post_init__"):
                yield from self._functions_in(vars(kind).get(name))

    def _functions_in(self, value: Any) -> Iterator[FunctionType]:
        if isinstance(value, Method):
            parts = [value.function]
        elif isinstance(value, property):
            parts = [one for one in (value.fget, value.fset) if one is not None]
        else:
            parts = [value] if callable(value) or isinstance(value, classmethod) else []
        for part in parts:
            for one in (part, unwrap(part)):
                if isinstance(one, FunctionType) and (one is self.root or one.__module__ in self._modules):
                    yield one


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield ``code`` and the code of all functions, lambdas and comprehensions in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)
