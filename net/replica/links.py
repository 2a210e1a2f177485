"""The state of a member's connections to its peers. Only ``net.peers`` writes it."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf


@dataclass(slots=True)
class Links:
    """Times are in monotonic seconds."""

    #: When each connected peer has connected, by member ID.
    connected_at: dict[int, float] = field(default_factory=dict)
    #: When a large message was last known to be still arriving, here or at a peer (``net.peers.pings``).
    slow_transfer_at: float = -inf
    #: How often the main connection to the leader has timed out while the priority connection worked.
    blocked_count: int = 0
