"""The owners of simulated sockets, files, pipes and threads.

All functions and runs share Python's modules, so a module-level pool can hand one process the connection of
another. That is impossible on real hosts, and would let a host evade its faults.
"""

from __future__ import annotations

import sys
import weakref
from traceback import walk_stack

from ..engine.escape_guard import describe_callers, refuse
from ..world.host import Process

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["Owner"]


class Owner:
    """Records which process has created a resource, and on which line, to detect use by other processes.

    Its references are weak, so a resource that outlives its run does not keep the run in memory.
    """

    __slots__ = ("_engine", "_host", "_process", "_where")

    def __init__(self, process: Process) -> None:
        self._process = weakref.ref(process)  # the creator
        self._engine = weakref.ref(process.host.engine)  # identifies the run
        self._host = process.host.name  # of the creator
        self._where = describe_callers(sys._getframe(1))  # the program's line, as "module:line"

    def check(self, caller: Process, resource: str) -> None:
        """Raise ``Escape`` if ``caller`` is alive and is not the owner.

        Args:
            resource: Its kind with an article, such as "a socket".
        """
        process = self._process()
        # A killed process still runs its ``finally`` blocks, which are no use by a live program.
        if caller is process or not caller.alive or _is_shared_use():
            return
        # The call is refused in any case. The rest only chooses the words of the error message.
        if self._engine() is not caller.host.engine:
            owner = "an earlier run"
        elif process is None or not process.alive:
            owner = "a process that has ended"
        else:
            owner = "another process"
        refuse(
            f"{resource} of {owner}, used on {caller.host.name},",
            f"it was created on {self._host} at {self._where}. All functions and runs share module state, so"
            " let each program create its own, or run it as a command",
        )


def _is_shared_use() -> bool:
    """Return whether the simulator, and not the program, has made the caller use the resource.

    All processes share the loggers, so a record of one reaches the handlers of the others. They also share
    the heap, so one can release the last reference to another one's object.
    """
    for frame, _ in walk_stack(sys._getframe()):
        function = frame.f_code.co_name
        # ``logging`` is passing a record to a handler, or is closing all handlers.
        if function in ("handle", "shutdown") and frame.f_globals.get("__name__") == "logging":
            return True
        if function == "__del__":
            return True
    return False
