"""What the playground says when a member goes: what is left, and what that bears."""

from __future__ import annotations

import signal

__all__ = ["ending", "outlook"]


def outlook(voters: int, left: int) -> str:
    """What a cluster of so many voting members can do while ``left`` of them run."""
    majority = voters // 2 + 1
    spare = left - majority
    if left == voters:
        return f"All {voters} run." if voters > 1 else "It runs."
    if spare < 0:
        missing = "one more runs" if spare == -1 else f"{-spare} more run"
        return f"{left} of {voters} left: no majority, so nothing is written or read until {missing}."
    bears = {0: "one more loss stops it", 1: "bears one more loss"}.get(spare, f"bears {spare} more losses")
    return f"{left} of {voters} left: still serves, {bears}."


def ending(name: str, status: int, last_words: str) -> str:
    """How a member ended. ``status``: of its process; below 0: the signal that killed it."""
    if status < 0:
        return f"{name} was killed ({signal.Signals(-status).name})."
    if status == 0:
        return f"{name} has stopped."
    return f"{name} ended with status {status}: {last_words.rstrip('.')}."
