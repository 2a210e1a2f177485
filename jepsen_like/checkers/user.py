"""Derive a verdict from a user workload, which checks its own results."""

from __future__ import annotations

from ..history.format import CHECK_OPERATIONS, MISTAKE, History
from .named_calls import named_calls
from .verdict import Verdict


def check_user_workload(history: History) -> Verdict:
    """Return invalid with the first reported anomaly, or unknown if the final check did not complete.

    After a mistake of the workload, the verdict is unknown: a client that has stopped halfway through an
    operation may be the cause of a later anomaly.
    """
    operations = sorted(history.operations, key=lambda operation: operation.returned or operation.invoke)
    total = len(operations)
    for position, operation in enumerate(operations):
        if operation.f == MISTAKE:
            reason = f"the workload has failed: {operation.error}"
            return Verdict(verdict="unknown", checker="user", reason=reason, checked=position, total=total)
        if operation.outcome == "ok" and operation.error:
            where = "" if operation.f == CHECK_OPERATIONS else f" on process {operation.process}"
            reason = f"{operation.f}(){where} found: {operation.error}"
            named = [] if operation.f == "client" else named_calls(operation.error, operations)
            return Verdict(
                verdict="invalid",
                checker="user",
                property=f"assertions of {operation.f}",
                reason=reason,
                core=(*named, operation),
                checked=position,
                total=total,
            )
    if not any(operation.f == "check" and operation.outcome == "ok" for operation in operations):
        errors = [call.error for call in operations if call.f == "check" and call.error]
        reason = ": ".join(["check(db) did not complete", *errors])
        return Verdict(verdict="unknown", checker="user", reason=reason, total=total)
    return Verdict(verdict="valid", checker="user", checked=total, total=total)
