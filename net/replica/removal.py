"""What a member knows about its own removal from the cluster."""

from __future__ import annotations

import trio


class Removal:
    """A removal is first *noticed* and then *confirmed*. Until then, the last voter may need this member."""

    def __init__(self) -> None:
        #: Set when this member applies its own removal, a peer reports it, or a successor supersedes it.
        self.noticed = trio.Event()
        #: Set when a remaining voter reports that it has saved the removal.
        self.confirmed = trio.Event()
        #: Set when no voter needs this member any longer: its removal is confirmed, or it is superseded.
        self.released = trio.Event()
        #: Whether this member was the leader when it applied its own removal.
        self.was_leader = False
        #: Whether a voter has reported that the cluster has recorded another reason than a repair.
        self.is_no_repair = False

    def on_applied(self, *, is_leader: bool) -> None:
        """Record that the applied membership lacks this member for good."""
        if not self.noticed.is_set():
            self.was_leader = is_leader
            self.noticed.set()

    def confirm(self, *, is_no_repair: bool = False) -> None:
        """Record that a remaining voter has saved the removal."""
        self.is_no_repair |= is_no_repair
        self.confirmed.set()
        self.release()

    def release(self) -> None:
        """Record that the cluster continues without this member's vote."""
        self.noticed.set()
        self.released.set()
