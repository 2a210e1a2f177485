"""The state of a member's outgoing connections. Only ``net.peers.transport`` writes it."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf


@dataclass(slots=True)
class Links:
    """Times are in monotonic seconds."""

    #: When each connected peer has connected, by member ID.
    connected_at: dict[int, float] = field(default_factory=dict)
    #: When a peer last reported that it is still receiving a large message (``net.peers.pings``).
    slow_transfer_at: float = -inf
    #: How often the main connection to the leader has timed out while the priority connection worked.
    blocked_count: int = 0
