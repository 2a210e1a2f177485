"""Find the tasks and the components of a running member, so that product code needs no hooks for checkers.

The search begins at the task that runs all others, and follows references between the objects of ``net``. It
runs no code of the member.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, partial
from types import FunctionType, MethodType
from typing import Any, Final, TypeVar

from trio.lowlevel import Task

from ..world.host import Process

__all__ = ["Components", "attributes_of", "local_variables", "name_of", "owner_of"]

T = TypeVar("T")

#: The tables of RPC handlers are smaller. A larger dict holds data, not components.
_TABLE_SIZE_MAX: Final = 100


class Components:
    """The components of the member in ``process``, which must have started and must not have stopped.

    Objects that belong to one connection or request are included only if they existed at construction.
    """

    def __init__(self, process: Process) -> None:
        assert process.core_task is not None and process.core_task.parent_nursery is not None
        #: The process of the member.
        self.process = process
        #: The objects of each class, in a deterministic order.
        self.by_class: dict[type, list[Any]] = {}
        # The ancestor of all tasks of the member.
        self._root = process.core_task.parent_nursery.parent_task
        self._search(list(local_variables(self._root)))

    def __getitem__(self, kind: type[T]) -> T:
        """Return the component of a class that a member has only one object of."""
        component: T = self.by_class[kind][0]
        return component

    def tasks(self) -> list[Task]:
        """Return the current tasks of the member, in no deterministic order."""
        tasks = [self._root]
        for task in tasks:
            for nursery in task.child_nurseries:
                tasks += nursery.child_tasks
        return tasks

    def _search(self, stack: list[Any]) -> None:
        visited: set[int] = set()
        while stack:
            value = stack.pop()
            kind: type = type(value)
            if not _is_followed(kind) or id(value) in visited:
                continue
            visited.add(id(value))
            if kind is MethodType:
                stack.append(value.__self__)
            elif kind is partial:
                stack += (value.func, *value.args)
            elif kind is FunctionType:
                stack += _closure_of(value)
            elif kind is dict:
                if len(value) <= _TABLE_SIZE_MAX:
                    stack += value.values()
            else:
                self.by_class.setdefault(kind, []).append(value)
                stack += attributes_of(value).values()


@cache
def _is_followed(kind: type) -> bool:
    return kind in (MethodType, partial, FunctionType, dict) or kind.__module__.startswith("tercet.net.")


def _closure_of(function: FunctionType) -> Iterator[object]:
    if function.__module__.startswith("tercet.net."):
        for cell in function.__closure__ or ():
            try:
                yield cell.cell_contents
            except ValueError:  # the variable has no value yet
                continue


@cache
def _slots_of(kind: type) -> tuple[str, ...]:
    return tuple(slot for base in kind.__mro__ for slot in vars(base).get("__slots__", ()))


def attributes_of(component: object) -> dict[str, Any]:
    """Return the instance attributes of an object by name, including its slots."""
    kind: type = type(component)
    attributes = {slot: getattr(component, slot, None) for slot in _slots_of(kind)}
    attributes.update(getattr(component, "__dict__", ()))
    return attributes


def local_variables(task: Task) -> Iterator[object]:
    """Yield the values of the local variables of all coroutines in which a task is suspended."""
    coroutine: Any = task.coro
    while getattr(coroutine, "cr_frame", None) is not None:
        yield from coroutine.cr_frame.f_locals.values()
        coroutine = coroutine.cr_await


def name_of(task: Task) -> str:
    """Return the qualified name of a task's function, such as "Node.run"."""
    return str(getattr(task.coro, "__qualname__", task.name))


def owner_of(task: Task) -> object:
    """Return the object whose method a task runs, or None."""
    frame = getattr(task.coro, "cr_frame", None)
    return None if frame is None else frame.f_locals.get("self")
