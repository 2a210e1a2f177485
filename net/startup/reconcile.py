"""Making sure that the log and the applied state that a member finds go together.

The log must reach back to what the state holds, and at least as far; one that does not was lost, or put
there by somebody. The exception is a crash while a snapshot of another member took the place of both: then
the state is the new one, and the log the old one, which is void.
"""

from __future__ import annotations

from tercet.core.backend_schema import Meta
from tercet.core.errors import Corruption
from tercet.core.raft.types import Entry, HardState
from tercet.core.wal import Recovery

from ..storage.wal import Recovered, Storage

__all__ = ["is_void", "match_log"]


def is_void(log: Recovered | Recovery, meta: Meta) -> bool:
    """Whether a log must go: the state came as a snapshot, and a crash was quicker than the log's new start.

    Args:
        log: as it was read.
        meta: of the backend.

    Raises:
        Corruption: entries are missing between the two, so one of them was lost or replaced.
    """
    entries, base = log.entries, log.base
    if base is not None and base[0] > meta.index:
        raise Corruption(
            f"the log goes on after entry {base[0]}, but the backend holds only what entries up to "
            f"{meta.index} did"
        )
    if meta.installed and base != (meta.index, meta.term):
        return True
    if entries and entries[0].index > meta.base_index + 1:
        raise Corruption(
            f"the log begins with entry {entries[0].index}, but the backend says that it goes on after "
            f"entry {meta.base_index}"
        )
    if entries and entries[-1].index < meta.index:
        raise Corruption(f"the log ends with entry {entries[-1].index}, but entry {meta.index} was applied")
    if not entries and meta.index > (base or (meta.base_index,))[0]:
        raise Corruption(f"the log is empty, but entry {meta.index} was applied")
    if not entries and base is None and log.next_index > meta.base_index + 1:
        raise Corruption(
            f"the log is empty, but it went up to entry {log.next_index - 1}, and the backend says that it "
            f"goes on after entry {meta.base_index}: files of the log are missing"
        )
    return False


async def match_log(
    storage: Storage, recovered: Recovered, meta: Meta
) -> tuple[HardState, tuple[Entry, ...], int]:
    """Make sure that log and backend go together, and finish an installation that was cut short.

    Returns:
        What Raft starts from: the hard state, the entries that are not let go, and the term of the entry
        before them, 0 when it is not known.

    Raises:
        Corruption: entries are missing between the two, so one of them was lost or replaced.
        StorageFailed: the disk failed.
    """
    hard_state, entries = recovered.hard_state, recovered.entries
    if is_void(recovered, meta):
        term = max(hard_state.current_term, meta.term)
        voted_for = hard_state.voted_for if term == hard_state.current_term else 0
        hard_state, entries = HardState(term, voted_for, meta.index), ()
        await storage.restart_at(meta.index, meta.term, hard_state)
    if entries:
        entries = entries[max(0, meta.base_index + 1 - entries[0].index) :]
    follows = bool(entries) and entries[0].index == meta.base_index + 1
    return hard_state, entries, meta.base_term if follows else 0
