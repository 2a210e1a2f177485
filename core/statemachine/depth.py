"""A limit on the depth of recursive commands that is the same on every member.

Python's recursion limit cannot decide a result: it includes the frames of the caller, of signal handlers and
of some C functions, depending on how often the code has run. So a command whose call graph has a cycle runs
with a profile hook that counts only the frames of that graph, and with a recursion limit far above them.
Other commands run without the hook.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from ..rpc_errors import RpcRejected, Status
from .call_graph import CallGraph, nested_code

__all__ = ["DEPTH_MAX", "limit_depth"]

#: Nested calls of a command's own functions, the command included.
DEPTH_MAX: Final = 1000
#: Added to Python's recursion limit, which also counts the C functions between those calls.
_HEADROOM: Final = 5 * DEPTH_MAX
#: These have a frame in Python 3.11, but not in later versions.
_COMPREHENSIONS: Final = ("<listcomp>", "<setcomp>", "<dictcomp>")


class _TooDeep(BaseException):
    """Unwinds the command."""


def limit_depth(graph: CallGraph) -> Callable[..., Any]:
    """Return the root of ``graph``, wrapped to raise ``RpcRejected`` beyond ``DEPTH_MAX`` if it recurses."""
    function: Callable[..., Any] = graph.root
    if not graph.is_recursive():
        return function
    codes = [code for one in graph.functions for code in nested_code(one.__code__)]
    counted = {id(code) for code in codes if code.co_name not in _COMPREHENSIONS}

    def limited(*args: Any, **kwargs: Any) -> Any:
        depth = 0

        def count(frame: FrameType, event: str, _: Any) -> None:
            nonlocal depth
            if id(frame.f_code) in counted:
                depth += (event == "call") - (event == "return")
                if depth > DEPTH_MAX:
                    raise _TooDeep  # Python removes the hook, so ``depth`` keeps this value

        profiler: Any = sys.getprofile()
        limit = sys.getrecursionlimit()
        sys.setrecursionlimit(limit + _HEADROOM)
        sys.setprofile(count)
        try:
            result = function(*args, **kwargs)
            if depth <= DEPTH_MAX:
                return result
        except BaseException:
            if depth <= DEPTH_MAX:
                raise
        finally:
            if profiler is None or callable(profiler):
                sys.setprofile(profiler)
            else:
                profiler.enable()  # cProfile
            sys.setrecursionlimit(limit)
        # Whatever the command has made of ``_TooDeep`` is dropped.
        text = f"{function.__qualname__} exceeds the limit of {DEPTH_MAX:,} nested calls"
        raise RpcRejected(Status.RESOURCE_EXHAUSTED, text)

    return limited
