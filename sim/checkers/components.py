"""The tasks of a running member, and the objects that the reports of its components are about."""

from __future__ import annotations

from types import MethodType

from trio.lowlevel import Task

from tercet.core.lease.lessor import Lease
from tercet.net.member import RunningMember
from tercet.net.server.services.watcher import Watcher

from ..common.objects import ObjectId, component_of_module
from ..world.host import CURRENT_PROCESS


def is_running(member: RunningMember) -> bool:
    """Return whether a member has neither stopped nor been killed."""
    process = member.task.context[CURRENT_PROCESS]
    return process is not None and process.alive and not member.replica.has_stopped


def tasks_of(member: RunningMember) -> list[Task]:
    """Return the current tasks of a member, in no deterministic order."""
    tasks = [member.task]
    for task in tasks:  # this also visits the tasks that the loop appends
        for nursery in task.child_nurseries:
            tasks += nursery.child_tasks
    return tasks


def is_waiting(task: Task) -> bool:
    """Return whether a task has begun, has not ended, and is not about to take its next step."""
    return task.coro.cr_frame is not None and task._next_send_fn is None


class TaskMethod:
    """The method that a task runs, and what its class declares about it."""

    def __init__(self, task: Task) -> None:
        """Inspect a task that has not ended."""
        frame = task.coro.cr_frame
        assert frame is not None
        self.name: str = task.coro.__qualname__  # such as "RaftLoop.run"
        self.owner: object = frame.f_locals.get("self")  # None for a function
        first_argument = next(iter(frame.f_locals.values()), None)
        if isinstance(first_argument, MethodType):  # of a wrapper such as ``until_error``
            self.name = first_argument.__qualname__
            self.owner = first_argument.__self__
        _, _, self._method = self.name.rpartition(".")
        self.is_optional = self._method in getattr(self.owner, "OPTIONAL_TASKS", ())

    def is_background(self, components: list[object]) -> bool:
        """Return whether the task must run for as long as the member with these components does."""
        is_declared = self._method in getattr(self.owner, "BACKGROUND_TASKS", ("run",))
        return is_declared and not self.is_optional and self.owner in components


def object_id(about: object) -> ObjectId:
    """Return the ID of an ``owner`` or an ``about`` of ``WorkReport``."""
    match about:
        case int():
            return ObjectId.entry(about)
        case str():
            return ObjectId.key(about)
        case Lease():
            return ObjectId.lease(about.id)
        case Watcher():
            return watch_of(about)
    return ObjectId.component(component_of_module(type(about).__module__))


def watch_of(watcher: Watcher) -> ObjectId:
    """Return the watches of all clients on the range of a member's watcher."""
    return ObjectId.watch_of_range(watcher.start, watcher.end)
