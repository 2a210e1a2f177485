"""The kernel's side of sockets: TCP, UDP and socket pairs as non-blocking descriptions.

Results and errors are those of Linux, which ``tests/contract/test_sockets.py`` checks. The seed chooses how
much of a large ``send`` TCP accepts, and whether ``recv`` returns before the last packets have arrived.
"""

from __future__ import annotations

import errno
import stat
import struct
from socket import SO_BROADCAST, SO_LINGER, SO_SNDBUF, SOCK_DGRAM, SOCK_STREAM, SOL_SOCKET
from typing import Any, Final, TypeAlias

from ...engine.escape_guard import refuse
from ...world.connection import CAPACITY, Endpoint, is_tls_handshake
from ...world.datagram import BROADCAST, SimDatagramSocket
from ...world.host import Process
from ...world.network import ANY, LOOPBACK, ConnectionAttempt, NetworkPort, SimListener
from ..kernel import POLLERR, POLLHUP, POLLIN, POLLOUT, POLLRDHUP, Description, current_kernel, os_error
from .keepalive import Keepalive, KeepaliveSettings
from .resolver import wait_for_lookup

__all__ = ["Address", "Channel", "TcpTransport", "Transport", "UdpTransport", "channel_pair"]

Address: TypeAlias = tuple[str, int]

#: The SO_LINGER values, on Unix and on Windows, that make ``close`` reset the connection.
_ABORT: Final = (struct.pack("ii", 1, 0), struct.pack("HH", 1, 0))
_DATAGRAM_BYTES_MAX: Final = 65_507
_SEND_BUFFER_BYTES: Final = 16_384  # the initial size on Linux, from which the buffer grows
_SEGMENT_BYTES, _LOOPBACK_SEGMENT_BYTES = 1448, 32_768
#: Packets that the simulated network delivers together can be this far apart on a real one, in ns.
_PACKET_GAP: Final = 100_000
_SEND_ENDS_MAX: Final = 16


class Transport(Description):
    """A socket. The operations that its kind does not support fail."""

    type = SOCK_STREAM
    file_type = stat.S_IFSOCK

    def __init__(self) -> None:
        super().__init__()
        self.network = current_kernel().sim.network
        self.options: dict[tuple[int, int], Any] = {}
        self.path: Any = None  # the local address of a Unix socket; None for IPv4

    def set_keepalive(self, settings: KeepaliveSettings | None) -> None:
        """Turn TCP keepalive on, or off with None. Other kinds of socket ignore it."""

    def _destination_of(self, name: str) -> str:
        """Return the address for a name or address that the program has passed. Raises ``gaierror``."""
        wait_for_lookup(name)
        return self.network.names.destination_of(name, self.process.host)

    def local_address(self) -> Address:
        return ANY, 0

    def peer_address(self) -> Address:
        raise os_error(errno.ENOTCONN)

    def is_listening(self) -> bool:
        return False

    def available(self) -> int:
        """Return the number of bytes that a read would return at most (FIONREAD)."""
        raise NotImplementedError

    def take_error(self) -> int:
        """Return the pending errno, or 0, and clear it (SO_ERROR)."""
        return 0

    def bind(self, address: Address) -> None:
        raise os_error(errno.EINVAL)

    def listen(self, backlog: int) -> None:
        raise os_error(errno.EOPNOTSUPP)

    def accept(self) -> Transport:
        raise os_error(errno.EOPNOTSUPP)

    def connect(self, address: Address) -> None:
        """Start to connect. The socket is writable once ``take_error`` has the result."""
        raise os_error(errno.EISCONN)

    def shutdown(self, reading: bool, writing: bool) -> None:
        raise os_error(errno.ENOTCONN)

    def receive(self, size: int, peek: bool) -> tuple[bytes, Address | None]:
        """Like ``read``, but also return the sender of a datagram. ``peek`` leaves the data in the buffer."""
        raise NotImplementedError

    def read(self, size: int) -> bytes:
        return self.receive(size, False)[0]

    def send_to(self, data: bytes, address: Address) -> int:
        return self.write(data)


