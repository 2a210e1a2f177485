"""Report where tasks are blocked in user code."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import PurePath

import trio

from ..world.host import CURRENT_PROCESS

__all__ = ["blocked_tasks", "task_location"]

_INNER = ("tercet.", "trio.", "outcome", "contextlib")
_INSTALLED = "site-packages"


def task_location(task: trio.lowlevel.Task) -> str | None:
    """Return a task's innermost non-library location, e.g. ``work at jobs.py:31``, or None."""
    found = None
    for frame, line in task.iter_await_frames():
        code = frame.f_code
        inner = frame.f_globals.get("__name__", "").startswith(_INNER) or _INSTALLED in code.co_filename
        if not inner:
            found = f"{code.co_name} at {PurePath(code.co_filename).name}:{line}"
    return found


def blocked_tasks() -> list[str]:
    """Return one line per task of the hosts' programs with its location. Call this during a run."""
    root = trio.lowlevel.current_root_task()
    return [] if root is None else [line for task in _walk_tasks(root) if (line := _line(task))]


def _line(task: trio.lowlevel.Task) -> str | None:
    process, location = task.context.get(CURRENT_PROCESS), task_location(task)
    return None if process is None or location is None else f"{process.host.name} waits in {location}"


def _walk_tasks(task: trio.lowlevel.Task) -> Iterator[trio.lowlevel.Task]:
    yield task
    for nursery in task.child_nurseries:
        for child in sorted(nursery.child_tasks, key=lambda child: child.name):
            yield from _walk_tasks(child)
