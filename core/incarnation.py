"""An incarnation distinguishes clusters that have the same IDs, but different logs.

Cluster and member IDs are hashes of the flags, as in etcd, so two clusters can have the same ones. A
bootstrap, a restore and a forced recovery therefore each start an incarnation with a random ID.
``core.incarnation_rule`` describes how members agree on it.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec

#: So that an incarnation fits into the handshake of the peer protocol.
ANCESTORS_MAX: Final = 16


class Incarnation(msgspec.Struct, frozen=True, array_like=True):
    """One incarnation. Before the first leader has started it, only ``origin`` and ``created_at`` are set."""

    id: int = 0  # random, 63 bits; 0: not started yet
    index: int = 0  # of the entry that started it
    #: The hash of the restored snapshot; 0 after a bootstrap. None after a migration from etcd, whose members
    #: have stopped at different states.
    origin: int | None = 0
    #: The IDs of the incarnations from which it was recovered, oldest first; empty unless it was recovered.
    ancestors: tuple[int, ...] = ()
    #: Unix seconds, by the clock of the member that proposed it, but after the date of a known predecessor.
    #: Until then, the future date that the restored snapshot records, or 0.
    created_at: float = 0.0

    def encode(self) -> bytes:
        """Return the incarnation as one line of JSON."""
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Incarnation:
        """Read the result of ``encode``. Other data, such as b"", stands for no incarnation."""
        try:
            return msgspec.json.decode(data, type=cls)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            return cls()

    def row(self) -> tuple[str, bytes, bytes]:
        """Return the bucket, key and value that store it in the backend."""
        return "incarnation", b"current", self.encode()

    def recovered(self, new_id: int, now: float) -> Incarnation:
        """Return the incarnation that a forced recovery of this one starts at the Unix time ``now``."""
        ancestors = (*self.ancestors, self.id)[-ANCESTORS_MAX:]
        # This one may be dated in the future. Its own predecessors must not look later than its successor.
        created_at = max(now, self.created_at)
        return Incarnation(new_id, origin=self.origin, ancestors=ancestors, created_at=created_at)

    def after(self, proposed: Incarnation, index: int) -> Incarnation:
        """Return the incarnation after the entry at ``index``. Only a recovery replaces an existing one."""
        if proposed.id and (proposed.ancestors or not self.id):
            return msgspec.structs.replace(proposed, index=index)
        return self


NO_INCARNATION: Final = Incarnation()


class Claim(msgspec.Struct, frozen=True, array_like=True):
    """The incarnation in a member's log. Until it is committed, a new leader may replace it."""

    incarnation: Incarnation = NO_INCARNATION
    is_committed: bool = False  # as far as the member knows


NO_CLAIM: Final = Claim()


class Relation(StrEnum):
    """What another incarnation is to one's own."""

    SAME = "same"
    UNDECIDED = "undecided"  # one of them has no committed incarnation, and may just be lagging
    SUCCESSOR = "successor"
    PREDECESSOR = "predecessor"
    FOREIGN = "foreign"  # such as a second bootstrap, or the restore of another snapshot

    @property
    def is_conflict(self) -> bool:
        """Whether the two incarnations are known to differ."""
        return self not in (Relation.SAME, Relation.UNDECIDED)


def compare(own: Claim, other: Claim, *, by_clock: bool = False) -> Relation:
    """Return what ``other`` is to ``own``.

    A recovery names its ancestors, but a snapshot does not name the incarnations that started after it. With
    ``by_clock``, a recovery or a restore therefore also succeeds an unrelated incarnation that is older.
    """
    first = own.incarnation
    second = other.incarnation
    if first.id and first.id == second.id:
        return Relation.SAME
    # All members of a recovered incarnation have committed it from their first start.
    if second.ancestors and (first.id in second.ancestors or not own.is_committed):
        return Relation.SUCCESSOR
    if first.ancestors and (second.id in first.ancestors or not other.is_committed):
        return Relation.PREDECESSOR
    if not (own.is_committed and other.is_committed):
        may_share_origin = first.origin == second.origin or None in (first.origin, second.origin)
        return Relation.UNDECIDED if may_share_origin else Relation.FOREIGN
    later = max(first, second, key=lambda incarnation: (incarnation.created_at, incarnation.id))
    if by_clock and (later.ancestors or later.origin):
        return Relation.SUCCESSOR if later is second else Relation.PREDECESSOR
    return Relation.FOREIGN
