"""Check at startup that the WAL and the backend are consistent.

The log must connect to the backend's state and reach at least its applied index; otherwise one of them was
lost or replaced. The exception is a crash during snapshot installation, which leaves the new backend with the
old, obsolete WAL.
"""

from __future__ import annotations

from tercet.core.backend_schema import Meta
from tercet.core.errors import Corruption
from tercet.core.raft.types import Entry, HardState
from tercet.core.wal import Recovery

from ..storage.wal import Recovered, Storage

__all__ = ["is_obsolete", "match_log"]


def is_obsolete(log: Recovered | Recovery, meta: Meta) -> bool:
    """Return whether the WAL is obsolete because a crash interrupted a snapshot installation.

    Args:
        log: The recovered WAL.
        meta: The backend's metadata.

    Raises:
        Corruption: There is a gap between the WAL and the backend, so one was lost or replaced.
    """
    entries, base = log.entries, log.base
    if base is not None and base[0] > meta.index:
        raise Corruption(
            f"the log starts after entry {base[0]}, but the backend is only applied up to entry {meta.index}"
        )
    if meta.installed and base != (meta.index, meta.term):
        return True
    if entries and entries[0].index > meta.base_index + 1:
        raise Corruption(
            f"the log begins with entry {entries[0].index}, but the backend expects it to start after "
            f"entry {meta.base_index}"
        )
    if entries and entries[-1].index < meta.index:
        raise Corruption(f"the log ends with entry {entries[-1].index}, but entry {meta.index} was applied")
    if not entries and meta.index > (base or (meta.base_index,))[0]:
        raise Corruption(f"the log is empty, but entry {meta.index} was applied")
    if not entries and base is None and log.next_index > meta.base_index + 1:
        raise Corruption(
            f"the log is empty, but it reached entry {log.next_index - 1}, and the backend expects it to "
            f"start after entry {meta.base_index}: WAL segments are missing"
        )
    return False


async def match_log(
    storage: Storage, recovered: Recovered, meta: Meta
) -> tuple[HardState, tuple[Entry, ...], int]:
    """Check the WAL against the backend and finish an interrupted snapshot installation.

    Returns:
        Raft's initial hard state, the untruncated entries, and the term of the entry before them (0 if
            unknown).

    Raises:
        Corruption: There is a gap between the WAL and the backend, so one was lost or replaced.
        StorageFailed: The disk failed.
    """
    hard_state, entries = recovered.hard_state, recovered.entries
    if is_obsolete(recovered, meta):
        term = max(hard_state.current_term, meta.term)
        voted_for = hard_state.voted_for if term == hard_state.current_term else 0
        hard_state, entries = HardState(term, voted_for, meta.index), ()
        await storage.restart_at(meta.index, meta.term, hard_state)
    if entries:
        entries = entries[max(0, meta.base_index + 1 - entries[0].index) :]
    follows = bool(entries) and entries[0].index == meta.base_index + 1
    return hard_state, entries, meta.base_term if follows else 0
