"""In-process unary calls, made by the gateway or by one service to another."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from tercet.core.rpc_errors import RpcError, Status

from ..common.call import UnaryHandler, UnaryTask
from ..common.response_memory import SMALL_BYTES, Account, Reservation
from ..replica.future import Future


def metadata_of(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the gRPC metadata for an HTTP request: the token and the ``Grpc-Metadata-`` headers."""
    metadata = {
        name.removeprefix("grpc-metadata-"): value
        for name, value in headers.items()
        if name.startswith("grpc-metadata-")
    }
    token = headers.get("authorization")
    if token is not None:
        metadata["token"] = token
        metadata["authorization"] = token
    return metadata


class CallbackCall:
    """A ``UnaryCall`` that stores its result in ``parts`` or ``error``, and then calls ``done``."""

    __slots__ = (
        "_done", "account", "client_common_name", "error", "message", "metadata", "parts", "remote",
        "reservation", "responded",
    )  # fmt: skip

    deadline = None
    response_copies = 1  # the caller joins the parts

    def __init__(
        self, message: bytes, metadata: Mapping[str, str], done: Callable[[CallbackCall], None],
        client_common_name: str = "", account: Account | None = None, remote: str = "",
    ) -> None:  # fmt: skip
        """Create a call that has not been passed to a handler yet.

        Args:
            message: The serialized request.
            done: Called with this object when the handler has completed it.
            account: Is charged for a large response. None: the caller has no connection.
            remote: The address of the client for which the call is made.
        """
        self.remote = remote
        self.account = account
        self.reservation: Reservation | None = None  # of a large response; the caller releases it
        self.message = message
        self.metadata = metadata
        self.client_common_name = client_common_name
        self.parts: Sequence[bytes] = ()  # of the response
        self.error: RpcError | None = None
        self.responded = False
        self._done = done

    def reply(self, message: bytes) -> None:
        """Complete the call with a serialized response."""
        if len(message) > SMALL_BYTES:
            self.reply_in_parts((message,))
        else:
            self.parts = (message,)
            self._finish()

    def reply_in_parts(self, parts: Sequence[bytes]) -> None:
        """Complete the call with the parts of a large response."""
        self.parts = parts
        if self.account is not None and not self.responded:
            self.reservation = Reservation(self.account, 0)
            self.reservation.resize(sum(map(len, parts)))
        self._finish()

    @property
    def client(self) -> CallbackCall:
        """The call itself: each in-process call counts as a separate client."""
        return self

    @property
    def is_behind(self) -> bool:
        """Always False: an in-process caller has no backlog."""
        return False

    def when_drained(self, callback: Callable[[], None]) -> None:
        """See ``net.common.call.Client``."""
        callback()

    @property
    def response(self) -> bytes:
        """The complete serialized response."""
        return self.parts[0] if len(self.parts) == 1 else b"".join(self.parts)

    def fail(self, code: int, message: str) -> None:
        """Complete the call with an error."""
        self.error = RpcError(Status(code), message)
        self._finish()

    def _finish(self) -> None:
        self.responded = True
        self._done(self)


async def call_unary(
    handler: UnaryHandler | UnaryTask, message: bytes, metadata: Mapping[str, str],
    client_common_name: str = "", account: Account | None = None, remote: str = "",
) -> CallbackCall:  # fmt: skip
    """Make a call in the current task, and return it once it has succeeded. Raises ``RpcError``."""
    finished: Future[None] = Future()

    def on_done(call: CallbackCall) -> None:
        finished.set(call.error)

    call = CallbackCall(message, metadata, on_done, client_common_name, account, remote)
    try:
        if isinstance(handler, UnaryTask):
            await handler.run(call)
        else:
            handler(call)
        await finished.wait()
    finally:
        call.responded = True  # a queued read of a cancelled call is dropped
    return call
