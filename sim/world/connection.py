"""Simulated TCP connections: two endpoints and one pipe per direction.

``Pipe`` models the kernel and keeps working while the process is paused: data arrives, is acknowledged and is
buffered. As on Linux, closing sends FIN after the data, or a reset if unread data remains. A packet for a
closed endpoint triggers a reset. If the peer is unreachable, the sender retransmits with exponential backoff
and fails with ETIMEDOUT when Linux would (see ``tcp_timers``). Only one call reports a failure. After it, a
receive returns EOF and a send raises EPIPE.
"""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from typing import Protocol
from zlib import crc32

import trio

from tercet.net.world import RECEIVE_BYTES

from ..engine.engine import SECOND, Engine
from .errors import os_error
from .host import DeferredWakeup, Process, Waiter
from .link import RTO_MIN, Link, MessageFault
from .packets import Departure
from .tcp_timers import ORPHAN_TIMEOUT, RETRIES, Backoff, Keepalive, TcpSettings

CAPACITY = 262_144  # maximum bytes in flight or unread, per direction
_FIN_TIMEOUT = 60 * SECOND  # net.ipv4.tcp_fin_timeout: how long a closed socket waits for its peer's FIN
_INITIAL_WINDOW_BYTES = 14_600  # what Linux sends without waiting for an acknowledgment (RFC 6928)
_NOTE_DELIVERY = 0x20
_NOTE_FAILURE = 0x21
#: How the digest records the failure of a connection. macOS and Windows have other numbers.
_LINUX_ERRNO = {errno.ECONNRESET: 104, errno.ETIMEDOUT: 110}
#: The type and version of a handshake record, and of the ChangeCipherSpec that precedes an encrypted one.
TLS_HANDSHAKE_STARTS = (b"\x16\x03\x01", b"\x16\x03\x03", b"\x14\x03\x03")
_TLS_HEADER_BYTES = 5  # a type, a version and a 2-byte length (RFC 8446, section 5.1)
_CHUNK_GAP = 50_000  # ns between the two parts of a split delivery
_PIECES_PER_SECOND = 10  # segments per second on a bandwidth-limited link
_PACKET_BYTES = 1460  # minimum segment size on such a link


def is_tls_handshake(data: bytes) -> bool:
    """Return whether ``data`` consists of whole TLS records, the first of which belongs to a handshake."""
    if not data.startswith(TLS_HANDSHAKE_STARTS):
        return False
    position = 0
    while position < len(data):
        header_end = position + _TLS_HEADER_BYTES
        payload_bytes = int.from_bytes(data[header_end - 2 : header_end])
        position = header_end + payload_bytes
    return position == len(data)


