"""The transport-independent interface between an RPC and its service.

The gRPC server (``net.server.grpc``), the JSON gateway (``net.server.gateway``) and the client of an embedded
member (``net.embed.in_process``) implement it, so each service is written once.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias


class Client(Protocol):
    """One client connection. Hashable.

    If it copies a whole response in the member's process, ``response_copies`` counts the copies.
    """

    @property
    def is_behind(self) -> bool:
        """Whether the client has unread responses, in which case large responses should wait."""

    def when_drained(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, when the client catches up or disconnects. One waiter at a time."""


class UnaryCall(Protocol):
    """A unary RPC. The handler must call either ``reply`` or ``fail``, exactly once.

    Responding after the client has disconnected is harmless.
    """

    @property
    def message(self) -> bytes:
        """The serialized request."""

    @property
    def metadata(self) -> Mapping[str, str]:
        """Lower-case request metadata, e.g. ``token``, ``hasleader``."""

    @property
    def client(self) -> Client: ...

    @property
    def client_common_name(self) -> str:
        """The common name of the client certificate; empty if there is none and for gateway calls."""

    @property
    def deadline(self) -> float | None:
        """The client's deadline on the member's monotonic clock, or None."""

    @property
    def responded(self) -> bool:
        """Whether the call has completed or the client has abandoned it."""

    def reply(self, message: bytes) -> None:
        """Send a serialized response with status OK."""

    def reply_in_parts(self, parts: Sequence[bytes]) -> None:
        """Like ``reply``, for a response too large to copy at once. Parts are about 1 MB each."""

    def fail(self, code: int, message: str) -> None:
        """Fail the call with a gRPC status code (1..16) and etcd's error message."""


class StreamCall(Protocol):
    """A streaming RPC. Its handler runs in a task of the connection and is cancelled with the stream."""

    @property
    def metadata(self) -> Mapping[str, str]: ...

    @property
    def client_common_name(self) -> str: ...

    async def receive(self) -> bytes | None:
        """Return the next serialized request, or None once the client has half-closed."""

    async def send(self, *messages: bytes) -> None:
        """Send at least one response, waiting while the client's flow-control window is closed."""

    def finish(self, code: int = 0, message: str = "") -> None:
        """End the stream with a status. Returning from the handler ends it with OK."""


#: A callback: it completes the call now or later, without a task, and does not raise.
UnaryHandler: TypeAlias = Callable[[UnaryCall], None]
#: It may raise ``RpcError`` to end the stream with that status.
StreamHandler: TypeAlias = Callable[[StreamCall], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class UnaryTask:
    """A unary handler that runs in a task of the connection, which cancels it if the call is abandoned."""

    run: Callable[[UnaryCall], Awaitable[None]]  # completes the call, and does not raise
    may_block: bool = False  # it can wait for as long as the client does


class Methods(Protocol):
    """RPC handlers by path, such as ``/etcdserverpb.KV/Put``."""

    @property
    def unary(self) -> Mapping[str, UnaryHandler | UnaryTask]: ...

    @property
    def stream(self) -> Mapping[str, StreamHandler]: ...

    def is_authenticated(self, metadata: Mapping[str, str], common_name: str) -> bool:
        """See ``net.common.request_memory.IsAuthenticated``. This grants no access."""
