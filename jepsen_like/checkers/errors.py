"""Check which requests etcd may and must reject: historical reads, missing keys and compactions.

An error response carries no revision, but it was produced at or after the highest revision that any client
had seen when the call started. A revision may be compacted once its compaction has been requested, and must
be compacted once that request is acknowledged. Other errors (no leader, permission denied, too many requests)
say nothing about keys and are not checked.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate
from typing import Final

from tercet.core import rpc_errors
from tercet.sim.common.objects import Component, ObjectId

from ..history.etcd_model import LEASE_ENDINGS, request_of
from ..history.format import History, Operation, Response, Txn
from .auto_compaction import compactions_of, highest_compacted
from .etcd_evidence import executed_steps
from .verdict import Verdict

_COMPACTED: Final = rpc_errors.COMPACTED.message
_FUTURE: Final = rpc_errors.FUTURE_REVISION.message
_NO_KEY: Final = rpc_errors.KEY_NOT_FOUND.message
_NO_LEASE: Final = rpc_errors.LEASE_NOT_FOUND.message
#: Errors that depend on the keys or on the request itself.
KEY_ERRORS: Final = frozenset(
    error.message
    for error in (
        rpc_errors.COMPACTED, rpc_errors.FUTURE_REVISION, rpc_errors.KEY_NOT_FOUND,
        rpc_errors.LEASE_NOT_FOUND, rpc_errors.EMPTY_KEY, rpc_errors.VALUE_PROVIDED,
        rpc_errors.LEASE_PROVIDED, rpc_errors.DUPLICATE_KEY, rpc_errors.TOO_MANY_OPERATIONS,
        rpc_errors.INVALID_SORT_OPTION, rpc_errors.REQUEST_TOO_LARGE,
    )
)  # fmt: skip
_KEY_VALUE_OPERATIONS: Final = frozenset({"put", "get", "delete", "txn"})


def check_errors(history: History) -> Verdict:
    """Check that every error was justified and that no request succeeded that had to fail."""
    checker = _ErrorChecker(history)
    total = len(history.operations)
    for position, operation in enumerate(history.operations):
        if problem := checker.problem(operation):
            return Verdict(
                verdict="invalid",
                checker="errors",
                core=(operation,),
                checked=position,
                total=total,
                property="justified result",
                reason=f"the {operation.f} of process {operation.process} {problem}",
                objects=_objects_of(operation),
            )
    return Verdict(verdict="valid", checker="errors", checked=total, total=total)


def _objects_of(operation: Operation) -> tuple[ObjectId, ...]:
    """Return the revisions that an operation asks for, and the component that makes them unavailable."""
    requests = (operation,) if operation.f == "compact" else request_of(operation).flatten()
    revisions = [ObjectId.revision(request.at) for request in requests if request.at]
    return (*revisions, ObjectId.component(Component.COMPACTION)) if revisions else ()


class _ErrorChecker:
    """Checks single operations. A problem is a phrase such as "was rejected without cause", or ""."""

    def __init__(self, history: History) -> None:
        """Index the revisions that clients have seen, and the compactions, by time."""
        completed = [
            (call.returned, call.result.revision)
            for call in history.operations
            if call.returned is not None and isinstance(call.result, Response) and call.result.revision
        ]
        completed.sort()
        self.return_times = [time for time, _ in completed]
        self.highest_revisions = list(accumulate((revision for _, revision in completed), max))
        compactions = [call for call in history.operations if call.f == "compact"]
        self.requested_compactions = compactions_of(history)
        self.acknowledged_compactions = sorted(
            (call.returned, call.at) for call in compactions if call.outcome == "ok" and call.returned
        )
        grants = [call.result for call in history.operations if call.f == "grant"]
        #: The leases that were granted, and neither revoked nor allowed to expire.
        self.lasting_leases = {id_and_ttl[0] for id_and_ttl in grants if isinstance(id_and_ttl, tuple)}
        self.lasting_leases -= {call.lease for call in history.operations if call.f in LEASE_ENDINGS}

    def highest_seen_before(self, time: int) -> int:
        """Return the highest revision that any client had seen before ``time``."""
        position = bisect_left(self.return_times, time)
        return self.highest_revisions[position - 1] if position else 1

    def problem(self, operation: Operation) -> str:
        """Return what is wrong with an operation's outcome, or ""."""
        if operation.returned is None:
            return ""
        if operation.f == "compact":
            return self._problem_with_compaction(operation)
        if operation.f not in _KEY_VALUE_OPERATIONS:
            return ""
        if operation.outcome == "ok":
            return self._problem_with_success(operation)
        if operation.error in KEY_ERRORS and not self._is_error_justified(operation):
            return f"was rejected without cause: {operation.error}"
        return ""

    def _problem_with_success(self, operation: Operation) -> str:
        """Return the problem if a read succeeded at a future or compacted revision."""
        response = operation.result
        if not isinstance(response, Response):
            return ""
        revisions = [operation.at]
        if isinstance(operation.value, Txn):
            revisions = [step.at for step, _ in executed_steps(operation.value, response)]
        for at in filter(None, revisions):
            if at > response.revision:
                return f"read future revision {at} at current revision {response.revision}"
            compacted = highest_compacted(self.acknowledged_compactions, operation.invoke)
            if at < compacted and not operation.serializable:
                return f"read revision {at}, but the store had been compacted at {compacted}"
        return ""

    def _is_error_justified(self, operation: Operation) -> bool:
        """Return whether the operation, or any step of either branch, can have caused its error."""
        assert operation.returned is not None
        requests = list(request_of(operation).flatten())
        if operation.error == _COMPACTED:
            compacted = highest_compacted(self.requested_compactions, operation.returned)
            return any(0 < request.at < compacted for request in requests)
        if operation.error == _FUTURE:
            # A serializable read may reach a member that has applied nothing yet.
            member_revision_min = 1 if operation.serializable else self.highest_seen_before(operation.invoke)
            return any(request.at > member_revision_min for request in requests)
        if operation.error == _NO_KEY:
            return any(request.keep for request in requests)
        if operation.error == _NO_LEASE:
            return any(request.lease and request.lease not in self.lasting_leases for request in requests)
        # The other ``KEY_ERRORS`` reject a malformed request, and the checker assumes that there is none.
        return False

    def _problem_with_compaction(self, operation: Operation) -> str:
        """Return the problem if a compaction succeeded that had to fail, or failed without cause."""
        at = operation.at
        returned = operation.returned
        assert returned is not None
        # A compaction cannot justify its own rejection.
        other_compactions = [
            (time, revision)
            for time, revision in self.requested_compactions
            if (time, revision) != (operation.invoke, at)
        ]
        if operation.outcome == "ok":
            assert isinstance(operation.result, Response)
            if at > operation.result.revision:
                return f"compacted future revision {at} at current revision {operation.result.revision}"
            if at <= highest_compacted(self.acknowledged_compactions, operation.invoke):
                return f"succeeded at revision {at}, which was already compacted"
        elif operation.error == _COMPACTED and at > highest_compacted(other_compactions, returned):
            return f"was rejected as already compacted at revision {at}, but no earlier compaction covers it"
        elif operation.error == _FUTURE and at <= self.highest_seen_before(operation.invoke):
            return f"was rejected as a future revision, but revision {at} existed"
        return ""