def _segment_bytes(link: Link) -> int:
    """Return the size of a segment on a bandwidth-limited link."""
    return max(_PACKET_BYTES, link.bytes_per_second // _PIECES_PER_SECOND)


class Ending(Enum):
    """Why one end of a connection no longer exists."""

    CLOSED = auto()  # by its program
    PROCESS_ENDED = auto()
    POWER_CUT = auto()
    RESET = auto()
    TIMED_OUT = auto()


class EndpointObserver(Protocol):
    """Records what one end of a connection does, for a report or a search. It must not affect the run."""

    #: The process that has this end.
    process: Process

    def on_send(self, data: bytes) -> None: ...

    def on_departure(self, departure: Departure) -> None:
        """Complete the record of the latest send, once its fault is known."""

    def on_arrival(self, count: int) -> None: ...

    def on_read(self, count: int) -> None: ...

    def on_end(self, ending: Ending) -> None: ...


class _Segment:
    __slots__ = ("arrival", "data", "fin", "sent")

    def __init__(self, sent: int, arrival: int, data: bytes, fin: bool) -> None:
        self.sent = sent
        self.arrival = arrival
        self.data = data
        self.fin = fin


class Pipe:
    """One direction: from the sender's kernel to the receiver's buffer."""

    __slots__ = (
        "back",
        "blocked",
        "buffer",
        "buffered",
        "carries_tls",
        "dead",
        "delivered_at",
        "engine",
        "eof",
        "handshake_bytes",
        "in_flight",
        "is_held",
        "is_opaque",
        "is_window_closed",
        "last_arrival",
        "link",
        "orphaned",
        "outstanding_bytes",
        "reader",
        "receiver",
        "retransmission",
        "sender",
        "window_probing",
        "writer",
    )

    def __init__(self, engine: Engine, link: Link, back: Link, sender: Endpoint, receiver: Endpoint) -> None:
        """Create an empty pipe. Data takes ``link``; acknowledgments and window updates take ``back``."""
        self.engine = engine
        self.link = link
        self.back = back
        self.sender = sender
        self.receiver = receiver
        self.in_flight: deque[_Segment] = deque()
        self.last_arrival = 0  # of the newest segment, to preserve order
        self.delivered_at = 0  # when a segment last reached the receiver's kernel
        self.outstanding_bytes = 0  # sent, but not read by the receiving program
        self.is_window_closed = False  # the sender waits for the window to open
        self.blocked = False  # the oldest segment cannot pass the link
        self.is_held = False  # a clog holds that segment, and will release it
        self.retransmission: Backoff | None = None  # exists while an acknowledgment is overdue
        self.window_probing: Backoff | None = None  # the latest series; it runs while the window is closed
        self.dead = False  # it carries nothing any more
        self.orphaned = False  # the sender has vanished, so nothing is retransmitted
        self.buffer: deque[bytes] = deque()
        self.buffered = 0
        self.eof = False
        #: OpenSSL's entropy is real, so the run must not depend on the bytes, or on the size of a signature.
        self.carries_tls = False
        self.is_opaque = False  # the digest leaves out its bytes, because a real server takes part
        self.handshake_bytes = 0  # the unread bytes up to the end of the latest TLS handshake message
        self.reader = Waiter(receiver.process)
        self.writer = Waiter(sender.process)

    def send(self, data: bytes, fin: bool = False) -> None:
        """Put ``data`` and, with ``fin``, the end of the stream in flight. The caller checks the window."""
        link = self.link
        sent_at = self.engine.now
        if link.source.stalled_until > sent_at:  # a blocked program runs ahead of virtual time
            sent_at = link.source.stalled_until
        self.outstanding_bytes += len(data)
        if data and self.sender.observer is not None:
            self.sender.observer.on_send(data)
        if self.carries_tls and is_tls_handshake(data):
            self.handshake_bytes = self.outstanding_bytes

        fault = None
        # Without a trigger or a pending fault, ``announce`` would do nothing.
        if data and (link.source.on_io or link.message_faults):
            has_varying_bytes = self.carries_tls or self.is_opaque  # no fault may depend on them
            fault = link.announce(b"" if has_varying_bytes else data)
        if data and self.sender.observer is not None:
            effective_fault = None if fault is None or fault.action == "duplicate" else fault
            self.sender.observer.on_departure(Departure.of(self.sender.process, link, effective_fault))

        ends_with_handshake = 0 < self.handshake_bytes == self.outstanding_bytes
        newest = self.in_flight[-1] if self.in_flight else None
        if fault is not None:
            self._launch_with_fault(sent_at, data, fault)
        elif ends_with_handshake:
            # The size of a handshake message is random, so it must not decide the number of segments.
            self._launch(sent_at, data, fin)
        elif link.bytes_per_second:
            self._launch_in_segments(sent_at, data, fin)
        elif newest is not None and newest.sent == sent_at and not (fin or newest.fin):
            newest.data += data  # writes made at the same instant share a segment
        else:
            self._launch(sent_at, data, fin)

    def _launch_in_segments(self, sent_at: int, data: bytes, fin: bool) -> None:
        """Split a write on a bandwidth-limited link, so that early bytes arrive before later ones."""
        size = _segment_bytes(self.link)
        for start in range(0, len(data) or 1, size):  # a FIN without data needs a segment too
            is_last = start + size >= len(data)
            self._launch(sent_at, data[start : start + size], fin and is_last)

    def _launch(self, sent_at: int, data: bytes, fin: bool, *, not_before: int = 0) -> None:
        """Schedule the arrival of one segment, behind all earlier ones. Times are in virtual ns."""
        # The size of a TLS handshake message is random, so it must not affect the arrival time.
        size = _PACKET_BYTES if self.carries_tls and is_tls_handshake(data) else len(data)
        # A connection with little data in flight, such as one for heartbeats, must not wait on the link for
        # the bulk transfer of another connection.
        is_light = not self.in_flight or self.outstanding_bytes <= _segment_bytes(self.link)
        arrival = self.link.arrival(size, is_light=is_light)
        if arrival < self.last_arrival:
            arrival = self.last_arrival
        if arrival < not_before:
            arrival = not_before

        self.last_arrival = arrival
        self.in_flight.append(_Segment(sent_at, arrival, data, fin))
        self.engine.at(arrival, self._arrive)

    def _launch_with_fault(self, sent_at: int, data: bytes, fault: MessageFault) -> None:
        """Launch a segment late, or break the connection before it arrives.

        TCP keeps the order and discards duplicates. It loses data only if the connection breaks.
        """
        normal_arrival = max(self.last_arrival, sent_at + self.link.delay())
        if fault.action == "delay" and not self.link.adds_up_delays:
            # A storm delays dozens of messages on one connection, and their sum would outlast the healing.
            self._launch(sent_at, data, fin=False, not_before=sent_at + self.link.delay() + fault.delay)
        elif fault.action == "delay":
            self._launch(sent_at, data, fin=False, not_before=normal_arrival + fault.delay)
        elif fault.action == "hold":
            # The data counts as sent later, so ``discard_after`` removes it if the sender dies before then.
            self._launch(sent_at + fault.delay, data, fin=False, not_before=normal_arrival + fault.delay)
        elif fault.action == "drop":
            self.engine.at(normal_arrival, self._break)
            self._launch(sent_at, data, fin=False, not_before=normal_arrival + 1)
        else:  # the receiver never sees a duplicate
            self._launch(sent_at, data, fin=False)

    def _break(self, _: object) -> bool:
        self.kill()
        woke = self.sender.fail(errno.ECONNRESET)
        return self.receiver.fail(errno.ECONNRESET) or woke

    def read(self, limit: int) -> bytes:
        """Read at most ``limit`` bytes from the receive buffer and open the window."""
        buffer = self.buffer
        if self.link.target.on_io is not None:
            self.link.announce_receipt()
        fits_without_copy = len(buffer) == 1 and len(buffer[0]) <= limit
        if fits_without_copy:
            data = buffer.popleft()
        else:
            joined = b"".join(buffer)
            buffer.clear()
            data = joined[:limit]
            if len(joined) > limit:
                buffer.append(joined[limit:])
        if self.receiver.observer is not None:
            self.receiver.observer.on_read(len(data))
        self.buffered -= len(data)
        self.outstanding_bytes -= len(data)
        if self.handshake_bytes:
            self.handshake_bytes = max(self.handshake_bytes - len(data), 0)
        if self.is_window_closed:
            self.is_window_closed = False
            self.engine.after(self.back.delay(), self._on_window_update)
        return data

    def update_window(self) -> None:
        """Open the window if there is room, after a proxy has consumed sent data."""
        if self.is_window_closed and self.outstanding_bytes < CAPACITY:
            self.is_window_closed = False
            self.engine.after(self.back.delay(), self._on_window_update)

    def wait_for_window(self) -> None:
        """Record that the sender has more data than the window allows, and start to probe the window."""
        if not self.is_window_closed:
            self.is_window_closed = True
            self.window_probing = Backoff(self.engine.now)
            self.engine.after(self.window_probing.next_interval(), self._probe_window, self.window_probing)

    def kill(self) -> None:
        """Drop all traffic. The caller notifies the endpoints."""
        self.dead = True
        self.in_flight.clear()

    def discard_after(self, now: int) -> bool:
        """Discard segments sent after ``now``, when the sender died. Return whether they included a FIN."""
        fin = False
        while self.in_flight and self.in_flight[-1].sent > now:
            segment = self.in_flight.pop()
            self.outstanding_bytes -= len(segment.data)
            fin = fin or segment.fin
        return fin

    def orphan(self) -> None:
        """Handle power loss at the sender: segments in flight arrive, but nothing is retransmitted."""
        self.discard_after(self.engine.now)
        self.orphaned = True
        if self.blocked:
            self.kill()

    # -- events -----------------------------------------------------------------------------------

    def _arrive(self, _: object) -> bool:
        """Deliver the segments that are due, and return whether a task was woken.

        A clogged link holds them until its release. A cut link loses them until a retransmission.
        """
        if self.dead or self.blocked or not self.in_flight:
            return False
        link = self.link
        if link.clogged:
            self.blocked = True
            self.is_held = True
            link.wait_for_release(self)
            self._start_retransmitting()
            return False
        # The segment is lost. Only a retransmission delivers it, and a sender without power makes none.
        if link.cut or not link.target.up or 0 < link.mtu < len(self.in_flight[0].data):
            if self.orphaned:
                self.kill()
                return False
            self.blocked = True
            self._start_retransmitting()
            return False
        # Across a one-way cut, the data arrives but the sender does not learn that. The congestion window
        # is not simulated, so later data arrives too.
        if self.back.cut or self.back.clogged:
            self._start_retransmitting()
        else:
            self.retransmission = None
        return self._deliver()

    def released(self, _: object) -> bool:
        """Resume delivery after the link is unclogged."""
        self.blocked = False
        self.is_held = False
        return self._arrive(None)

    def _start_retransmitting(self) -> None:
        """Start the retransmission timer, unless it runs already or the sender has lost power."""
        if self.retransmission is None and not self.orphaned:
            self.retransmission = Backoff(self.engine.now)
            self._set_retransmission_timer(self.retransmission)

    def _set_retransmission_timer(self, series: Backoff) -> None:
        due = min(self.engine.now + series.next_interval(), self._deadline_of(series))
        self.engine.at(due, self._retransmit, series)
        self.link.note_retransmission(due)

    def _deadline_of(self, series: Backoff) -> int:
        """Return the virtual time at which the sender stops retransmitting."""
        settings = self.sender.settings
        if self.sender.gone and not settings.user_timeout_ns:  # its program has closed it
            return series.began + ORPHAN_TIMEOUT
        return series.began + settings.retransmission_timeout_ns

    def _retransmit(self, series: Backoff) -> bool:
        """Send the unacknowledged data again, or give up. Return whether a task was woken."""
        if self.dead or self.orphaned or series is not self.retransmission:
            return False
        if self.engine.now >= self._deadline_of(series):
            self.kill()  # Linux does not notify the peer
            return self.sender.fail(errno.ETIMEDOUT)
        woke = False
        if not self.blocked:
            # The data has arrived, but the acknowledgment or the reset was lost.
            is_acknowledged = self.sender.probe_peer()
            if is_acknowledged:
                self.retransmission = None
        # Deliver the lost segment if the link works again. ``released`` delivers one that a clog holds.
        elif not (self.is_held or self.link.dead):
            self.blocked = False
            woke = self._arrive(None)
        is_still_unacknowledged = series is self.retransmission
        if is_still_unacknowledged:
            self._set_retransmission_timer(series)
        return woke

    def _probe_window(self, series: Backoff) -> bool:
        """Probe a closed window, and schedule the next probe or time out. Return whether a task was woken.

        The probes detect a receiver that has vanished while its buffer was full.
        """
        sender = self.sender
        # An event cannot be cancelled, so ignore one of a series that has ended or has been replaced.
        if sender.gone or not self.is_window_closed or series is not self.window_probing:
            return False
        now = self.engine.now
        user_timeout = sender.settings.user_timeout_ns
        has_user_timeout_passed = user_timeout > 0 and now - series.began >= user_timeout
        if self.in_flight:  # the data is still on its way, so the receiver has not closed the window yet
            series.began = now
        elif series.unanswered >= RETRIES or has_user_timeout_passed:
            return sender.fail(errno.ETIMEDOUT)
        elif sender.probe_peer():
            series.unanswered = 0
        else:
            series.unanswered += 1
        due = now + series.next_interval()
        if user_timeout:
            due = min(due, series.began + user_timeout)
        self.engine.at(due, self._probe_window, series)
        return False

    def _deliver(self) -> bool:
        """Move the segments that have arrived into the receive buffer. Return whether a task was woken."""
        now = self.engine.now
        in_flight = self.in_flight
        receiver = self.receiver
        while in_flight and in_flight[0].arrival <= now:
            segment = in_flight[0]
            if 0 < self.link.mtu < len(segment.data):
                self.engine.at(now, self._arrive)  # which loses it
                break
            if receiver.gone:
                in_flight.clear()
                receiver.reset_peer()
                if not self.sender.gone:  # if the reset is lost, a retransmission causes another
                    self._start_retransmitting()
                return False
            self.delivered_at = now
            data = segment.data
            # Split nothing until the last TLS handshake message has arrived, because its size is random.
            can_split = self.link.split_rate and self.handshake_bytes <= self.buffered
            split_at = self.link.split_point(len(data)) if can_split else 0
            if split_at:
                self._delay_rest(segment, data[split_at:])
                data = data[:split_at]
            else:
                in_flight.popleft()
            if data:
                self.buffer.append(data)
                self.buffered += len(data)
                if receiver.observer is not None:
                    receiver.observer.on_arrival(len(data))
                checksum = 0 if self.carries_tls or self.is_opaque else crc32(data)
                self.engine.note(_NOTE_DELIVERY, receiver.process.host.index, checksum)
            if segment.fin and not split_at:
                self.eof = True
        if self.buffer or self.eof:
            return self.reader.fire()
        return False

    def _delay_rest(self, segment: _Segment, rest: bytes) -> None:
        """Let the second part of a split segment arrive a moment after the first."""
        segment.data = rest
        segment.arrival = self.engine.now + _CHUNK_GAP
        segment.sent = -1  # so that no write is coalesced with it, and ``discard_after`` keeps it
        self.last_arrival = max(self.last_arrival, segment.arrival)
        self.engine.at(segment.arrival, self._arrive)

    def _on_window_update(self, _: object) -> bool:
        """Wake the sender, or try again later if the link blocks the update."""
        if self.dead:
            return False
        if self.back.dead or self.back.clogged:
            self.engine.after(RTO_MIN, self._on_window_update)
            return False
        return self.writer.fire()


class Endpoint:
    """One end of a connection: the ``Connection`` interface of a process."""

    def __init__(self, process: Process, address: str, remote: str) -> None:
        """Register a socket with ``process``. It is usable after ``attach``. Addresses are "IP:port"."""
        self.process = process
        self.address = address
        self._remote = remote
        self._error = 0  # the errno with which the connection has failed
        self._error_reported = False  # a send or a receive has raised ``_error``
        self._closed = False
        self._sending_closed = False
        self.gone = False  # the kernel has dropped the connection
        self.settings = TcpSettings()  # change them with ``configure``
        self._keepalive: Keepalive | None = None
        #: Whether a reset always overtakes the data in flight, as it can after packet loss. Tercet's own code
        #: must tolerate that. ``sim.host_os`` turns it off, since a run without faults loses no packets.
        self.reset_overtakes_data = True
        self.tap: Callable[[bytes], None] | None = None  # receives a copy of all sent data
        self.observer: EndpointObserver | None = None  # only in a search's first run and in its report
        #: For ``sim.host_os``: the positions in the stream at which the latest calls of ``send`` have ended.
        self.send_ends: list[int] = []
        self._receiving = False
        self._sending = False
        self._in: Pipe
        self._out: Pipe
        self._handle = process.next_handle()
        process.resources[self._handle] = self

    @property
    def remote(self) -> str:
        return self._remote

    @property
    def readable(self) -> bool:
        """Whether ``receive`` would return or raise immediately."""
        return bool(self._in.buffer) or self._in.eof or bool(self._error)

    @property
    def has_unread_handshake(self) -> bool:
        """Whether the peer has sent a TLS handshake message that has not been read. Its size is random."""
        return self._in.handshake_bytes > 0

    def configure(self, settings: TcpSettings) -> None:
        """Apply socket options. If they change the keepalive settings, the idle time starts anew."""
        is_keepalive_changed = settings.keepalive != self.settings.keepalive
        self.settings = settings
        if is_keepalive_changed:
            self._stop_keepalive()
            if settings.keepalive is not None and not self.gone:
                self._keepalive = Keepalive(self._out.engine, self, settings.keepalive)

    def _stop_keepalive(self) -> None:
        if self._keepalive is not None:
            self._keepalive.stop()
            self._keepalive = None

    def start_tls(self) -> None:
        """Leave the connection's further bytes out of the digest, and deliver handshake messages whole."""
        self._in.carries_tls = True
        self._out.carries_tls = True

    def make_opaque(self) -> None:
        """Leave the connection's further bytes, in both directions, out of the digest."""
        self._in.is_opaque = True
        self._out.is_opaque = True

    # -- the port ---------------------------------------------------------------------------------

    def try_send(self, data: bytes) -> int:
        """Send as much of ``data`` as the window allows, and return the number of bytes. That may be 0."""
        self._check_can_send()
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this connection")
        out = self._out
        room = CAPACITY - out.outstanding_bytes
        if room >= len(data):
            if data:
                out.send(bytes(data))
                if self.tap is not None:
                    self.tap(data)
            return len(data)
        out.wait_for_window()
        if room <= 0:
            return 0
        out.send(bytes(data[:room]))
        if self.tap is not None:
            self.tap(data[:room])
        return room

    async def send_all(self, data: bytes) -> None:
        """Send ``data``, and wait whenever the window is closed. If cancelled, it may have sent a part."""
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this connection")
        await trio.lowlevel.checkpoint_if_cancelled()
        sent = self.try_send(data)
        if sent == len(data):
            await self._yield_after_call()
        while sent < len(data):
            self._sending = True
            try:
                await self._out.writer.wait()
            finally:
                self._sending = False
            sent += self.try_send(data[sent:])

    async def wait_writable(self) -> None:
        """Wait until ``try_send`` would accept data or raise."""
        await trio.lowlevel.checkpoint()
        out = self._out
        while out.outstanding_bytes >= CAPACITY and not (self._closed or self._error):
            out.wait_for_window()
            await out.writer.wait()
        self._check_can_send()

    async def receive(self, max_bytes: int) -> bytes:
        """Wait for data, and return at most ``max_bytes``. No bytes mean the end of the stream."""
        self._start_receiving()
        try:
            await trio.lowlevel.checkpoint_if_cancelled()
            was_readable = self.readable
            while not (self.readable or self._closed):
                await self._in.reader.wait()
            data = self._read(max_bytes)
            if was_readable:  # otherwise the wait has let other tasks run
                await self._yield_after_call()
            return data
        finally:
            self._receiving = False

    async def receive_each(self, on_data: Callable[[bytes], bool], *, urgent: bool = False) -> None:
        """Pass received data to ``on_data`` until that returns False or the stream ends.

        As with the real poller, no other task runs between the callbacks for data that has already arrived.
        ``urgent`` has no effect in a simulation.
        """
        self._start_receiving()
        pipe = self._in
        try:
            if self.readable:
                await trio.lowlevel.cancel_shielded_checkpoint()
            while True:
                while not (self.readable or self._closed):
                    await pipe.reader.wait()
                await trio.lowlevel.checkpoint_if_cancelled()
                # The fault ``tcp-split`` also splits reads, except those of a TLS handshake, whose size is
                # random.
                can_split = pipe.link.split_rate and not pipe.handshake_bytes
                split_at = pipe.link.split_point(pipe.buffered) if can_split else 0
                max_bytes = min(split_at, RECEIVE_BYTES) if split_at else RECEIVE_BYTES
                try:
                    data = self._read(max_bytes)
                except OSError as problem:
                    raise trio.BrokenResourceError(str(problem)) from problem
                # The callback gets the end of the stream too, as empty data.
                wants_more = on_data(data)
                if not wants_more or not data:
                    break
            self._check_open()  # the callback may have closed the connection
            await self._yield_after_call()
        finally:
            self._receiving = False

    def _start_receiving(self) -> None:
        self._check_open()
        if self._receiving:
            raise trio.BusyResourceError("another task is receiving on this connection")
        self._receiving = True

    def _read(self, max_bytes: int) -> bytes:
        """Return buffered data or EOF, or raise. The connection must be ``readable`` or closed."""
        self._check_open()
        if self._in.buffer:
            self.process.network_operation()
            return self._in.read(max_bytes)
        if self._in.eof or self._error_reported:
            return b""
        raise self._take_error()

    async def _yield_after_call(self) -> None:
        """Let other tasks run between a call's effect and its return. They may cancel or close meanwhile."""
        await trio.lowlevel.cancel_shielded_checkpoint()
        self.process.check()

    def close_sending(self) -> None:
        self.process.network_operation()
        self._check_open()
        if not (self._sending_closed or self._error):
            self._sending_closed = True
            self._out.send(b"", fin=True)

    def close(self) -> None:
        if self._closed or not self.process.alive:
            return
        self.cut(reset=self._in.buffered > 0)

    # -- non-blocking calls, for ``sim.host_os`` --------------------------------------------------

    @property
    def error(self) -> int:
        """The errno with which the connection has failed, or 0."""
        return self._error

    @property
    def available(self) -> int:
        """The number of bytes that have arrived and are unread."""
        return self._in.buffered

    @property
    def other_end(self) -> Endpoint:
        """The peer's end of the connection."""
        return self._in.sender

    @property
    def peer_has_finished(self) -> bool:
        """Whether the peer's FIN has arrived."""
        return self._in.eof

    @property
    def last_delivery(self) -> int:
        """When a segment last arrived at either end, in virtual ns; 0 if none has."""
        return max(self._in.delivered_at, self._out.delivered_at)

    @property
    def has_pending_data(self) -> bool:
        """Whether this end waits for an overdue acknowledgment, or for the peer's window to open."""
        return self._out.retransmission is not None or self._out.is_window_closed

    def probe_peer(self) -> bool:
        """Send a probe, and return whether it is acknowledged. A peer that is gone sends a reset."""
        if any(link.dead or link.clogged for link in (self._out.link, self._in.link)):
            return False
        peer = self._out.receiver
        if not peer.gone:
            return True
        # After ``close``, the peer's kernel keeps the connection for a while, but accepts no data.
        is_peer_closing = self._in.eof and self._in.engine.now - self._in.delivered_at < _FIN_TIMEOUT
        if is_peer_closing and not self.has_pending_data:
            return True
        peer.reset_peer()
        return False

    def give_up_probing(self) -> bool:
        """Fail with ETIMEDOUT because keepalive has had no response. Return whether a task was woken."""
        self.reset_peer()  # it arrives if only the other direction is cut
        return self.fail(errno.ETIMEDOUT)

    def arriving_from(self, within_ns: int) -> Endpoint | None:
        """Return the peer, if its latest data is in flight or has arrived in the last ``within_ns``."""
        pipe = self._in
        return pipe.sender if pipe.engine.now - pipe.last_arrival < within_ns else None

    def notify(self, target: DeferredWakeup) -> None:
        """Fire ``target`` whenever this end may have become readable or writable. No task may wait on it."""
        self._in.reader = self._out.writer = target  # type: ignore[assignment]

    def poll_writable(self) -> bool:
        """Return whether ``try_send`` would accept data or raise. If not, a notification will follow."""
        if self._out.outstanding_bytes < CAPACITY or self._error:
            return True
        self._out.wait_for_window()
        return False

    def receive_now(self, max_bytes: int, peek: bool) -> bytes:
        """Return buffered data, or no bytes if there is none."""
        pipe = self._in
        if not pipe.buffer:
            return b""
        self.process.network_operation()
        return b"".join(pipe.buffer)[:max_bytes] if peek else pipe.read(max_bytes)

    # -- the kernel -------------------------------------------------------------------------------

    def move_to(self, process: Process) -> None:
        """Let this end last as long as another process of the host."""
        if process is not self.process:
            self._handle = process.take_socket(self.process, self._handle)
            self.process = process
            if self.observer is not None:
                self.observer.process = process

    def attach(self, incoming: Pipe, outgoing: Pipe) -> None:
        self._in = incoming
        self._out = outgoing

    def cut(self, *, reset: bool, silent: bool = False) -> None:
        """Close this end permanently.

        Args:
            reset: Send a reset instead of the remaining data and FIN.
            silent: Do not notify the peer until it sends something, as after a power cut.
        """
        if self.observer is not None:
            self.observer.on_end(self._reason_for_cut(silent))
        self._close_locally()
        # A connection that has failed sends nothing more.
        if self._error:
            return
        if silent:
            self._out.orphan()
        elif reset:
            self._abort_sending()
        else:
            self._finish_sending()

    def _abort_sending(self) -> None:
        """Send a reset. The data in flight is lost, unless Linux would have transmitted it already."""
        if self._has_data_ahead_of_reset():
            self._out.orphan()
        else:
            self._out.kill()
        self.reset_peer()

    def _finish_sending(self) -> None:
        """Send a FIN after the data in flight, unless the program has sent one itself."""
        # A program that ran ahead of virtual time may have sent data and a FIN after its death.
        killed_at = self.process.ended
        if killed_at is not None:
            has_discarded_fin = self._out.discard_after(killed_at)
            if has_discarded_fin:
                self._sending_closed = False

        if not self._sending_closed:
            self._sending_closed = True
            self._out.send(b"", fin=True)

    def _has_data_ahead_of_reset(self) -> bool:
        """Return whether data is in flight that Linux would have transmitted already, so that it arrives."""
        out = self._out
        if self.reset_overtakes_data or out.blocked or not out.in_flight:
            return False
        return sum(len(segment.data) for segment in out.in_flight) <= _INITIAL_WINDOW_BYTES

    def _reason_for_cut(self, silent: bool) -> Ending:
        if silent:
            return Ending.POWER_CUT
        return Ending.CLOSED if self.process.alive else Ending.PROCESS_ENDED

    def fail(self, code: int) -> bool:
        """Fail the connection with errno ``code``. Return whether a task was woken."""
        if self._error or self._closed:
            return False
        self._error = code
        if self.observer is not None:
            self.observer.on_end(Ending.TIMED_OUT if code == errno.ETIMEDOUT else Ending.RESET)
        self.gone = True  # data already received stays readable, as on Linux
        self._stop_keepalive()
        self._out.kill()
        self.process.host.engine.note(_NOTE_FAILURE, self.process.host.index, _LINUX_ERRNO[code])
        self.process.resources.pop(self._handle, None)
        woke = self._in.reader.fire()
        return self._out.writer.fire() or woke

    def reset_peer(self) -> None:
        """Send a reset to the peer. It is lost if the link is cut.

        It overtakes the data in flight, except for data that Linux would have transmitted already. The reset
        then arrives right after that data.
        """
        link = self._out.link
        if not link.source.up:
            return
        peer = self._out.receiver
        engine = self._out.engine

        def arrives(_: object) -> bool:
            if self._out.last_arrival > engine.now and self._has_data_ahead_of_reset():
                engine.at(self._out.last_arrival, arrives)
                return False
            if link.dead:
                return False
            return peer.fail(errno.ECONNRESET)

        engine.after(link.delay(), arrives)

    def _close_locally(self) -> None:
        """Close this end locally: discard its unread data, and wake the tasks that wait on it."""
        self._closed = True
        self.gone = True
        self._stop_keepalive()
        self.process.resources.pop(self._handle, None)
        self._in.buffer.clear()
        self._in.buffered = 0
        self._in.reader.fire()
        self._out.writer.fire()

    def _check_open(self) -> None:
        self.process.check()
        if self._closed:
            raise trio.ClosedResourceError("this connection was closed")

    def _check_can_send(self) -> None:
        self.process.network_operation()
        if self._closed:
            raise trio.ClosedResourceError("this connection was closed")
        if self._error or self._sending_closed:
            raise self._take_error()

    def _take_error(self) -> OSError:
        """Return the connection's failure the first time, and otherwise EPIPE.

        As on Linux, a reset that follows the peer's FIN also gives EPIPE.
        """
        code = errno.EPIPE
        if self._error and not self._error_reported:
            self._error_reported = True
            is_reset_after_fin = self._error == errno.ECONNRESET and self._in.eof
            if not is_reset_after_fin:
                code = self._error
        return os_error(code)


def connected_pair(
    engine: Engine, forward: Link, back: Link, client: Process, server: Process, addresses: tuple[str, str]
) -> tuple[Endpoint, Endpoint]:
    """Return the client's and the server's end of a new connection. ``addresses`` has the same order."""
    client_address, server_address = addresses
    client_end = Endpoint(client, client_address, server_address)
    server_end = Endpoint(server, server_address, client_address)
    to_server = _open_pipe(engine, forward, back, client_end, server_end)
    to_client = _open_pipe(engine, back, forward, server_end, client_end)
    client_end.attach(to_client, to_server)
    server_end.attach(to_server, to_client)
    return client_end, server_end


def _open_pipe(engine: Engine, link: Link, back: Link, sender: Endpoint, receiver: Endpoint) -> Pipe:
    if link.proxy is None:
        return Pipe(engine, link, back, sender, receiver)
    proxied: Pipe = link.proxy.open(engine, back, sender, receiver)
    return proxied
