"""Messages that describe a member's exit and the cluster's remaining fault tolerance."""

from __future__ import annotations

import signal

__all__ = ["describe_exit", "describe_quorum"]


def describe_quorum(voters: int, running: int) -> str:
    """Describe the availability of a cluster in which ``running`` of ``voters`` voters are running."""
    majority = voters // 2 + 1
    spare = running - majority
    if running == voters:
        return f"All {voters} members are up." if voters > 1 else "The member is up."
    if spare < 0:
        missing = "1 more member is up" if spare == -1 else f"{-spare} more members are up"
        return (
            f"Quorum lost ({running}/{voters} up): writes and linearizable reads are unavailable until "
            f"{missing}."
        )
    tolerance = {0: "tolerates no more failures", 1: "tolerates 1 more failure"}.get(
        spare, f"tolerates {spare} more failures"
    )
    return f"Available ({running}/{voters} up): {tolerance}."


def describe_exit(name: str, status: int, reason: str) -> str:
    """Describe a member's exit. A negative ``status`` is the signal that killed the process."""
    if status < 0:
        return f"{name} was killed ({signal.Signals(-status).name})."
    if status == 0:
        return f"{name} has stopped."
    return f"{name} exited with status {status}: {reason.rstrip('.')}."
