"""Derive a verdict from feature workloads (``workloads.features``), which check their responses inline."""

from __future__ import annotations

from ..history.format import History, Operation
from .verdict import Verdict

__all__ = ["check_features", "is_features"]


def is_features(operation: Operation) -> bool:
    """Return whether the operation belongs to a feature workload, which the other checkers ignore."""
    return "." in operation.f


def check_features(history: History) -> Verdict:
    """Return invalid with the first anomaly, or unknown if a feature workload checked nothing."""
    mine = sorted(filter(is_features, history.operations), key=lambda operation: operation.invoke)
    total = len(mine)
    judged = dict.fromkeys(history.header.features, 0)
    for place, operation in enumerate(mine):
        kind = operation.f.partition(".")[0]
        if operation.outcome == "ok" and operation.error:
            last = [
                one
                for one in mine[:place]
                if (one.process, one.f.partition(".")[0]) == (operation.process, kind)
            ]
            return Verdict(
                verdict="invalid", checker=kind, reason=operation.error, core=(*last[-5:], operation),
                checked=place, total=total,
            )  # fmt: skip
        if operation.f == f"{kind}.judged" and isinstance(operation.value, int):
            judged[kind] = judged.get(kind, 0) + operation.value
    idle = [kind for kind, count in judged.items() if not count]
    if idle:
        reason = f"the run was too short to check these features: {', '.join(idle)}"
        return Verdict(verdict="unknown", checker="features", reason=reason, total=total)
    return Verdict(verdict="valid", checker="features", checked=total, total=total)
