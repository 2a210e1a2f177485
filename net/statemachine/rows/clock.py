"""The replicated time: the leader gives each entry a time, and it never decreases (thesis, section 6.3).

The leader compares the wall clocks of the voters every second (``rollout``), and advances on its monotonic
clock in between. One wrong or stepped clock therefore does not move the time. If the agreed clock is behind
the replicated time, the leader continues 1% slower than its monotonic clock until it has caught up.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf
from typing import Final

from .layout import Time

#: Clocks that differ by at most this much agree.
TOLERANCE_SECONDS: Final = 3.0  # Fixed: a slower response only makes the time late by its delay.
#: The rate of replicated time while it is ahead of the wall clocks.
_SLEW_RATE: Final = 0.99


def agreed_offset(leader_offset: float, voter_offsets: Collection[float], quorum: int) -> float:
    """Choose the wall clock that the leader follows, so that one wrong clock cannot move the time.

    The result is the latest clock that a majority has reached, or the leader's own if that is close to it.
    Each clock is given as an offset: the wall clock minus the monotonic clock of the leader.

    Args:
        leader_offset: The leader's clock.
        voter_offsets: The clocks of at least ``quorum`` voters.
        quorum: The size of a majority.
    """
    reached_by_majority = sorted(voter_offsets)[-quorum]
    if abs(leader_offset - reached_by_majority) <= TOLERANCE_SECONDS:
        return leader_offset
    return reached_by_majority


class LeaderClock:
    """Computes the time of one member's entries from its monotonic clock. It is not replicated."""

    def __init__(self) -> None:
        #: The agreed wall clock minus the monotonic clock; None: not known in this term.
        self.offset: float | None = None
        #: At the monotonic time t, the replicated time is at least ``_slewed_offset + _SLEW_RATE * t``.
        self._slewed_offset = -inf

    def observe(self, elapsed: float, monotonic: float) -> None:
        """Record that the replicated time was ``elapsed`` when the local monotonic clock was ``monotonic``.

        While the wall clocks are behind the replicated time, a leader advances that time by its monotonic
        clock, slowed to ``_SLEW_RATE``: time = offset + ``_SLEW_RATE`` * monotonic. This method updates the
        offset. Followers call it too, because they may become the leader.
        """
        observed_offset = elapsed - _SLEW_RATE * monotonic
        # An entry can arrive late and then shows an old time, so keep the observation that is furthest ahead.
        self._slewed_offset = max(self._slewed_offset, observed_offset)

    def next_entry_time(self, previous_time: Time, monotonic: float) -> Time:
        """Return the replicated time for the next entry.

        It normally follows the wall clock on which the members agree. If that is behind or unknown, it
        continues on this member's monotonic clock. It is never before the time of the previous entry.

        Args:
            previous_time: The time of the previous entry.
            monotonic: The current value of this member's monotonic clock.
        """
        # Extrapolate from the replicated times that ``observe`` has recorded in ``_slewed_offset``. The rate
        # is slightly below 1, so that a wall clock which is behind can catch up.
        by_monotonic_clock = self._slewed_offset + _SLEW_RATE * monotonic
        if self.offset is None:  # the agreed wall clock is not known in this term
            by_wall_clock = -inf
        else:
            unix_time = self.offset + monotonic  # the agreed wall clock
            # ``Time.elapsed`` never decreases. When an operator sets the time back, it stays ahead of Unix
            # time from then on, and ``shift`` records by how much.
            by_wall_clock = unix_time + previous_time.shift
        elapsed = max(previous_time.elapsed, by_wall_clock, by_monotonic_clock)
        return Time(elapsed, previous_time.shift)
