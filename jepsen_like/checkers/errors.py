"""Check which requests etcd may and must reject: historical reads, missing keys and compactions.

An error response carries no revision, but it was produced at or after the highest revision that any client
had seen when the call started. A revision may be compacted once its compaction has been requested, and must
be compacted once that request is acknowledged. Other errors (no leader, permission denied, too many requests)
say nothing about keys and are not checked.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Final

from tercet.core import rpc_errors
from tercet.sim.objects import Component, ObjectId

from ..history.etcd_model import request_of
from ..history.format import History, Operation, Request, Response
from .auto_compaction import compactions_of, highest_compacted
from .verdict import Verdict

__all__ = ["KEY_ERRORS", "check_errors"]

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
_KINDS: Final = frozenset({"put", "get", "delete", "txn"})


def check_errors(history: History) -> Verdict:
    """Check that every error was justified and that no request succeeded that had to fail."""
    checker = _ErrorChecker(history)
    total = len(history.operations)
    for position, operation in enumerate(history.operations):
        if problem := checker.problem(operation):
            return Verdict(
                verdict="invalid", checker="errors", core=(operation,), checked=position, total=total,
                property="justified result",
                reason=f"the {operation.f} of process {operation.process} {problem}",
                objects=_objects_of(operation),
            )  # fmt: skip
    return Verdict(verdict="valid", checker="errors", checked=total, total=total)


def _objects_of(operation: Operation) -> tuple[ObjectId, ...]:
    """Return the revisions that an operation asks for, and the component that makes them unavailable."""
    requests = (operation,) if operation.f == "compact" else _flatten(request_of(operation))
    revisions = [ObjectId.revision(request.at) for request in requests if request.at]
    return (*revisions, ObjectId.component(Component.COMPACTION)) if revisions else ()


class _ErrorChecker:
    def __init__(self, history: History) -> None:
        completed = [
            (o.returned, o.result.revision)
            for o in history.operations
            if o.returned is not None and isinstance(o.result, Response) and o.result.revision
        ]
        completed.sort()
        self.seen_at = [time for time, _ in completed]
        self.seen = list(accumulate((revision for _, revision in completed), max))
        compactions = [o for o in history.operations if o.f == "compact"]
        self.requested = compactions_of(history)
        self.done = sorted((o.returned, o.at) for o in compactions if o.outcome == "ok" and o.returned)

    def highest_seen(self, time: int) -> int:
        """Return the highest revision that any client had seen before ``time``."""
        position = bisect_left(self.seen_at, time)
        return self.seen[position - 1] if position else 1

    def problem(self, operation: Operation) -> str:
        """Return the anomaly in an operation's outcome as a predicate for its name, or "" if there is
        none.
        """
        if operation.returned is None:
            return ""
        if operation.f == "compact":
            return self._check_compaction(operation)
        if operation.f not in _KINDS:
            return ""
        if operation.outcome == "ok":
            return self._check_success(operation)
        if operation.error in KEY_ERRORS:
            return self._check_error(operation, tuple(_flatten(request_of(operation))))
        return ""

    def _check_success(self, operation: Operation) -> str:
        at = operation.at
        response = operation.result
        if not at or not isinstance(response, Response):
            return ""
        if at > response.revision:
            return f"read future revision {at} at current revision {response.revision}"
        compacted = highest_compacted(self.done, operation.invoke)
        if at < compacted and not operation.serializable:
            return f"read revision {at}, but the store had been compacted at {compacted}"
        return ""

    def _check_error(self, operation: Operation, requested: Sequence[Request]) -> str:
        assert operation.returned is not None
        error = operation.error
        if error == _COMPACTED:
            compacted = highest_compacted(self.requested, operation.returned)
            if any(0 < one.at < compacted for one in requested):
                return ""
        elif error == _FUTURE:
            known = 1 if operation.serializable else self.highest_seen(operation.invoke)
            if any(one.at > known for one in requested):
                return ""
        elif error == _NO_KEY:
            if any(one.keep for one in requested):
                return ""
        elif error == _NO_LEASE and any(one.lease for one in requested):
            return ""
        return f"was rejected without cause: {error}"

    def _check_compaction(self, operation: Operation) -> str:
        at = operation.at
        returned = operation.returned
        assert returned is not None
        earlier = [
            (time, revision)
            for time, revision in self.requested
            if (time, revision) != (operation.invoke, at)
        ]
        if operation.outcome == "ok":
            assert isinstance(operation.result, Response)
            if at > operation.result.revision:
                return f"compacted future revision {at} at current revision {operation.result.revision}"
            if at <= highest_compacted(self.done, operation.invoke):
                return f"succeeded at revision {at}, which was already compacted"
        elif operation.error == _COMPACTED and at > highest_compacted(earlier, returned):
            return f"was rejected as already compacted at revision {at}, but no earlier compaction covers it"
        elif operation.error == _FUTURE and at <= self.highest_seen(operation.invoke):
            return f"was rejected as a future revision, but revision {at} existed"
        return ""


def _flatten(request: Request) -> Iterator[Request]:
    """Yield a request and, recursively, the steps of both of its branches."""
    yield request
    if request.txn is not None:
        for step in (*request.txn.then, *request.txn.otherwise):
            yield from _flatten(step)
