"""The packets on a link: a header with the size, the kind and the circuit, and then a msgpack body.

A link begins with ``Hello`` and ``Welcome``, whose first field is the version in every build. On a client
port, ``MAGIC`` precedes them. On a peer port, the handshake of ``core.wire.peer`` does.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from hashlib import blake2b
from typing import Final, TypeVar

import msgspec

#: It ends like the head of an HTTP request, so that a server which cannot relay responds without a wait.
MAGIC: Final = b"TERCET-CALLS\r\n\r\n"
#: Covers the packets here, the ``frames``, and the encoding of signatures and errors.
CALLS_VERSION: Final = 1

#: The size of the whole packet, its kind, and its circuit or 0.
HEADER: Final = struct.Struct("<IBQ")
HEADER_BYTES: Final = HEADER.size
PACKET_BYTES_MAX: Final = 256 << 10
#: The limit for a packet that carries no frames. The longest field is a token.
CONTROL_BYTES_MAX: Final = 16 << 10

#: A remote task runs for this many seconds without an answer from its caller. A link may be as silent.
SILENCE_SECONDS: Final = 5.0
#: The interval of the pings on a circuit, and of the packets on an idle link.
PING_SECONDS: Final = 1.0

# The kinds of packets. They are no enum, whose members cost more to compare than a packet does to forward.
HELLO: Final = 0
WELCOME: Final = 1
ALIVE: Final = 2  # keeps an idle link open
LEAVE: Final = 3  # between a member and an endpoint: open no further circuit on this link
OPEN: Final = 4  # toward the callee, with ``Open``
ACCEPT: Final = 5  # toward the caller, with ``Accept``; it fixes the path
TO_CALLEE: Final = 6  # with frames
TO_CALLER: Final = 7
HANG_UP: Final = 8  # toward the callee, with ``Close``
RESET: Final = 9  # toward the caller, with ``Close``
RETIRE: Final = 10  # toward the caller: make new calls on another circuit; toward the callee: refuse them
REDACT: Final = 11  # toward the callee: the caller may no longer read the details of errors
POLL: Final = 12  # from a member to an endpoint: send a ``REPORT``
REPORT: Final = 13  # with ``Report``
# The receiver ignores a kind that it does not know, as version 0.3 does with the following ones.
CHECK: Final = 14  # from an endpoint to its member: respond with ``CHECKED``
CHECKED: Final = 15  # the member has served a linearizable read
IDLE: Final = 16  # toward the callee's member, in response to ``RETIRE``: only idle streams are open


class ProtocolError(Exception):
    """The other end has sent something that no correct build sends."""


class _Body(msgspec.Struct, frozen=True, array_like=True):
    pass


class Hello(_Body, frozen=True):
    """The first packet of the end that has dialed."""

    version: int
    secret: bytes = b""  # of an endpoint; see ``endpoint_id``
    #: The endpoint has a link, so the member welcomes this one only once it has served a linearizable read.
    is_hedge: bool = False


class Welcome(_Body, frozen=True):
    """The response to ``Hello``."""

    version: int
    cluster_id: int = 0
    refusal: str = ""  # "": the link is open
    incarnation: int = 0  # its ID; 0: unknown
    serves_checks: bool = False  # it knows ``CHECK`` and ``Hello.is_hedge``


class Open(_Body, frozen=True):
    """Asks for a circuit to an endpoint. The caller's member removes the token, and sets the other fields."""

    endpoint: int
    service: str
    token: str = ""
    may_read: bool = True  # the caller may see the text and the frames of an unexpected error
    hops: int = 0  # how often members may still pass it on to all others


class Accept(_Body, frozen=True):
    """The callee's response to ``Open``. The callee's member removes the token."""

    service: str  # that of the ``Open``
    token: str = ""
    next_member: int = 0  # on the path, after the one that passes this on; 0 if there is none


class Cause(IntEnum):
    """Why a circuit has ended."""

    LOST = 0  # another circuit may succeed
    DENIED = 1  # the receiver's user lacks a permission
    UNAUTHENTICATED = 2  # the receiver needs a new token