class TcpTransport(Transport):
    """A TCP socket in any state: new, bound, listening, connecting or connected."""

    def __init__(self) -> None:
        super().__init__()
        self._bound: SimListener | None = None  # holds the local address; listens if it has a backlog
        self._attempt: ConnectionAttempt | None = None
        self._endpoint: Endpoint | None = None
        self._connect_error = 0
        self._reported = False  # the connection's error, which Linux reports only once
        self._shut_reading = self._shut_writing = False
        self._sent = self._received = 0  # in bytes
        self._seen = 0  # the position in the stream up to which the program knows that data has arrived
        self._choices = current_kernel().io_choices
        self._keepalive_settings: KeepaliveSettings | None = None  # None while SO_KEEPALIVE is off
        self._keepalive: Keepalive | None = None  # exists once the socket is connected too

    def set_keepalive(self, settings: KeepaliveSettings | None) -> None:
        self._keepalive_settings = settings
        if self._keepalive is not None:
            self._keepalive.stop()
            self._keepalive = None
        if settings is not None and self._endpoint is not None:
            self._keepalive = Keepalive(self._endpoint, settings)

    def is_listening(self) -> bool:
        return self._bound is not None and self._bound.backlog > 0

    def available(self) -> int:
        if self.is_listening():
            raise os_error(errno.EINVAL)
        count = 0 if self._endpoint is None else self._endpoint.available
        self._seen = self._received + count
        return count

    def local_address(self) -> Address:
        bound = self._endpoint or self._bound
        return (ANY, 0) if bound is None else _split(bound.address)

    def peer_address(self) -> Address:
        return _split(self._connected().remote)

    def take_error(self) -> int:
        code, self._connect_error = self._connect_error, 0
        if self._endpoint is not None and self._endpoint.error and not self._reported:
            code, self._reported = self._endpoint.error, True
        return code

    def bind(self, address: Address) -> None:
        if self._bound or self._endpoint or self._attempt:
            raise os_error(errno.EINVAL)
        self._bound = NetworkPort(self.process, self.network).listen_now(*address, backlog=0)
        self._bound.waiter = self.changed

    def listen(self, backlog: int) -> None:
        if self._endpoint or self._attempt:
            raise os_error(errno.EINVAL)
        if self._bound is None:
            self.bind((ANY, 0))
        assert self._bound is not None
        self._bound.backlog = max(backlog, 0) + 1  # as on Linux

    def accept(self) -> Transport:
        if self._bound is None or not self._bound.backlog:
            raise os_error(errno.EINVAL)
        accepted = TcpTransport()
        accepted.options, accepted.path = dict(self.options), self.path
        accepted.set_keepalive(self._keepalive_settings)
        endpoint = self._bound.accept_now()
        endpoint.move_to(accepted.process)  # several processes can share the listener
        accepted._attach(endpoint)
        return accepted

    def move_to(self, process: Process) -> None:
        super().move_to(process)
        if self._bound is not None:
            self._bound.move_to(process)
        if self._endpoint is not None:
            self._endpoint.move_to(process)
        if self._attempt is not None:
            self._attempt.process = process
            if self._attempt.endpoint is not None:
                self._attempt.endpoint.move_to(process)

    def connect(self, address: Address) -> None:
        if self._attempt is not None:
            raise os_error(errno.EALREADY)
        if self._endpoint is not None or (self._bound is not None and self._bound.backlog):
            raise os_error(errno.EISCONN)
        self.process.network_operation()
        ip = self._destination_of(address[0])
        source = self.local_address()[1]
        self.network.socket_api_ports.add(address[1])
        self._attempt = ConnectionAttempt(self.network, self.process, ip, address[1], source)
        self._attempt.waiter = self
        self._attempt.syn_sent()

    def fire(self) -> bool:
        """Complete the connection attempt."""
        attempt, self._attempt = self._attempt, None
        if attempt is None or not self.process.alive:
            return False
        if attempt.error or attempt.endpoint is None:
            self._connect_error = attempt.error
            attempt.abort()
        else:
            self._attach(attempt.endpoint)
        return self.changed.fire()

    def _attach(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        endpoint.notify(self.changed)
        self.set_keepalive(self._keepalive_settings)

    def readable(self) -> bool:
        if self._endpoint is not None:
            return self._endpoint.readable or self._shut_reading
        if self._bound is not None and self._bound.backlog:
            return self._bound.readable
        return self._attempt is None

    def writable(self) -> bool:
        if self._endpoint is not None:
            return self._shut_writing or self._endpoint.poll_writable()
        return self._attempt is None

    def events(self) -> int:
        endpoint = self._endpoint
        if endpoint is None:
            if self._attempt is not None or self.is_listening():
                return POLLIN if self.readable() else 0
            return POLLOUT | POLLHUP | (POLLIN | POLLERR | POLLRDHUP if self._connect_error else 0)
        if endpoint.error:
            return POLLIN | POLLOUT | POLLHUP | POLLRDHUP | (0 if self._reported else POLLERR)
        events = POLLOUT if self._shut_writing or endpoint.poll_writable() else 0
        if self._shut_reading or endpoint.peer_has_finished:
            return events | POLLIN | POLLRDHUP | (POLLHUP if self._shut_writing else 0)
        return events | POLLIN if endpoint.available else events

    def _arrived(self, endpoint: Endpoint, size: int) -> int:
        """Return how many of ``size`` available bytes to read. The seed can end the read after any packet."""
        if self._seen > self._received or (peer := endpoint.arriving_from(_PACKET_GAP)) is None:
            return size
        if endpoint.has_unread_handshake:
            return size
        if size <= _SEGMENT_BYTES and (len(peer.send_ends) < 2 or peer.send_ends[-2] <= self._received):
            return size  # one packet
        segment = _LOOPBACK_SEGMENT_BYTES if peer.process.host is self.process.host else _SEGMENT_BYTES
        ends = [end - self._received for end in peer.send_ends if 0 < end - self._received < size]
        if (ends or size > segment) and self._choices.random() < 0.25:
            return self._choices.choice([*ends, *range(segment, size, segment)])
        return size

    def receive(self, size: int, peek: bool) -> tuple[bytes, Address | None]:
        if self._endpoint is None:
            raise os_error(self.take_error() or errno.ENOTCONN)
        size = self._arrived(self._endpoint, min(size, self._endpoint.available))
        data = self._endpoint.receive_now(size, peek)
        if peek:
            self._seen = max(self._seen, self._received + len(data))
        else:
            self._received += len(data)
        if not data and (code := self.take_error()):
            raise os_error(code)
        return data, None

    def write(self, data: bytes) -> int:
        endpoint = self._endpoint
        if endpoint is None or endpoint.error or self._shut_writing:
            raise os_error(self.take_error() or errno.EPIPE)
        if is_tls_handshake(data):
            endpoint.start_tls()
        certain = min(self.options.get((SOL_SOCKET, SO_SNDBUF), _SEND_BUFFER_BYTES), _SEND_BUFFER_BYTES)
        if len(data) > certain and self._choices.random() < 0.5:
            data = data[: self._choices.randrange(certain, len(data))]
        sent = endpoint.try_send(data)
        self._sent += sent
        endpoint.send_ends.append(self._sent)
        del endpoint.send_ends[:-_SEND_ENDS_MAX]
        return sent

    def shutdown(self, reading: bool, writing: bool) -> None:
        if self._bound is not None and self._bound.backlog:  # servers do this to end a blocked ``accept``
            self._bound.backlog = 0
        else:
            if self._connected().gone:
                raise os_error(errno.ENOTCONN)
            self._shut_reading |= reading
            if writing and not self._shut_writing:
                self._shut_writing = True
                self._connected().close_sending()
        self.changed.fire()

    def close(self) -> None:
        if self._attempt is not None:
            self._attempt.abort()
        if self._endpoint is not None:
            if self.options.get((SOL_SOCKET, SO_LINGER)) in _ABORT:
                self._endpoint.cut(reset=True)
            self._endpoint.close()
        if self._bound is not None:
            self._bound.close()

    def _connected(self) -> Endpoint:
        if self._endpoint is None:
            raise os_error(errno.ENOTCONN)
        return self._endpoint


class UdpTransport(Transport):
    """A UDP socket. It is bound to a free port when it first sends or connects."""

    type = SOCK_DGRAM

    def __init__(self) -> None:
        super().__init__()
        self._bound: SimDatagramSocket | None = None

    def local_address(self) -> Address:
        if self._bound is None:
            return ANY, 0
        peer = self._bound.peer
        return ANY if peer is None and self._bound.ip is None else self._bound.source(peer), self._bound.port

    def peer_address(self) -> Address:
        if self._bound is None or self._bound.peer is None:
            raise os_error(errno.ENOTCONN)
        return self._bound.peer

    def take_error(self) -> int:
        if self._bound is None or not self._bound.refused:
            return 0
        self._bound.refused = False
        return errno.ECONNREFUSED

    def bind(self, address: Address) -> None:
        if self._bound is not None:
            raise os_error(errno.EINVAL)
        self._bound = NetworkPort(self.process, self.network).listen_udp_now(*address)
        self._bound.waiter = self.changed

    def connect(self, address: Address) -> None:
        peer = self._resolve(address)
        self._socket().peer = peer

    def shutdown(self, reading: bool, writing: bool) -> None:
        self.peer_address()

    def readable(self) -> bool:
        return self._bound is not None and (bool(self._bound.queue) or self._bound.refused)

    def available(self) -> int:
        return len(self._bound.queue[0][0]) if self._bound is not None and self._bound.queue else 0

    def events(self) -> int:
        if self._bound is None:
            return POLLOUT
        return POLLOUT | (POLLIN if self._bound.queue else 0) | (POLLERR if self._bound.refused else 0)

    def receive(self, size: int, peek: bool) -> tuple[bytes, Address | None]:
        self.process.network_operation()
        if code := self.take_error():
            raise os_error(code)
        queue = self._socket().queue
        data, sender = queue[0] if peek else queue.popleft()
        return data[:size], sender

    def write(self, data: bytes) -> int:
        if self._bound is None or self._bound.peer is None:
            raise os_error(errno.EDESTADDRREQ)
        return self.send_to(data, self._bound.peer)

    def send_to(self, data: bytes, address: Address) -> int:
        self.process.network_operation()
        if len(data) > _DATAGRAM_BYTES_MAX:
            raise os_error(errno.EMSGSIZE)
        if code := self.take_error():
            raise os_error(code)
        target = self._resolve(address)
        self._socket().send(data, target)
        return len(data)

    def close(self) -> None:
        if self._bound is not None:
            self._bound.close()

    def move_to(self, process: Process) -> None:
        super().move_to(process)
        if self._bound is not None:
            self._bound.move_to(process)

    def _resolve(self, address: Address) -> Address:
        ip = BROADCAST if address[0] == "<broadcast>" else self._destination_of(address[0])
        if ip == BROADCAST and not self.options.get((SOL_SOCKET, SO_BROADCAST)):
            raise os_error(errno.EACCES)
        if 224 <= int(ip.partition(".")[0]) < 240:
            refuse(f"socket.sendto({ip!r})", "multicast is not simulated")
        return LOOPBACK if ip == ANY else ip, address[1]

    def _socket(self) -> SimDatagramSocket:
        if self._bound is None:
            self.bind((ANY, 0))
        assert self._bound is not None
        return self._bound


class Channel(Transport):
    """One end of a socket pair. Data arrives immediately and is not subject to faults."""

    has_local_peer = True

    def __init__(self) -> None:
        super().__init__()
        self.path = ""
        self.peer = self
        self._buffer = bytearray()
        self._ended = False  # no more data is added to the buffer

    def peer_address(self) -> Address:
        return ANY, 0

    def readable(self) -> bool:
        return bool(self._buffer) or self._ended

    def available(self) -> int:
        return len(self._buffer)

    def events(self) -> int:
        hangup = (POLLRDHUP | (POLLHUP if self.peer._ended else 0)) if self._ended else 0
        return super().events() | hangup

    def writable(self) -> bool:
        return len(self.peer._buffer) < CAPACITY or self.peer._ended

    def receive(self, size: int, peek: bool) -> tuple[bytes, Address | None]:
        data = bytes(self._buffer[:size])
        if not peek:
            if len(self._buffer) >= CAPACITY:
                self.peer.changed.fire()
            del self._buffer[:size]
        return data, None

    def write(self, data: bytes) -> int:
        if self.peer._ended:
            raise os_error(errno.EPIPE)
        accepted = data[: CAPACITY - len(self.peer._buffer)]
        self.peer._buffer += accepted
        self.peer.changed.fire()
        return len(accepted)

    def shutdown(self, reading: bool, writing: bool) -> None:
        self._ended |= reading
        self.peer._ended |= writing
        self.changed.fire()
        self.peer.changed.fire()

    def close(self) -> None:
        self.shutdown(True, True)


def channel_pair() -> tuple[Channel, Channel]:
    """Return the two ends of a new channel."""
    one, other = Channel(), Channel()
    one.peer, other.peer = other, one
    return one, other


def _split(address: str) -> Address:
    host, _, port = address.rpartition(":")
    return host, int(port)
