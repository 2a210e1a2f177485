"""Connects the flow control of unary gRPC requests to their admission (``net.request_memory``)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from tercet.core.rpc_errors import TOO_MANY_REQUESTS
from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.streams import PartialRequest, UnaryRequest
from tercet.net.request_memory import Admission, RequestAccount

from ...call import UnaryTask

__all__ = ["LargeRequests"]


class LargeRequests:
    """The unary requests of one connection that exceed the initial window of a stream.

    A waiting request blocks only its own stream, so the connection's other calls continue.

    Args:
        flush: Schedules a write of the protocol's output.
    """

    __slots__ = ("_admissions", "_flush", "_most_open", "_protocol", "_received", "account")

    def __init__(
        self, protocol: ServerConnection, account: RequestAccount, flush: Callable[[], None]
    ) -> None:
        self.account = account
        self._protocol = protocol
        self._flush = flush
        self._admissions: dict[int, Admission] = {}  # by stream ID
        self._received: dict[int, int] = {}  # bytes of each admitted request at the last update
        self._most_open = 0  # the peak size of ``_admissions`` since it was empty

    def update(self) -> None:
        """Release the requests that have ended, and ask for the admission of new ones."""
        protocol, account = self._protocol, self.account
        account.set_unread(protocol.unary_bytes)
        for stream_id in list(protocol.active_requests):
            stream, admission = protocol.streams.get(stream_id), self._admissions.get(stream_id)
            if type(stream) is PartialRequest:
                if not stream.is_admitted:
                    del protocol.active_requests[stream_id]  # thousands may wait, so do not visit them
                if admission is None:
                    self._request(stream)
                elif stream_id in self._received:
                    received = min(stream.received, admission.size)
                    account.progress += received - self._received[stream_id]
                    self._received[stream_id] = received
            elif admission is not None and type(stream) is UnaryRequest and not _may_block(stream):
                admission.has_arrived = True
                account.progress += admission.size - self._received.pop(stream_id, admission.size)
            else:
                del protocol.large_requests[stream_id], protocol.active_requests[stream_id]
                if admission is not None:
                    del self._admissions[stream_id]
                    account.progress += admission.size - self._received.pop(stream_id, admission.size)
                    account.release(admission)

    def close(self) -> None:
        """Release all requests, because the connection has ended. Idempotent."""
        self.account.close()
        self._admissions.clear()
        self._protocol.large_requests.clear()
        self._protocol.active_requests.clear()

    def _request(self, stream: PartialRequest) -> None:
        if self.account.is_full:
            self._protocol.refuse(stream, TOO_MANY_REQUESTS)
            return
        # grpc-go begins all its requests before it continues an admitted one, which takes long on a slow
        # link. Only a new peak is progress, or a client could keep its share by resetting streams forever.
        if not self._admissions:
            self._most_open = 0
        if len(self._admissions) == self._most_open:
            self._most_open += 1
            self.account.progress += stream.received
        size = self._protocol.large_requests[stream.stream_id]
        admission = self._admissions[stream.stream_id] = Admission(size, partial(self._admit, stream))
        self.account.request(admission)

    def _admit(self, stream: PartialRequest) -> None:
        self._received[stream.stream_id] = 0
        self._protocol.admit(stream)
        self._flush()


def _may_block(request: UnaryRequest) -> bool:
    """Return whether the call can wait for other clients, as Lock does. It must not hold up their writes."""
    handler = request.head.route.handler
    return type(handler) is UnaryTask and handler.may_block
