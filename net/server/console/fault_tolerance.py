"""Compute how many more failures a cluster tolerates, with a summary for the operator."""

from __future__ import annotations

from collections.abc import Collection

__all__ = ["fault_tolerance"]


def fault_tolerance(
    voters: int, reachable: int, has_leader: bool, alarms: Collection[str] = ()
) -> tuple[int, str]:
    """Return the number of further voter failures tolerated (-1 if writes are unavailable) and a summary.

    Args:
        voters: The number of voting members.
        reachable: The number of reachable voters.
        has_leader: Whether a leader is known.
        alarms: The names of all active alarms. Any alarm blocks writes.
    """
    tolerated = reachable - (voters // 2 + 1)
    missing = voters - reachable
    if tolerated < 0:
        return -1, (
            f"Quorum lost: {reachable} of {voters} voters up, {voters // 2 + 1} needed. Writes are "
            "unavailable."
        )
    if alarms:
        names = " and ".join(sorted(set(alarms)))
        return -1, f"Writes are blocked by alarm {names}: fix the cause and disarm it."
    if not has_leader:
        return tolerated, "Election in progress: writes are waiting for a leader."
    if voters == 1:
        return 0, "Single-member cluster: data is not replicated."
    if tolerated == 0 and not missing:
        return 0, "All voters up, but the next failure loses quorum."
    degraded = f"Degraded: {reachable} of {voters} voters up"
    if tolerated == 0:
        return 0, f"{degraded}; the next failure loses quorum."
    more = "more " if missing else ""
    state = degraded if missing else f"Healthy: {voters} of {voters} voters up"
    return tolerated, f"{state}; tolerates {tolerated} {more}failure{'s' if tolerated > 1 else ''}."