class Close(_Body, frozen=True):
    """Ends a circuit."""

    cause: Cause = Cause.LOST
    reason: str = ""
    #: In a ``RESET``: the callee has read, and will read, none of the caller's packets after this many.
    delivered: int = 0


class MethodCalls(_Body, frozen=True):
    """The open calls and streams of one method, in one endpoint."""

    service: str
    method: str
    running: int  # the tasks that the endpoint runs for its callers
    waiting: int  # the calls that it has made


class Report(_Body, frozen=True):
    """The response to ``POLL``, for the console."""

    process: str  # "": another link is the endpoint's own, so this report says nothing
    methods: tuple[MethodCalls, ...] = ()  # only those with open calls


Body = TypeVar("Body", bound=_Body)

_encode: Final = msgspec.msgpack.Encoder().encode


def packet(kind: int, circuit: int = 0, body: _Body | None = None) -> bytes:
    """Return a packet without frames."""
    data = b"" if body is None else _encode(body)
    return HEADER.pack(HEADER_BYTES + len(data), kind, circuit) + data


def body_of(data: bytes, body_type: type[Body]) -> Body:
    """Decode the body of a packet without frames. Raises ``ProtocolError``."""
    if len(data) > CONTROL_BYTES_MAX:
        raise ProtocolError(f"a {body_type.__name__} has {len(data):,} bytes")
    try:
        return msgspec.msgpack.decode(data[HEADER_BYTES:], type=body_type)
    except (ValueError, RecursionError) as problem:  # invalid UTF-8 is no ``DecodeError``
        raise ProtocolError(f"malformed {body_type.__name__}: {problem}") from None


def endpoint_id(secret: bytes) -> int:
    """Return the ID of the endpoint that knows ``secret``. A reader of its rows cannot pose as it."""
    return int.from_bytes(blake2b(secret, digest_size=8).digest(), "little")


class Link:
    """One end of a link: it splits the received bytes into packets, and collects those to send.

    Args:
        unsent: The owner's list of the links whose ``outbox`` is not empty.
    """

    def __init__(self, unsent: list[Link]) -> None:
        self.outbox: list[bytes] = []
        self.packet_bytes_max = PACKET_BYTES_MAX
        self._unsent = unsent
        self._pieces: list[bytes] = []  # of an incomplete packet
        self._missing_bytes = 0  # until its header or its end
        # These count ticks, so that a pause of this process is not taken for the silence of the other.
        self._seconds_since_receive = 0.0
        self._seconds_since_alive = 0.0

    def send(self, data: bytes) -> None:
        """Queue a packet."""
        if not self.outbox:
            self._unsent.append(self)
        self.outbox.append(data)

    def take(self) -> bytes:
        """Return and forget the queued packets."""
        data = b"".join(self.outbox)
        self.outbox.clear()
        return data

    def split(self, data: bytes) -> list[bytes]:
        """Return the packets that ``data`` completes. After a ``ProtocolError``, close the link."""
        self._seconds_since_receive = 0.0
        if self._pieces:
            self._pieces.append(data)
            self._missing_bytes -= len(data)
            if self._missing_bytes > 0:
                return []
            data = b"".join(self._pieces)
            self._pieces.clear()
        if HEADER_BYTES <= len(data) <= self.packet_bytes_max and HEADER.unpack_from(data)[0] == len(data):
            return [data]  # the usual case
        packets = []
        start = 0
        while rest := len(data) - start:
            size = HEADER.unpack_from(data, start)[0] if rest >= HEADER_BYTES else HEADER_BYTES
            if not HEADER_BYTES <= size <= self.packet_bytes_max:
                raise ProtocolError(f"a packet has {size:,} bytes; the limit is {self.packet_bytes_max:,}")
            if size > rest:
                self._pieces.append(data[start:])
                self._missing_bytes = size - rest
                break
            packets.append(data[start : start + size])
            start += size
        return packets

    def tick(self, seconds: float) -> bool:
        """Keep the link alive after ``seconds`` have passed. Return False if the other end is silent."""
        self._seconds_since_receive += seconds
        self._seconds_since_alive += seconds
        if self._seconds_since_alive >= PING_SECONDS:
            self._seconds_since_alive = 0.0
            self.send(packet(ALIVE))
        return self._seconds_since_receive <= SILENCE_SECONDS
