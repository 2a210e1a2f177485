"""Derive a verdict from feature workloads (``workloads.features``), which check their responses inline."""

from __future__ import annotations

from ..history.format import History, Operation
from .verdict import Verdict

__all__ = ["check_features", "is_feature_operation"]


def is_feature_operation(operation: Operation) -> bool:
    """Return whether the operation belongs to a feature workload, which the other checkers ignore."""
    return "." in operation.f


def check_features(history: History) -> Verdict:
    """Return invalid with the first anomaly, or unknown if a feature workload checked nothing.

    The core has the calls that the anomaly names by their invocation times, if any, and then the anomaly.
    """
    operations = sorted(
        filter(is_feature_operation, history.operations), key=lambda operation: operation.invoke
    )
    total = len(operations)
    checked = dict.fromkeys(history.header.features, 0)
    for position, operation in enumerate(operations):
        kind = operation.f.partition(".")[0]
        if operation.outcome == "ok" and operation.error:
            named = operation.value if isinstance(operation.value, tuple) else ()
            core = [call for call in operations if call.invoke in named]
            return Verdict(
                verdict="invalid", checker=kind, reason=operation.error, core=(*core, operation),
                property=operation.key,
                time=operation.invoke, checked=position, total=total,
            )  # fmt: skip
        if operation.f == f"{kind}.checked" and isinstance(operation.value, int):
            checked[kind] = checked.get(kind, 0) + operation.value
    idle = [kind for kind, count in checked.items() if not count]
    if idle:
        reason = f"the run was too short to check these features: {', '.join(idle)}"
        return Verdict(verdict="unknown", checker="features", reason=reason, total=total)
    return Verdict(verdict="valid", checker="features", checked=total, total=total)
