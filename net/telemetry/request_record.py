"""The record of one request, from which ``net.server.diagnostics`` derives all that it reports."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from tercet.core.rpc_errors import RpcError, Status

from ..common.call import Client, UnaryCall


class RequestRecord(msgspec.Struct, eq=False):
    """One request. It has values and credentials, so only its ``diagnostics.summary`` may be shown."""

    #: The gRPC method, such as ``/etcdserverpb.KV/Put``.
    path: str
    #: The serialized request.
    message: bytes
    metadata: Mapping[str, str]
    client_common_name: str
    #: The client's ``host:port``.
    remote: str
    #: The monotonic time of its arrival.
    started: float
    #: The authenticated user; "" until the member has identified one.
    user: str = ""
    #: The sequence number of its latest proposal, if the audit log is on; otherwise 0.
    sequence: int = 0
    #: Whether the audit log has its outcome already.
    is_audited: bool = False
    has_ended: bool = False


class RecordedCall(RequestRecord, kw_only=True, eq=False):
    """A record that takes the place of its ``UnaryCall``, so that no handler can respond past it."""

    call: UnaryCall
    client: Client
    deadline: float | None
    #: Receives the record, its error or None, and the parts of its response, even after a disconnect.
    on_end: Callable[[RequestRecord, RpcError | None, Sequence[bytes]], None]

    @property
    def responded(self) -> bool:
        """As in ``UnaryCall``."""
        return self.call.responded

    def reply(self, message: bytes) -> None:
        """As in ``UnaryCall``."""
        self.call.reply(message)
        self.on_end(self, None, (message,))

    def reply_in_parts(self, parts: Sequence[bytes]) -> None:
        """As in ``UnaryCall``."""
        self.call.reply_in_parts(parts)
        self.on_end(self, None, parts)

    def fail(self, code: int, message: str) -> None:
        """As in ``UnaryCall``."""
        self.call.fail(code, message)
        self.on_end(self, RpcError(Status(code), message), ())
