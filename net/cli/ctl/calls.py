"""Unary calls with etcdctl's request size limit and error messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

from tercet.core.errors import Rejected, TercetError
from tercet.core.rpc_errors import NO_LEADER, TIMEOUT, UNHEALTHY, RpcError
from tercet.net.client.rpc.errors import ClusterMismatch, ConnectionLost, RequestTimedOut, Unreachable
from tercet.net.client.rpc.range_stream import RANGE_STREAM
from tercet.net.client.rpc.retry import timeout_advice
from tercet.net.common.address import check_host_and_port, read_url
from tercet.net.common.quorum_advice import LOST_QUORUM_ADVICE

from .errors import BAD_CONNECTION, Failure
from .output import log
from .settings import SEND_BYTES_MAX

if TYPE_CHECKING:
    from tercet.net.client.rpc.client import RpcClient

DEADLINE: Final = "context deadline exceeded"
_CODES: Final = (
    "OK", "Canceled", "Unknown", "InvalidArgument", "DeadlineExceeded", "NotFound", "AlreadyExists",
    "PermissionDenied", "ResourceExhausted", "FailedPrecondition", "Aborted", "OutOfRange", "Unimplemented",
    "Internal", "Unavailable", "DataLoss", "Unauthenticated",
)  # fmt: skip
#: Read-only calls, which are safe to retry after a lost response.
READS: Final = frozenset({
    "/etcdserverpb.KV/Range", RANGE_STREAM,
    "/etcdserverpb.Lease/LeaseTimeToLive", "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Cluster/MemberList", "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/HashKV",
    "/etcdserverpb.Auth/UserGet", "/etcdserverpb.Auth/UserList", "/etcdserverpb.Auth/RoleGet",
    "/etcdserverpb.Auth/RoleList", "/etcdserverpb.Auth/AuthStatus",
})  # fmt: skip

ResponseT = TypeVar("ResponseT")
#: Replaces an unparsable endpoint; connections to it are refused.
NOWHERE: Final = "http://127.0.0.1:0"
#: The next step after a dial error, by a part of its text. The first match applies.
_ADVICE: Final = {
    "same tercet_secret": "",  # the error has its own
    "may still be starting": "check that this is a client port; 'tercet top' shows why a node waits",
    "certificate required": "the member requires a client certificate: pass --cert and --key",
    "alert handshake failure": "the member may require a client certificate: pass --cert and --key",
    "alert unknown ca": "the member does not trust the CA of the client certificate: pass another --cert",
    "alert certificate expired": "the client certificate has expired: pass another --cert",
    "alert bad certificate": "the member requires a client certificate that it trusts: check --cert",
    "mismatch, certificate": "use an endpoint that the member's certificate names",
    "certificate has expired": "renew the member's certificate, or correct this host's clock",
    "certificate verify failed": "pass the CA of the member's certificate with --cacert",
    "wrong version number": "the endpoint does not use TLS: use http://",
    "no http/2 handshake": "check that this is a client port, and whether it needs https:// or --cert",
    # The reason code, because its text depends on the version of Python.
    "unexpected_eof_while_reading": "the endpoint may not use TLS: try http://",
}


class TooLarge(Rejected):
    """The request exceeds the client's size limit and was not sent."""


def error_text(error: TercetError) -> str:
    """Format an error as etcdctl does: etcd's message if the server sent one, otherwise gRPC's."""
    if isinstance(error, TooLarge):
        return str(error)
    if isinstance(error, RpcError):
        if error.message.startswith("etcdserver: "):
            return error.message
        code = _CODES[error.code] if 0 <= error.code < len(_CODES) else f"Code({int(error.code)})"
        return f"rpc error: code = {code} desc = {error.message}"
    if isinstance(error, ClusterMismatch | Unreachable | RequestTimedOut):
        return DEADLINE
    return "rpc error: code = Unavailable desc = transport is closing"


def dialable(endpoints: Sequence[str]) -> list[str]:
    """Return the endpoints with unparsable ones replaced by ``NOWHERE``. Raises ``Failure`` if empty."""
    if not endpoints:
        raise Failure(BAD_CONNECTION, "etcdclient: no available endpoints")
    return [_dialable(url) for url in endpoints]


def _dialable(url: str) -> str:
    try:
        check_host_and_port(read_url(url))
    except ValueError:
        return NOWHERE
    return url


def check_size(request: Any, limit: int) -> None:
    """Raise ``TooLarge`` for a request that gRPC would not send."""
    size = request.ByteSize()
    if size > limit:
        raise TooLarge(
            "rpc error: code = ResourceExhausted desc ="
            f" trying to send message larger than max ({size} vs. {limit})"
        )


def login_failed(error: TercetError) -> None:
    """Handle an authentication error: warn if auth is disabled, and fail otherwise.

    Raises:
        Failure: The command cannot continue.
    """
    if not isinstance(error, RpcError) or error.message != "etcdserver: authentication is not enabled":
        raise Failure(BAD_CONNECTION, report_error(error)) from None
    _warn(error_text(error))


def report_error(error: TercetError) -> str:
    """Log the cause of an error if etcdctl's message for it has none, and return that message."""
    if cause := cause_of(error):
        log_cause(cause)
    if error in (NO_LEADER, UNHEALTHY) or error.__cause__ == NO_LEADER:
        log("warn", "the cluster may have no quorum; 'tercet top' shows its state", hint=LOST_QUORUM_ADVICE)
    elif error == TIMEOUT:
        log("warn", timeout_advice(lacks_leader=False))
    return error_text(error)


def cause_of(error: BaseException | None) -> str:
    """Return the most specific reason for a timeout or a lost connection; "" for any other error."""
    if isinstance(error, ClusterMismatch | Unreachable):
        return str(error)
    if isinstance(error, RequestTimedOut | ConnectionLost):
        return cause_of(error.__cause__) or str(error).replace(DEADLINE, "")
    return ""


def with_advice(cause: str) -> str:
    """Return the text of a dial error, followed by the next step if one is known."""
    for part, next_step in _ADVICE.items():
        if part in cause.lower():
            return f"{cause}; {next_step}" if next_step else cause
    return cause


def log_cause(cause: str) -> None:
    """Log why a request fails or has to wait."""
    _warn(with_advice(cause))


def _warn(text: str) -> None:
    log("warn", "retrying of unary invoker failed", error=text)


async def unary_call(
    client: RpcClient,
    path: str,
    request: Any,
    response_type: type[ResponseT],
    *,
    timeout: float | None = None,
    send_limit: int = SEND_BYTES_MAX,
) -> ResponseT:
    """Make one call and return the response. Raises ``TercetError``.

    Args:
        client: An open, authenticated client.
        path: The gRPC method path.
        request: A protobuf message.
        response_type: The response class.
        timeout: In seconds; None uses the command timeout.
        send_limit: The maximum request size in bytes.
    """
    check_size(request, send_limit)
    read = response_type.FromString  # type: ignore[attr-defined]
    clock = client.world.clock
    seconds = client.request_timeout if timeout is None else timeout
    deadline = clock.monotonic() + seconds
    try:
        response: ResponseT = await client.call(path, request, read, seconds, idempotent=path in READS)
    except TercetError as error:
        if clock.monotonic() >= deadline:  # report any error as a timeout
            raise RequestTimedOut(DEADLINE) from error
        raise
    return response
