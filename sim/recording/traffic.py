"""Record the bytes of TCP connections, with when each side sent and read them.

The report of a failure shows the requests in them, and the search aims its faults at them.
The run only copies the bytes. They are decoded afterward, so no parser runs on a program's thread, where it
could be preempted, and the report knows for each response whether the client ever read it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from ..cluster import port_of
from ..common.objects import ObjectId
from ..engine.engine import SECOND
from ..protocols import Protocol
from ..protocols.decoders import GREETING_BYTES, recognize
from ..world.connection import TLS_HANDSHAKE_STARTS, Ending, Endpoint
from ..world.host import Process
from ..world.packets import Departure
from .causes import CauseSource, Origin, Receipt
from .timeline import SourceLine

#: The memory for all connections. Beyond it, the recording of the oldest ones is discarded.
_BYTES_MAX: Final = 64 << 20
_BYTES_PER_CALL: Final = 400  # for the record of one send or read
_NO_ORIGIN: Final = Origin()
_ENDINGS: Final = {
    Ending.CLOSED: "{} closed the connection",
    Ending.PROCESS_ENDED: "the process on {} ended",
    Ending.POWER_CUT: "{} lost power",
    Ending.RESET: "the connection was reset",
    Ending.TIMED_OUT: "the connection timed out on {}",
}


class Moment(NamedTuple):
    """A point in a run. Moments sort in the order in which they happened."""

    position: int  # the number of the timeline's events before it, or for the search, of operations
    order: float  # among all recorded moments
    at: float  # in seconds on the timeline's clock


class Author(NamedTuple):
    """The code that sends a request; see ``ProgramCallEvent``."""

    thread: str
    line: SourceLine | None = None
    library_line: SourceLine | None = None
    objects: tuple[ObjectId, ...] = ()  # its task of ``spread``, if any


class Transfer(NamedTuple):
    """One send or read."""

    end: int  # the position in the stream after its last byte
    moment: Moment
    author: Author | None  # only for what a client sends
    # Only the run for a report has the causes.
    origin: Origin = _NO_ORIGIN  # of a send
    receipt: Receipt | None = None  # of a read
    departure: Departure | None = None  # of a send


def _first_reaching(transfers: list[Transfer], byte_count: int) -> int:
    """Return the index of the transfer that brought the total to at least ``byte_count``, or the length."""
    return bisect_left(transfers, byte_count, key=lambda transfer: transfer.end)


class RecordedEnding(NamedTuple):
    """How and when one end of a connection was closed."""

    how: Ending
    moment: Moment


class RecordedEnd:
    """What one end of a connection has done. It implements ``connection.EndpointObserver``."""

    def __init__(self, connection: RecordedConnection, process: Process) -> None:
        self._connection = connection  # to which this end belongs
        #: The process that has opened or accepted the connection.
        self.process = process
        #: All that it has sent.
        self.stream = bytearray()
        #: How and when this end was closed; None while it is open.
        self.ending: RecordedEnding | None = None
        #: How many bytes of the peer's stream have reached its host.
        self.arrived_count = 0
        #: The sends of ``stream``.
        self.sends: list[Transfer] = []
        #: Its reads of the peer's stream.
        self.reads: list[Transfer] = []

    @property
    def host(self) -> str:
        """The name of its host."""
        return self.process.host.name

    @property
    def ending_text(self) -> str:
        """Why this end no longer exists, such as "web lost power"; "" while it is open."""
        return "" if self.ending is None else _ENDINGS[self.ending.how].format(self.host)

    @property
    def send_moments(self) -> list[Moment]:
        """When it has made each of its sends."""
        return [send.moment for send in self.sends]

    @property
    def send_ends(self) -> list[int]:
        """How many bytes it had sent after each of its sends."""
        return [send.end for send in self.sends]

    def sent_at(self, position: int) -> Moment:
        """Return when it had sent ``position`` bytes, which is at most the length of ``stream``."""
        return self.sends[_first_reaching(self.sends, position)].moment

    def left_at(self, position: int) -> float | None:
        """Return when ``position`` bytes had left the host, or None if they never have. See ``Departure``."""
        send = self.sends[_first_reaching(self.sends, position)]
        connection = self._connection
        peer = connection.server if self is connection.client else connection.client
        return connection.traffic.time_of(
            send.moment, send.departure, has_arrived=peer.arrived_count >= position
        )

    def author_of(self, position: int) -> Author:
        """Return the code that sent the byte at ``position``."""
        return self.sends[_first_reaching(self.sends, position + 1)].author or Author(self.process.name)

    def read_at(self, position: int) -> Moment | None:
        """Return when it had read ``position`` bytes of the peer's stream, or None if it never had."""
        index = _first_reaching(self.reads, position)
        return self.reads[index].moment if index < len(self.reads) else None

    def on_send(self, data: bytes) -> None:
        connection = self._connection
        if not connection.is_recorded:
            return
        self.stream += data
        traffic = connection.traffic
        author = traffic.author() if self is connection.client else None
        origin = _NO_ORIGIN if traffic.causes is None else traffic.causes.on_send()
        self.sends.append(Transfer(len(self.stream), traffic.moment(), author, origin))
        connection.grow(len(data))

    def on_departure(self, departure: Departure) -> None:
        if not self._connection.is_recorded:
            return
        previous = self.sends[-2].departure if len(self.sends) > 1 else None
        if previous is not None and previous.at_ns > departure.at_ns:  # it queues behind held bytes
            extra_ns = previous.at_ns - departure.at_ns
            departure = departure._replace(at_ns=previous.at_ns, wait_ns=departure.wait_ns + extra_ns)
        self.sends[-1] = self.sends[-1]._replace(departure=departure)

    def on_arrival(self, count: int) -> None:
        if not self._connection.traffic.is_stopped:
            self.arrived_count += count

    def on_read(self, count: int) -> None:
        connection = self._connection
        if connection.is_recorded:
            end = count + (self.reads[-1].end if self.reads else 0)
            traffic = connection.traffic
            receipt = traffic.causes.on_read() if traffic.causes is not None and count else None
            self.reads.append(Transfer(end, traffic.moment(), None, receipt=receipt))
            connection.grow(0)

    def on_end(self, ending: Ending) -> None:
        if self._connection.is_recorded and self.ending is None:
            self.ending = RecordedEnding(ending, self._connection.traffic.moment())

    def clear(self) -> None:
        """Release the memory of the recording."""
        self.stream.clear()
        self.sends.clear()
        self.reads.clear()


