"""The table of errors that a correct cluster may return to a correct request, by cause.

Workloads accept causes, and keep no lists of errors. A test requires a row for every definite error in
``core.rpc_errors``. Errors are identified by their message, as in etcd's client, because the status codes
differ between versions.
"""

from __future__ import annotations

from enum import Enum, auto
from math import inf
from typing import TYPE_CHECKING, Final

from tercet.core import rpc_errors as errors
from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.rpc_errors import RpcError
from tercet.sim.common.objects import Component, ObjectId
from tercet.sim.common.violation import Violation
from tercet.sim.faults.catalog import KINDS
from tercet.sim.recording.timeline import FaultEvent

if TYPE_CHECKING:
    from tercet.sim.run import Result

    from ..history.format import History


class ErrorCause(Enum):
    """Why a call has failed."""

    UNAVAILABLE = auto()  # this member cannot serve the call now, or did not respond
    DATABASE_FULL = auto()  # ``find_unjustified_no_space`` checks after the run that it could be full
    CREDENTIALS = auto()  # a token has expired, or the operator has enabled or disabled authentication
    LEASE_EXPIRED = auto()  # a model predicts this, unless clocks jump
    REQUEST = auto()  # the request and the replicated state determine it, so a model must predict it


ERRORS: Final[dict[ErrorCause, tuple[RpcError, ...]]] = {
    ErrorCause.UNAVAILABLE: (
        errors.LEADER_CHANGED, errors.NO_LEADER, errors.NOT_CAPABLE, errors.NOT_LEADER, errors.NOT_STARTED,
        errors.NOT_PROPOSED, errors.NOT_READY, errors.TIMEOUT_WAIT_APPLIED, errors.TOO_MANY_REQUESTS,
        errors.PAUSED, errors.RESPONSE_EXCEEDS_MEMORY, errors.SNAPSHOT_TOO_SLOW, errors.UNFIT,
        errors.UNHEALTHY,
        # A client that is bound to a new member reaches it before its promotion.
        errors.NOT_SUPPORTED_FOR_LEARNER,
        # A founder has lost its disk, and the original cluster still dials it.
        errors.DISPLACED,
        # A hash or a backup has found damage, and the member awaits its repair.
        errors.DATABASE_DAMAGED,
    ),
    ErrorCause.DATABASE_FULL: (errors.NO_SPACE, errors.TOO_MANY_IDEMPOTENCY_KEYS),
    ErrorCause.CREDENTIALS: (
        errors.AUTH_NOT_ENABLED, errors.AUTH_OLD_REVISION, errors.INVALID_AUTH_TOKEN, errors.USER_EMPTY,
    ),
    ErrorCause.LEASE_EXPIRED: (
        errors.ELECTION_NO_LEADER, errors.ELECTION_NOT_LEADER, errors.LEASE_NOT_FOUND,
        errors.MUTEX_SESSION_EXPIRED,
    ),
    ErrorCause.REQUEST: (
        errors.AUTH_FAILED, errors.BAD_LEADER_TRANSFEREE, errors.COMPACTED, errors.CORRUPT,
        errors.DUPLICATE_KEY, errors.EMPTY_KEY, errors.FUTURE_REVISION, errors.INVALID_AUTH_MANAGEMENT,
        errors.INVALID_SORT_OPTION, errors.KEY_NOT_FOUND, errors.LEARNER_NOT_READY, errors.LEASE_EXISTS,
        errors.LEASE_PROVIDED, errors.LEASE_TTL_TOO_LARGE, errors.MEMBER_BAD_URLS, errors.MEMBER_EXISTS,
        errors.MEMBER_NOT_FOUND, errors.MEMBER_NOT_LEARNER, errors.MISSING_LEADER_KEY,
        errors.NOT_ENOUGH_STARTED, errors.PEER_URL_EXISTS, errors.PERMISSION_DENIED,
        errors.PERMISSION_NOT_GIVEN, errors.PERMISSION_NOT_GRANTED, errors.REQUEST_TOO_LARGE,
        errors.ROLE_EMPTY, errors.ROLE_EXISTS, errors.ROLE_NOT_FOUND, errors.ROLE_NOT_GRANTED,
        errors.ROOT_ROLE_MISSING, errors.ROOT_USER_MISSING, errors.STALE_WRITES, errors.TOO_MANY_LEARNERS,
        errors.TOO_MANY_OPERATIONS, errors.USER_EXISTS, errors.USER_NOT_FOUND, errors.VALUE_PROVIDED,
        errors.SNAPSHOT_CORRUPT,
    ),
}  # fmt: skip
_CAUSES: Final = {error.message: cause for cause, listed in ERRORS.items() for error in listed}


def cause_of(error: TercetError) -> ErrorCause:
    """Return the cause of an error. A member's rejection that the table lacks is never excused."""
    if isinstance(error, OutcomeUnknown) or not isinstance(error, RpcError):
        return ErrorCause.UNAVAILABLE
    return _CAUSES.get(error.message, ErrorCause.REQUEST)


def is_inconclusive(error: TercetError) -> bool:
    """Return whether faults can cause the error for any request, so that it contradicts no model."""
    return cause_of(error) in (ErrorCause.UNAVAILABLE, ErrorCause.DATABASE_FULL, ErrorCause.CREDENTIALS)


def find_unjustified_no_space(history: History, result: Result) -> Violation | None:
    """Return a violation for the first call of any workload that got NOSPACE although the database had room.

    Args:
        result: The result of a simulated run whose members have a quota that its workloads cannot reach.
    """
    full_periods = _periods_without_space(result)
    for call in history.operations:
        is_full = _CAUSES.get(call.error or "") is ErrorCause.DATABASE_FULL  # a history has only the message
        if call.outcome != "fail" or call.returned is None or not is_full:
            continue
        is_justified = any(start <= call.returned and call.invoke <= end for start, end in full_periods)
        if not is_justified:
            return Violation(
                "errors",
                "justified rejection",
                f"the {call.f} of process {call.process} failed although the database had room: {call.error}",
                seconds=call.returned / 1e9,
                objects=(ObjectId.component(Component.ALARMS),),
            )
    return None


def _periods_without_space(result: Result) -> list[tuple[float, float]]:
    """Return the start and the end, in ns, of each period in which a fault justifies NOSPACE.

    The fault ``database-full`` justifies it from its start until the cluster has recovered, because a member
    that lags may still have the alarm. A full disk justifies it throughout the run.
    """
    periods: list[tuple[float, float]] = []
    for event in result.timeline:
        if isinstance(event, FaultEvent) and event.fault in KINDS and KINDS[event.fault].acts_on == "quota":
            periods.append((event.at * 1e9, result.recovered or inf))
    if any(KINDS[fault.kind].acts_on == "disk space" for fault in result.schedule):
        periods.append((0, inf))
    return periods
