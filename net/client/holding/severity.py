"""Which errors of a request are worth another attempt."""

from __future__ import annotations

from enum import IntEnum, auto
from typing import Final

from tercet.core.errors import OutcomeUnknown, TercetError, Unavailable
from tercet.core.rpc_errors import RpcRejected, Status

from ..rpc.errors import ClusterMismatch, Compacted

_MISCONFIGURED: Final = (Status.PERMISSION_DENIED, Status.UNAUTHENTICATED, Status.INVALID_ARGUMENT)


class Severity(IntEnum):
    """What must change before a request can succeed. A loop retries errors up to some severity."""

    NONE = auto()  # no error has it, so nothing is retried
    TRANSIENT = auto()  # an outage must end
    REJECTED = auto()  # the state of the cluster, such as a full database
    MISCONFIGURED = auto()  # the credentials or the arguments
    OTHER_CLUSTER = auto()  # the cluster behind the endpoints


def severity(error: TercetError) -> Severity:
    """Classify the error of a request."""
    if isinstance(error, (Compacted, OutcomeUnknown, Unavailable)):
        return Severity.TRANSIENT
    if isinstance(error, ClusterMismatch):
        return Severity.OTHER_CLUSTER
    if isinstance(error, RpcRejected) and error.code in _MISCONFIGURED:
        return Severity.MISCONFIGURED
    return Severity.REJECTED


def is_transient(error: TercetError) -> bool:
    """Return whether the same request may succeed later."""
    return severity(error) is Severity.TRANSIENT


def is_misconfigured(error: TercetError) -> bool:
    """Return whether a request was rejected for its credentials or arguments, which no retry can fix."""
    return severity(error) is Severity.MISCONFIGURED
