"""Connects the flow control of large gRPC messages to their admission (``net.common.request_memory``)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from tercet.core.rpc_errors import TOO_MANY_REQUESTS
from tercet.core.wire.compression import Compressed
from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.request_head import RequestHead
from tercet.core.wire.http2.streams import PartialRequest, Stream, UnaryRequest
from tercet.net.common.request_memory import RequestAccount, Upload

from ...common.call import UnaryTask

#: A window extends to this many times the bytes that have arrived. A window is charged when it is granted,
#: because it cannot be taken back. So this bounds what a silent client holds, at a round trip per step.
WINDOW_GROWTH: Final = 4


class LargeRequests:
    """The messages of one connection that exceed the initial window of a stream.

    A waiting message blocks only its own stream, so the connection's other calls continue. A unary request
    counts until it has a response, and the message of a streaming call until it has arrived.

    While memory is short, the account closes a connection that makes no progress. The bytes that
    ``RequestAccount.receive`` adds to ``Upload.received`` count as that progress.

    Args:
        flush: Schedules a write of the protocol's output.
        common_name: Of the client certificate; "" if there is none.
    """

    __slots__ = (
        "_common_name",
        "_flush",
        "_message_offsets",
        "_peak_uploads",
        "_protocol",
        "_uploads",
        "account",
    )

    def __init__(
        self, protocol: ServerConnection, account: RequestAccount, flush: Callable[[], None], common_name: str
    ) -> None:
        """Track the uploads of one connection, and charge them to ``account``."""
        self.account = account
        self._protocol = protocol
        self._flush = flush
        self._common_name = common_name
        # By stream ID: the upload of the message that the stream is receiving.
        self._uploads: dict[int, Upload] = {}
        # By stream ID: the bytes that the stream has received before that message. They identify the message.
        self._message_offsets: dict[int, int] = {}
        # The largest number of simultaneous uploads since the connection last had none.
        self._peak_uploads = 0

    def update(self) -> None:
        """Charge what has arrived, request the next windows, and release the requests that have ended."""
        protocol = self._protocol
        for stream_id in list(protocol.active_requests):
            stream = protocol.streams.get(stream_id)
            upload = self._uploads.get(stream_id)
            if upload is not None and type(stream) is UnaryRequest and not _may_block(stream):
                # The request is complete, and counts until it has a response. The protocol does not report
                # that response, so the stream stays in ``active_requests`` and each update looks at it.
                self._record_arrival(upload)
            else:
                # Thousands may wait, so visit a stream again only when the protocol reports it.
                del protocol.active_requests[stream_id]
                self._update_stream(stream_id, stream, upload)

    @property
    def free_bytes(self) -> int:
        """The size up to which a message needs no admission."""
        return self._protocol.limits.announced_window

    def begin_arrived(self, head: RequestHead, size: int) -> Upload:
        """Return an upload for a message that will expand to ``size`` bytes. The caller must release it.

        Raises:
            RpcRejected: Too many uploads are waiting.
        """
        if self.account.is_full:
            raise TOO_MANY_REQUESTS.fresh()
        upload = self.account.begin(size, self.free_bytes, head.metadata, self._common_name, lambda: None)
        self.account.arrive(upload)
        return upload

    def upload_of(self, request: UnaryRequest, size: int) -> Upload:
        """Like ``begin_arrived``, but the upload is released when the request has a response.

        A request that was large before its decompression keeps its upload. With a second one, it could wait
        for the memory that it holds itself.
        """
        stream_id = request.stream_id
        if stream_id not in self._uploads:
            self._uploads[stream_id] = self.begin_arrived(request.head, size)
            self._message_offsets[stream_id] = 0
            self._protocol.large_requests[stream_id] = None
            self._protocol.active_requests[stream_id] = None
        return self._uploads[stream_id]

    def _record_arrival(self, upload: Upload) -> None:
        if not upload.has_arrived:
            self.account.receive(upload, upload.size)
            self.account.arrive(upload)

    def _update_stream(self, stream_id: int, stream: object, upload: Upload | None) -> None:
        """Charge the message that a stream is still receiving, or release it if it no longer counts."""
        protocol = self._protocol
        if isinstance(stream, (PartialRequest, Stream)) and protocol.has_large_message(stream):
            self._charge_and_request_window(stream)
        elif upload is not None and type(stream) is PartialRequest:
            # The message is complete, but the client has yet to end the stream.
            self.account.receive(upload, upload.size)
        else:  # the call has ended, it may block, or a streaming call has received its whole message
            del protocol.large_requests[stream_id]
            self._release(stream_id, stream)

    def close(self) -> None:
        """Release all requests, because the connection has ended. Idempotent."""
        self.account.close()
        self._uploads.clear()
        self._message_offsets.clear()
        self._protocol.large_requests.clear()
        self._protocol.active_requests.clear()

    def _charge_and_request_window(self, stream: PartialRequest | Stream) -> None:
        """Charge the bytes of an incomplete large message, and request more window if it needs that.

        A new unary request is rejected instead if too many uploads are waiting.
        """
        stream_id = stream.stream_id
        received = stream.reader.pending  # of the current message
        message_offset = stream.received - received
        if self._message_offsets.get(stream_id) != message_offset:  # a new message
            self._release(stream_id, stream)  # the previous message of a streaming call
            if type(stream) is PartialRequest and self.account.is_full:
                self._protocol.refuse(stream, TOO_MANY_REQUESTS)
                return
            self._register_upload(stream)
        upload = self._uploads[stream_id]
        self.account.receive(upload, received)
        if type(stream) is Stream and stream.unread >= self._protocol.limits.stream_window:
            return  # the protocol reports the stream again when its handler has consumed a message
        has_used_most_of_window = stream.recv_window * 2 <= received
        if has_used_most_of_window:
            # Padding uses up the window without adding to the message, so first restore what is granted.
            self._protocol.allow(stream, upload.allowed)
            self.account.request(upload, min(upload.size, WINDOW_GROWTH * received))

    def _register_upload(self, stream: PartialRequest | Stream) -> None:
        """Create the upload for the large message that a stream has begun to receive."""
        arrived_bytes = stream.reader.pending
        first_window_bytes = self._protocol.limits.announced_window  # a client sends these without a grant
        on_granted = partial(self._on_granted, stream)
        upload = self.account.begin(
            stream.reader.expected, first_window_bytes, stream.head.metadata, self._common_name, on_granted
        )
        if not self._claim_first_window_as_progress():
            # The account counts only the bytes beyond ``received`` as progress, so this excludes the window.
            upload.received = min(arrived_bytes, first_window_bytes)
        self._uploads[stream.stream_id] = upload
        self._message_offsets[stream.stream_id] = stream.received - arrived_bytes

    def _claim_first_window_as_progress(self) -> bool:
        """Return whether the first window of a new upload counts as progress, and update ``_peak_uploads``.

        It counts if the connection now has more simultaneous uploads than before: grpc-go begins all its
        requests before it continues one, which takes long on a slow link. It does not count if the upload
        replaces an earlier one, or a client could hold memory forever by resetting and reopening streams.
        """
        if not self._uploads:
            self._peak_uploads = 0
        is_new_peak = len(self._uploads) == self._peak_uploads
        if is_new_peak:
            self._peak_uploads += 1
        return is_new_peak

    def _on_granted(self, stream: PartialRequest | Stream) -> None:
        self._protocol.allow(stream, self._uploads[stream.stream_id].allowed)
        self._flush()

    def _release(self, stream_id: int, stream: object) -> None:
        """Release the stream's upload, if it has one, and count its last bytes as progress."""
        upload = self._uploads.pop(stream_id, None)
        if upload is not None:
            offset = self._message_offsets.pop(stream_id)
            if type(stream) is Stream:
                self.account.receive(upload, min(upload.size, stream.received - offset))
            elif type(stream) is UnaryRequest:
                self.account.receive(upload, upload.size)
            self.account.release(upload)


def _may_block(request: UnaryRequest) -> bool:
    """Return whether the call can wait for other clients, as Lock does. It must not hold up their writes."""
    handler = request.head.route.handler
    return type(handler) is UnaryTask and handler.may_block and type(request.message) is not Compressed
