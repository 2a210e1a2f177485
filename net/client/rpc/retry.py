"""The sans-I/O retry policy: retry, switch endpoints, renew the token, or give up.

The Trio client and the blocking command-line client share this policy. A request that never reached a server
is retried on another endpoint. So is an idempotent request, such as a read, whose outcome is unknown. Other
writes are never retried (see the planted bug retry-non-idempotent). A transaction that has only gets is a
read.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from tercet.core.errors import OutcomeUnknown, Rejected, TercetError, Unavailable
from tercet.core.rpc_errors import (
    LEADER_CHANGED,
    NOT_SUPPORTED_FOR_LEARNER,
    PAUSED,
    TIMEOUT_LEADER_FAIL,
    UNFIT,
    RpcError,
)
from tercet.core.rpc_errors import Status as Code
from tercet.core.wire.proto.rpc_pb2 import TxnRequest
from tercet.net.common.quorum_advice import LOST_QUORUM_ADVICE

from .errors import NotProcessed, RequestTimedOut

#: The delay before a retry that needs no new token.
RETRY_SECONDS: Final = 0.05
#: The limit of that delay where it grows. A call must notice the end of an outage well within its timeout.
RETRY_SECONDS_MAX: Final = 0.5
#: The largest request that a probe may hedge. On a slow link, a PING would wait behind a larger one.
PROBED_BYTES_MAX: Final = 16 << 10
INVALID_TOKEN: Final = "etcdserver: invalid auth token"
EMPTY_USER: Final = "etcdserver: user name is empty"
OLD_REVISION: Final = "etcdserver: revision of auth store is old"
#: The first renewal may take the token of a login that another call had started earlier.
TOKEN_RENEWALS_MAX: Final = 2
STALE_AUTH_RETRIES_MAX: Final = 100
LEARNERS_MAX: Final = 3  # rejections by learners before the client gives up
_UNAVAILABLE_CODES: Final = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)
#: The methods that can change the state, and that a caller can mark as idempotent.
_WRITES: Final = ("/Put", "/DeleteRange", "/Txn", "/LeaseGrant")


def is_write(path: str, message: bytes) -> bool:
    """Return whether a serialized request changes keys or grants a lease, if it is applied."""
    return path.endswith(_WRITES) and not _is_read_only_txn(path, message)


def _is_read_only_txn(path: str, message: bytes) -> bool:
    if not path.endswith("/Txn"):
        return False
    try:
        return _has_only_gets(TxnRequest.FromString(message))
    except DecodeError:  # it is nested more deeply than protobuf parses, so it may hide a write
        return False


def _has_only_gets(txn: TxnRequest) -> bool:
    """Return whether both branches have only gets, and nested transactions of gets."""
    for branch in (txn.success, txn.failure):
        for operation in branch:
            if operation.HasField("request_range"):
                continue
            if not operation.HasField("request_txn") or not _has_only_gets(operation.request_txn):
                return False
    return True


def timeout_advice(lacks_leader: bool) -> str:
    """Return the last clause of a message about a timeout. ``lacks_leader``: the member has reported that."""
    if lacks_leader:
        return f"the member has no leader, so the cluster may have no quorum ({LOST_QUORUM_ADVICE})"
    return "'tercet top' shows whether members are down, slow or overloaded"


def timeout_error(path: str, lacks_leader: bool = False) -> RequestTimedOut:
    """Return the error for a call that timed out."""
    method = path.rpartition("/")[2]
    return RequestTimedOut(f"{method} timed out; {timeout_advice(lacks_leader)}")


def wants_token(message: str) -> bool:
    """Return whether an error message says that the token is expired, missing or outdated."""
    return any(text in message for text in (INVALID_TOKEN, EMPTY_USER, OLD_REVISION))


class RetryDecision(NamedTuple):
    """The reaction to a failed attempt."""

    switch_endpoint: bool = False  # also if the call gives up, for the sake of later calls
    give_up: bool = False  # raise the error instead of retrying
    log_in: bool = False  # renew the token and retry immediately


class RetryState:
    """The retry state of one call.

    Args:
        path: The gRPC service and method.
        message: The serialized request.
        idempotent: Whether the request is safe to apply twice. A transaction of gets always is.
    """

    __slots__ = (
        "_is_in_flight",
        "_last_error",
        "_learner_rejections",
        "_stale_auth_retries",
        "_token_renewals",
        "_unknown_write",
        "attempt_seconds",
        "caller_timeout",
        "idempotent",
        "message",
        "metadata",
        "path",
        "sent_at",
    )

    def __init__(self, path: str, message: bytes, idempotent: bool) -> None:
        self.path = path
        self.message = message
        self.metadata: tuple[tuple[str, str], ...] = ()  # of this call, besides the token
        self.idempotent = idempotent or _is_read_only_txn(path, message)
        self.attempt_seconds = 0.0  # the time that was left for the latest attempt
        self.caller_timeout: float | None = None  # the shorter time that it has announced, if any
        self.sent_at = 0.0  # its monotonic time, if it has a ``caller_timeout``
        self._is_in_flight = False  # the latest attempt has no outcome yet
        self._last_error: TercetError | None = None
        self._unknown_write: OutcomeUnknown | None = None  # the error of an attempt that may have applied
        self._token_renewals = 0
        self._learner_rejections = 0
        self._stale_auth_retries = 0  # auth changes between sending the request and applying it

    def begin(self, seconds_left: float = 0.0) -> None:
        """Record that the request is about to be sent, which makes its outcome unknown."""
        self._is_in_flight = True
        self.attempt_seconds = seconds_left

    def error_at_timeout(self, lacks_leader: bool = False) -> TercetError | None:
        """Return the error to raise if the call's timeout expires now. None: nothing was sent."""
        return timeout_error(self.path, lacks_leader) if self._is_in_flight else self._last_error

    def check_definite(self, rejection: Rejected) -> None:
        """Raise ``OutcomeUnknown`` if an earlier attempt may have applied the write that is now rejected."""
        if self._unknown_write is not None:
            raise OutcomeUnknown(f"{self._unknown_write}; a retry was rejected: {rejection}") from rejection

    def decide(self, error: TercetError, has_token: bool, has_login: bool = False) -> RetryDecision:
        """Decide how to react to the ``error`` of an attempt, and record it for the call's final error.

        Args:
            has_token: The request carried a token.
            has_login: The client has credentials.
        """
        self._is_in_flight = False
        if isinstance(error, OutcomeUnknown) and is_write(self.path, self.message):
            self._unknown_write = error  # for ``check_definite``
        if isinstance(error, NotProcessed) or error in (PAUSED, UNFIT):
            # An earlier unknown outcome must not become definite.
            self._last_error = self._last_error or error
            return RetryDecision(switch_endpoint=True)
        if isinstance(error, RpcError) and self._claim_token_renewal(error, has_token, has_login):
            self._last_error = self._last_error or Unavailable(f"timed out logging in again after: {error}")
            return RetryDecision(log_in=True)
        self._last_error = error
        if isinstance(error, RpcError) and error.message == NOT_SUPPORTED_FOR_LEARNER.message:
            self._learner_rejections += 1  # the request was not processed, and a voter can serve it
            return RetryDecision(switch_endpoint=True, give_up=self._learner_rejections > LEARNERS_MAX)
        # An error without a gRPC status is a timeout or a lost connection.
        is_member_unavailable = not isinstance(error, RpcError) or error.code in _UNAVAILABLE_CODES
        # etcd fails a read with LEADER_CHANGED if an election happens while it waits.
        is_transient = isinstance(error, OutcomeUnknown) or error == LEADER_CHANGED
        may_retry = is_member_unavailable and self.idempotent and is_transient
        # Such a member follows the new leader, whereas the next endpoint may be the failed one.
        has_new_leader = error in (LEADER_CHANGED, TIMEOUT_LEADER_FAIL)
        return RetryDecision(
            switch_endpoint=is_member_unavailable and not has_new_leader, give_up=not may_retry
        )

    def _claim_token_renewal(self, error: RpcError, has_token: bool, has_login: bool) -> bool:
        """Return whether a new token may fix ``error`` and the call may still get one. Count that renewal."""
        is_token_invalid = error.message == INVALID_TOKEN and has_token
        is_token_missing = error.message == EMPTY_USER and has_login
        if (is_token_invalid or is_token_missing) and self._token_renewals < TOKEN_RENEWALS_MAX:
            self._token_renewals += 1
            return True
        if error.message == OLD_REVISION and self._stale_auth_retries < STALE_AUTH_RETRIES_MAX:
            self._stale_auth_retries += 1
            return True
        return False
