"""Messages that describe a member's exit and the cluster's remaining fault tolerance."""

from __future__ import annotations

import signal

__all__ = ["ending", "outlook"]


def outlook(voters: int, left: int) -> str:
    """Describe the availability of a cluster in which ``left`` of ``voters`` voters are running."""
    majority = voters // 2 + 1
    spare = left - majority
    if left == voters:
        return f"All {voters} members are up." if voters > 1 else "The member is up."
    if spare < 0:
        missing = "1 more member is up" if spare == -1 else f"{-spare} more members are up"
        return (
            f"Quorum lost ({left}/{voters} up): writes and linearizable reads are unavailable until "
            f"{missing}."
        )
    bears = {0: "tolerates no more failures", 1: "tolerates 1 more failure"}.get(
        spare, f"tolerates {spare} more failures"
    )
    return f"Available ({left}/{voters} up): {bears}."


def ending(name: str, status: int, last_words: str) -> str:
    """Describe a member's exit. A negative ``status`` is the signal that killed the process."""
    if status < 0:
        return f"{name} was killed ({signal.Signals(-status).name})."
    if status == 0:
        return f"{name} has stopped."
    return f"{name} exited with status {status}: {last_words.rstrip('.')}."
