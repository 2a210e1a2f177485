"""Find the source lines of the code under test that made the current system call."""

from __future__ import annotations

import sys
from itertools import islice
from traceback import walk_stack
from types import FrameType
from typing import Final

from ..engine.origins import LAUNCHER_FUNCTIONS, is_library, is_relaying
from ..recording.timeline import SourceLine
from .own_code import is_own, own_frame, source_line

_CALLERS_MAX: Final = 4
#: A driver alone can have dozens of frames between the line that makes a request and the send.
_STACK_FRAMES_MAX: Final = 100
#: A send is at most this many frames below the code that relays a call between processes.
_RELAYING_FRAMES_MAX: Final = 16


def is_relayed_send() -> bool:
    """Return whether the current send carries calls between processes. Its bytes may be encrypted."""
    frames = islice(walk_stack(sys._getframe(1)), _RELAYING_FRAMES_MAX)
    return any(is_relaying(frame.f_globals.get("__name__")) for frame, _ in frames)


def _callers(limit: int = _CALLERS_MAX) -> list[FrameType]:
    """Return up to ``limit`` frames outside the standard library, Trio and Tercet, the innermost first."""
    callers: list[FrameType] = []
    # Start outside this module: at the caller of the function that has called this one.
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and len(callers) < limit:
        if not is_library(frame.f_globals.get("__name__")):
            callers.append(frame)
        # This frame has started the task or thread, so the outer ones are not the program's.
        elif frame.f_code.co_name in LAUNCHER_FUNCTIONS:
            break
        frame = frame.f_back
    return callers


def call_site() -> int:
    """Return a number that is equal for calls from the same lines, in every process."""
    return hash(tuple((frame.f_code.co_firstlineno, frame.f_lineno or 0) for frame in _callers()))


def call_stack() -> int:
    """Return a number that is equal for calls from the same lines, however deep in a package they are.

    The depth of a recursion, such as that of a retry, makes no difference.
    """
    lines = {(frame.f_code.co_firstlineno, frame.f_lineno or 0) for frame in _callers(_STACK_FRAMES_MAX)}
    return hash(frozenset(lines))


def describe_call_site(submitter: SourceLine | None = None) -> str:
    """Return text such as " in save at store.py:31, called from main at app.py:7", or "" for a library.

    If the innermost line is in an installed package, the second one is the user's own, if there is one.
    A worker thread has none on its stack, and uses ``submitter``, the line that has submitted its job.
    """
    frames = _callers()[:2]
    lines = [str(source_line(frame)) for frame in frames]
    if frames and not is_own(frames[0]):
        users_frame = own_frame(frames[0])
        users_line = submitter if users_frame is None else source_line(users_frame)
        if users_line is not None:
            lines = [lines[0], str(users_line)]
    return f" in {', called from '.join(lines)}" if lines else ""