class RecordedConnection:
    """Both ends of one connection."""

    def __init__(self, traffic: Traffic, client: Process, server: Process, port: int = 0) -> None:
        #: That of the server.
        self.port = port
        #: The recording to which it belongs.
        self.traffic = traffic
        #: The end that has connected.
        self.client = RecordedEnd(self, client)
        #: The end that has accepted.
        self.server = RecordedEnd(self, server)
        #: None until the client has sent its first bytes, and for an unknown protocol.
        self.protocol: Protocol | None = None
        #: The memory that it uses, in bytes.
        self.size = 0

    @property
    def is_recorded(self) -> bool:
        """False once the recording has stopped, or has discarded this connection."""
        return not self.traffic.is_stopped and self in self.traffic.connections

    def grow(self, count: int) -> None:
        """Account for a call that has stored ``count`` bytes. Recognize the protocol once possible.

        This may discard any connection, including this one: for an unknown protocol, or for lack of space.
        """
        self.size += count + _BYTES_PER_CALL
        self.traffic.size += count + _BYTES_PER_CALL
        # A server that has begun to send does not wait for more of the client's greeting.
        is_greeting_complete = len(self.client.stream) >= GREETING_BYTES or bool(self.server.stream)
        if self.protocol is None and is_greeting_complete:
            self.protocol = recognize(bytes(self.client.stream[:GREETING_BYTES]))
            if self.protocol is None and not self.traffic.keeps(self.client.stream):
                self.traffic.discard(self)
        while self.traffic.size > _BYTES_MAX:
            self.traffic.discard_for_space()


class Traffic:
    """The connections of one run.

    Args:
        moment: Returns the present moment.
        author: Returns the code that is making the current call, or None if no program is.
        keeps_unknown: Also record the connections that speak no known protocol.
        causes: If it is not None, also record the cause of each send, and the user's own protocols.
    """

    def __init__(
        self,
        moment: Callable[[], Moment],
        author: Callable[[], Author | None],
        *,
        keeps_unknown: bool = False,
        causes: CauseSource | None = None,
    ) -> None:
        """Start without connections. ``watch`` adds one."""
        self._keeps_unknown = keeps_unknown
        self.causes = causes
        self.moment = moment
        self.author = author
        #: The recorded connections, oldest first.
        self.connections: dict[RecordedConnection, None] = {}
        #: The memory that they use, in bytes.
        self.size = 0
        #: Whether the test has ended, and when.
        self.is_stopped = False
        self.stopped_at = inf
        #: How many connections were discarded for lack of space.
        self.dropped = 0

    def stop(self) -> None:
        """Record no more. When a test has ended, the simulator closes all connections."""
        if not self.is_stopped:
            self.is_stopped = True
            self.stopped_at = self.moment().at

    def time_of(
        self, call: Moment, departure: Departure | None, *, has_arrived: bool = False
    ) -> float | None:
        """Return when the message of a call has left its host, in seconds, or None if it never has."""
        if departure is None or not departure.wait_ns:
            return call.at
        left_at = call.at + departure.wait_ns / SECOND
        is_unsent = departure.is_cancelled or left_at > self.stopped_at
        return None if is_unsent and not has_arrived else left_at

    def keeps(self, requests: bytearray) -> bool:
        """Return whether to go on recording a connection whose protocol has no decoder."""
        return self._keeps_unknown or (
            self.causes is not None and not requests.startswith(TLS_HANDSHAKE_STARTS)
        )

    def watch(self, client: Endpoint, server: Endpoint) -> None:
        """Record a new connection."""
        connection = RecordedConnection(self, client.process, server.process, port_of(server)[1])
        self.connections[connection] = None
        client.observer = connection.client
        server.observer = connection.server

    def discard(self, connection: RecordedConnection) -> None:
        """Forget a connection, and record no more of it."""
        del self.connections[connection]
        self.size -= connection.size
        connection.client.clear()
        connection.server.clear()

    def discard_for_space(self) -> None:
        """Forget a connection that alone fills half of the space, or else the oldest one."""
        oldest = next(iter(self.connections))
        large = (connection for connection in self.connections if connection.size > _BYTES_MAX // 2)
        self.discard(next(large, oldest))
        self.dropped += 1
