"""The sending half of a peer connection: non-blocking, with a bounded buffer.

``send`` writes directly to the socket, and the ``write_pending`` task sends whatever the kernel did not
accept. Data that would overflow the buffer is rejected, and the caller drops it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from ..common.work import WorkReport
from ..world import Connection

if TYPE_CHECKING:  # clients also use channels and should not import the peer protocol
    from tercet.core.wire.peer import Frame, FrameDecoder

RECEIVE_BYTES: Final = 256 << 10
#: Bytes buffered per connection before further messages are dropped: a full window of appends and the
#: largest frame.
PENDING_BYTES_MAX: Final = 96 << 20


@dataclass(frozen=True, slots=True)
class Identity:
    """The IDs with which a member identifies itself to peers."""

    cluster_id: int
    member_id: int


class Channel:
    """Writes to one connection, buffering at most ``pending_max`` bytes."""

    OPTIONAL_TASKS = ("write_pending",)

    def __init__(self, connection: Connection, pending_max: int) -> None:
        self.connection = connection
        self.accepted_bytes = 0  # total accepted by ``send``
        self._pending_max = pending_max
        self._pending: list[bytes] = []
        self._pending_bytes = 0
        self._sending = False  # ``write_pending`` is passing data to the connection
        self._has_pending = trio.Event()

    @property
    def pending_bytes(self) -> int:
        """The bytes that were accepted, but not yet passed to the connection."""
        return self._pending_bytes

    def send(self, data: bytes) -> bool:
        """Accept all of ``data`` without blocking, or accept none of it and return False.

        False means that the buffer is full or the connection has failed. Handling such a failure is left to
        the reader and writer tasks.
        """
        is_behind_earlier_data = self._sending or self._pending
        if is_behind_earlier_data:
            if self._pending_bytes + len(data) > self._pending_max:
                return False
        else:
            try:
                sent_bytes = self.connection.try_send(data)
            except (OSError, trio.ClosedResourceError):
                return False
            self.accepted_bytes += sent_bytes
            if sent_bytes == len(data):
                return True
            # A part may have been sent already, so the rest is buffered regardless of the limit.
            data = data[sent_bytes:]
        self.accepted_bytes += len(data)
        self._pending.append(data)
        self._pending_bytes += len(data)
        self._has_pending.set()
        return True

    async def write_pending(self) -> None:
        """Send buffered data until cancelled. Raises ``OSError`` if the connection fails."""
        while True:
            await self._has_pending.wait()
            self._has_pending = trio.Event()
            self._sending = True
            while self._pending:
                data = b"".join(self._pending)
                self._pending.clear()
                await self.connection.send_all(data)
                self._pending_bytes -= len(data)
            self._sending = False

    def report_work(self, report: WorkReport) -> None:
        """Report the unsent bytes."""
        if report.is_audit and not self._sending:
            report.counter(self, "_pending_bytes", self._pending_bytes, sum(map(len, self._pending)))
        report.leftover(self, "Channel.pending_bytes", self.pending_bytes)


#: In the handler of a peer call: the channel that will carry its response.
RESPONSE_CHANNEL: Final[ContextVar[Channel]] = ContextVar("response_channel")


async def read_frames(connection: Connection, decoder: FrameDecoder) -> list[Frame]:
    """Return at least one frame, or [] at EOF. Raises ``PeerProtocolError`` or ``OSError``."""
    while data := await connection.receive(RECEIVE_BYTES):
        frames = decoder.feed(data)
        if frames:
            return frames
    return []


async def until_error(write: Callable[[], Awaitable[None]], scope: trio.CancelScope) -> None:
    """Run a connection's writer and cancel ``scope`` if the connection fails."""
    try:
        await write()
    except (OSError, trio.ClosedResourceError):
        scope.cancel()
