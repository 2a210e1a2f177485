"""Compute how many more failures a cluster tolerates, with a summary for the operator."""

from __future__ import annotations

from collections.abc import Collection

__all__ = ["outlook"]


def outlook(voters: int, answering: int, has_leader: bool, alarms: Collection[str] = ()) -> tuple[int, str]:
    """Return the number of further voter failures tolerated (-1 if writes are unavailable) and a summary.

    Args:
        voters: The number of voting members.
        answering: The number of reachable voters.
        has_leader: Whether a leader is known.
        alarms: The names of all active alarms. Any alarm blocks writes.
    """
    bears = answering - (voters // 2 + 1)
    missing = voters - answering
    if bears < 0:
        return -1, (
            f"Quorum lost: {answering} of {voters} voters up, {voters // 2 + 1} needed. Writes are "
            "unavailable."
        )
    if alarms:
        names = " and ".join(sorted(set(alarms)))
        return -1, f"Writes are blocked by alarm {names}: fix the cause and disarm it."
    if not has_leader:
        return bears, "Election in progress: writes are waiting for a leader."
    if voters == 1:
        return 0, "Single-member cluster: data is not replicated."
    if bears == 0 and not missing:
        return 0, "All voters up, but the next failure loses quorum."
    now = f"Degraded: {answering} of {voters} voters up"
    if bears == 0:
        return 0, f"{now}; the next failure loses quorum."
    more = "more " if missing else ""
    state = now if missing else f"Healthy: {voters} of {voters} voters up"
    return bears, f"{state}; tolerates {bears} {more}failure{'s' if bears > 1 else ''}."
