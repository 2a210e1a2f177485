"""The streams of a server connection, and the events that the driver receives for them.

An open stream is in the connection's table as ``PartialRequest`` while a unary request arrives, as
``UnaryRequest`` while a handler processes it, as ``Stream`` for a streaming call, or as ``Outgoing`` while a
response is blocked by flow control. A unary request that arrives in one piece needs only a ``UnaryRequest``,
which serves as event, table entry and response handle.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol, TypeAlias

import msgspec

from ..grpc import MessageReader
from .http1 import BodyReader
from .request_head import RequestHead


class Responder(Protocol):
    """The connection's interface to a request (``send.Sender``)."""

    owner: Any

    @property
    def is_behind(self) -> bool: ...

    def when_drained(self, callback: Callable[[], None]) -> None: ...

    def reply_unary(self, request: UnaryRequest, message: bytes) -> None: ...

    def reply_unary_in_parts(self, request: UnaryRequest, parts: Sequence[bytes]) -> None: ...

    def fail_unary(self, request: UnaryRequest, code: int, message: str) -> None: ...


class UnaryRequest(msgspec.Struct, eq=False):
    """A complete unary request: an event and a response handle (a ``net.common.call.UnaryCall``)."""

    #: The connection on which the request arrived.
    client: Responder
    stream_id: int
    head: RequestHead
    #: The serialized request.
    message: bytes
    #: Monotonic time at which the client stops waiting; None if it has no deadline.
    deadline: float | None
    send_window: int
    #: Monotonic time of arrival.
    started: float
    #: The request was completed, reset or disconnected; further responses are ignored.
    responded: bool = False
    #: Reserved for the driver. If it is set, an abandoned call produces ``StreamReset``.
    context: Any = None

    @property
    def path(self) -> str:
        """The method, e.g. ``/etcdserverpb.KV/Put``."""
        return self.head.path

    @property
    def metadata(self) -> Mapping[str, str]:
        """Request metadata with lowercase names."""
        return self.head.metadata

    @property
    def client_common_name(self) -> str:
        """The common name of the client certificate; "" if there is none."""
        return getattr(self.client.owner, "client_common_name", "")

    @property
    def remote(self) -> str:
        """The client's ``host:port``; "" once its connection has been closed."""
        return getattr(self.client.owner, "remote", "")

    def reply(self, message: bytes) -> None:
        """Send a serialized response. Does nothing if the call is complete or the client has disconnected."""
        if not self.responded:
            self.client.reply_unary(self, message)

    def reply_in_parts(self, parts: Sequence[bytes]) -> None:
        """Like ``reply``, for a large response in parts."""
        if not self.responded:
            self.client.reply_unary_in_parts(self, parts)

    def fail(self, code: int, message: str) -> None:
        """Fail with a gRPC status 1..16. Does nothing if the call is complete or abandoned."""
        if not self.responded:
            self.client.fail_unary(self, code, message)


class PartialRequest:
    """A unary request that has not arrived completely."""

    __slots__ = (
        "deadline",
        "head",
        "message",
        "reader",
        "received",
        "recv_window",
        "send_window",
        "stream_id",
    )

    def __init__(
        self,
        stream_id: int,
        head: RequestHead,
        reader: MessageReader | BodyReader,
        deadline: float | None,
        send_window: int,
        recv_window: int,
    ) -> None:
        self.stream_id = stream_id
        self.head = head
        self.reader = reader
        self.deadline = deadline
        self.send_window = send_window
        self.recv_window = recv_window
        self.received = 0  # payload bytes, to be compared with content-length
        self.message: bytes | None = None  # the first message; later ones are ignored, as in grpc-go


class Outgoing:
    """The sending half of a stream: chunks blocked by flow control, and the trailers."""

    __slots__ = ("chunks", "deadline", "queued", "remote_open", "send_window", "stream_id", "trailers")

    def __init__(self, stream_id: int, send_window: int) -> None:
        self.stream_id = stream_id
        self.send_window = send_window
        self.chunks: deque[memoryview] = deque()
        self.queued = 0  # bytes in ``chunks``
        self.trailers: bytes | None = None  # header block to send after the chunks; None: more may come
        self.remote_open = False  # the client may still send: reset the stream after the trailers
        self.deadline: float | None = None


class Stream(Outgoing):
    """A streaming call, in both directions, or a request that is not gRPC."""

    __slots__ = (
        "context",
        "finished",
        "head",
        "headers_sent",
        "reader",
        "received",
        "recv_window",
        "starved",
        "unread",
    )

    def __init__(
        self,
        stream_id: int,
        head: RequestHead,
        reader: MessageReader | BodyReader,
        deadline: float | None,
        send_window: int,
        recv_window: int,
    ) -> None:
        """Open a call. The windows are in bytes; ``deadline`` is in monotonic seconds, or None."""
        super().__init__(stream_id, send_window)
        self.head = head
        self.reader = reader
        self.deadline = deadline
        self.recv_window = recv_window
        self.remote_open = True
        self.received = 0  # payload bytes of all DATA frames
        self.unread = 0  # bytes, with overhead, of the messages that the driver has not consumed yet
        self.headers_sent = False
        self.finished = False  # a status was set, or the stream was reset
        self.starved = False  # the driver waits for StreamWritable
        self.context: Any = None  # reserved for the driver


class CompressedRequest(msgspec.Struct, frozen=True):
    """A complete unary request whose message the driver must decompress."""

    request: UnaryRequest


class StreamOpened(msgspec.Struct, frozen=True):
    """A streaming call has started; ``stream.head.route`` holds its handler."""

    stream: Stream


class MessageReceived(msgspec.Struct, frozen=True):
    """One message of a streaming call, maybe ``Compressed``. Call ``consumed`` once it has been read."""

    stream: Stream
    message: bytes


class HalfClosed(msgspec.Struct, frozen=True):
    """The client of a streaming call has finished sending."""

    stream: Stream


class StreamReset(msgspec.Struct, frozen=True):
    """A call was canceled by the client, has expired, or was aborted by a protocol error."""

    stream: Stream | UnaryRequest


class StreamWritable(msgspec.Struct, frozen=True):
    """The send queue of a starved stream has drained."""

    stream: Stream


Event: TypeAlias = (
    UnaryRequest
    | CompressedRequest
    | StreamOpened
    | MessageReceived
    | HalfClosed
    | StreamReset
    | StreamWritable
)
