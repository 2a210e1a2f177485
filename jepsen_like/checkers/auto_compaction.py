"""Check that auto-compaction keeps every revision that was current within the retention period.

``--auto-compaction-retention`` guarantees this. Clients cannot see when members compact. However, a response
with revision r proves that no later revision existed when the call started. For one retention period after
that time, the compaction revision must therefore not exceed r.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from tercet.core import rpc_errors

from ..history.format import History, Operation, Response
from .verdict import Verdict

__all__ = ["ENDLESS", "check_forgotten", "compactions_of", "forgotten", "highest"]

#: Placeholder for an unknown revision; no upper bound.
ENDLESS: Final = 1 << 62
_KINDS: Final = frozenset({"put", "get", "delete", "txn"})
_PREFIX: Final = "auto-compaction."
_PUT, _GET, _TOLD = ".put", ".get", ".compacted"


def forgotten(history: History) -> list[tuple[int, int]]:
    """Return (time in ns, revision) pairs: from that time on, auto-compaction may have reached that revision.

    Both values ascend. The list is empty if auto-compaction is disabled.
    """
    header = history.header
    if not header.retention:
        return []
    true_seconds = header.retention / (1 + header.fast_clocks) if header.fast_clocks < 1 else 0.0
    life, newest = round(true_seconds * 1e9), ENDLESS
    found = []
    kinds = _KINDS if header.model == "etcd" else frozenset()
    told = (_told(operation, kinds) for operation in history.operations)
    for asked, revision in sorted(filter(None, told), reverse=True):
        found.append((asked + life, newest))
        newest = min(newest, revision)
    return [(-1, newest), *reversed(found)]


def _told(operation: Operation, kinds: Container[str]) -> tuple[int, int] | None:
    """Return (invocation time, current revision) if the operation reveals the current revision, else None.

    Operations in ``kinds`` and the puts of feature workloads reveal it.
    """
    result = operation.result
    if operation.f in kinds and isinstance(result, Response) and result.revision:
        return None if operation.serializable else (operation.invoke, result.revision)
    if operation.f.endswith(_PUT) and isinstance(result, int) and result:
        return operation.invoke, result
    return None


def compactions_of(history: History) -> list[tuple[int, int]]:
    """Return the earliest possible time and the revision of every manual and automatic compaction."""
    return sorted((*history.compactions, *forgotten(history)))


def highest(compactions: list[tuple[int, int]], time: int) -> int:
    """Return the highest revision that may have been compacted before ``time``."""
    return max((revision for when, revision in compactions if when < time), default=0)


def check_forgotten(history: History) -> Verdict:
    """Check that every compaction that the ``auto-compaction`` workload observed was allowed."""
    compactions = compactions_of(history)
    mine = [one for one in history.operations if one.f.startswith(_PREFIX) and one.returned is not None]
    for place, operation in enumerate(mine):
        revision = operation.value
        assert operation.returned is not None
        oldest = highest(compactions, operation.returned)
        refused = operation.f.endswith(_GET) and operation.error == rpc_errors.COMPACTED.message
        if isinstance(revision, int) and (
            (refused and revision >= oldest) or (operation.f.endswith(_TOLD) and revision > oldest)
        ):
            reason = f"revision {revision} was compacted, but revisions from {oldest} on must be retained"
            return Verdict(
                verdict="invalid", checker="auto-compaction", reason=reason, core=(operation,), checked=place,
                total=len(mine),
            )  # fmt: skip
    return Verdict(verdict="valid", checker="auto-compaction", checked=len(mine), total=len(mine))
