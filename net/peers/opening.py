"""A connection that a member is opening to a peer. Either the member or the peer may be the one to dial."""

from __future__ import annotations

import trio

from tercet.core.wire.peer import FrameDecoder

from ..world import Connection

__all__ = ["Opening"]


class Opening:
    """Takes the first connection that completes its handshake: the member's own, or a reverse one."""

    def __init__(self) -> None:
        #: That connection and its decoder; None until then.
        self.result: tuple[Connection, FrameDecoder] | None = None
        #: Encloses the member's own attempts to dial, which ``offer`` cancels.
        self.dialing = trio.CancelScope()
        #: Set when the member has finished with the connection, or has given up.
        self.closed = trio.Event()
        #: The pings that the peer has sent on its own connection in the meantime.
        self.pings = 0

    @property
    def is_waiting(self) -> bool:
        """Whether ``offer`` would take a connection."""
        return self.result is None and not self.closed.is_set()

    def offer(self, connection: Connection, decoder: FrameDecoder) -> bool:
        """Return whether the connection was taken. Otherwise it is closed."""
        if not self.is_waiting:
            connection.close()
            return False
        self.result = connection, decoder
        self.dialing.cancel()
        return True

    def close(self) -> None:
        """Close the connection, if there is one, and take no other."""
        if self.result is not None:
            self.result[0].close()
        self.closed.set()
