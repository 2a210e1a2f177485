"""Report the lines of the user's code in which the tasks and threads of a run are blocked."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import PurePath

import trio

from ..engine.origins import is_user_code
from ..host_os.isolation.watchdog import blocked_threads
from ..world.host import CURRENT_PROCESS


def task_location(task: trio.lowlevel.Task) -> str | None:
    """Return a task's innermost non-library location, e.g. ``work at jobs.py:31``, or None."""
    location = None
    for frame, line in task.iter_await_frames():
        code = frame.f_code
        if is_user_code(frame.f_globals.get("__name__"), code.co_filename):
            location = f"{code.co_name} at {PurePath(code.co_filename).name}:{line}"
    return location


def blocked_tasks() -> list[str]:
    """Return one line per task and thread of the hosts' programs with its location, during a run."""
    root = trio.lowlevel.current_root_task()
    tasks = () if root is None else _walk_tasks(root)
    lines = [_describe_wait(task) for task in tasks]
    return [line for line in lines if line] + blocked_threads()


def _describe_wait(task: trio.lowlevel.Task) -> str | None:
    process = task.context.get(CURRENT_PROCESS)
    location = task_location(task)
    return None if process is None or location is None else f"{process.host.name} waits in {location}"


def _walk_tasks(task: trio.lowlevel.Task) -> Iterator[trio.lowlevel.Task]:
    yield task
    for nursery in task.child_nurseries:
        for child in sorted(nursery.child_tasks, key=lambda child: child.name):
            yield from _walk_tasks(child)
