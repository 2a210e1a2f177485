"""Log state machine calls that do not return, with the log index and the stack.

A thread samples the stack of the member's thread. This is diagnostics only: the call is not interrupted,
because no clock may decide the result of an entry. The sampler needs the GIL, so it cannot report a call that
is stuck inside a single C function.
"""

from __future__ import annotations

import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from itertools import takewhile
from types import FrameType
from typing import Any, Final

from tercet.core.statemachine.state import running_call

from ..world import Probe

__all__ = ["log_stuck_calls", "watch_calls"]

#: A member logs a call after this many seconds, and again each time the duration doubles.
STUCK_SECONDS: Final = 3.0
_SAMPLES: Final = 6  # before the first report
_STACK_FRAMES: Final = 20  # the innermost ones

_COMMAND: Final = (
    "a state machine command has not returned and blocks this member; a restart applies the entry again."
    ' See "A command that does not finish" in docs/state-machines.md'
)
_QUERY: Final = "a state machine query has not returned and blocks this member; a restart ends it"


def log_stuck_calls(probe: Probe) -> AbstractContextManager[None]:
    """Log an error for each call in the current thread that runs for ``STUCK_SECONDS`` or longer."""

    def log(call: dict[str, Any]) -> None:
        probe.log("error", _QUERY if call["log_index"] is None else _COMMAND, **call)

    return watch_calls(log, STUCK_SECONDS, time.monotonic)


@contextmanager
def watch_calls(
    report: Callable[[dict[str, Any]], None], seconds: float, clock: Callable[[], float]
) -> Iterator[None]:
    """Report calls in the current thread that have run for ``seconds`` by ``clock``, then at each doubling.

    Args:
        report: called in the sampler's thread with ``machine``, ``method``, ``log_index`` (None for a query),
            ``seconds`` and ``stack``.
    """
    done, watched = threading.Event(), threading.get_ident()

    def sample() -> None:
        current, since, due = None, 0.0, seconds
        while not done.wait(seconds / _SAMPLES):
            top = sys._current_frames().get(watched)
            first, call = running_call(top) or (None, {})
            if first is None or first is not current:
                current, since, due = first, clock(), seconds
            elif (elapsed := clock() - since) >= due:
                due = 2 * elapsed
                report({**call, "seconds": round(elapsed, 1), "stack": _stack(top, first)})

    sampler = threading.Thread(target=sample, name="stuck calls", daemon=True)
    sampler.start()
    try:
        yield
    finally:
        done.set()
        sampler.join()


def _stack(top: FrameType | None, first: FrameType) -> str:
    frames = takewhile(lambda one: one[0] is not first, traceback.walk_stack(top))
    # A running frame has no line number at some jump instructions.
    lines = ((frame, line or frame.f_code.co_firstlineno) for frame, line in frames)
    return "".join(reversed(traceback.StackSummary.extract(lines, limit=_STACK_FRAMES).format()))
