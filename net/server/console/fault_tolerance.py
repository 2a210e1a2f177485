"""What a cluster still bears, as a number and as the sentence that a woken person needs."""

from __future__ import annotations

from collections.abc import Collection

__all__ = ["outlook"]


def outlook(voters: int, answering: int, has_leader: bool, alarms: Collection[str] = ()) -> tuple[int, str]:
    """How many more voters may be lost (-1: writes have stopped), and that in a sentence.

    Args:
        voters: members that vote.
        answering: how many of them answer.
        has_leader: somebody leads.
        alarms: names of the alarms that any member has raised; each of them stops writes.
    """
    bears = answering - (voters // 2 + 1)
    missing = voters - answering
    if bears < 0:
        return -1, (
            f"Writes have stopped: {answering} of {voters} members answer, {voters // 2 + 1} are needed."
        )
    if alarms:
        names = " and ".join(sorted(set(alarms)))
        return -1, f"Writes have stopped until the alarm {names} is mended and disarmed."
    if not has_leader:
        return bears, "An election is under way: writes wait for a leader."
    if voters == 1:
        return 0, "One member alone: what it loses is lost."
    if bears == 0 and not missing:
        return 0, "Nobody is missing, but the next loss stops all writes."
    now = f"{missing} of {voters} members {'is' if missing == 1 else 'are'} missing"
    if bears == 0:
        return 0, f"{now}: the next loss stops all writes."
    more = "more " if missing else ""
    state = now if missing else "All is well"
    return bears, f"{state}: the cluster bears the loss of {bears} {more}member{'s' if bears > 1 else ''}."
