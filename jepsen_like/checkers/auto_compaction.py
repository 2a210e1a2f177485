"""Check that auto-compaction keeps every revision that was current within the retention period.

``--auto-compaction-retention`` guarantees this. Clients cannot see when members compact. However, a response
with revision r proves that no later revision existed when the call started. For one retention period after
that time, the compaction revision must therefore not exceed r.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from tercet.core import rpc_errors
from tercet.sim.common.objects import Component, ObjectId

from ..history.format import History, Response
from .verdict import Verdict

#: Placeholder for an unknown revision; no upper bound.
UNBOUNDED: Final = 1 << 62
_KEY_VALUE_OPERATIONS: Final = frozenset({"put", "get", "delete", "txn"})
_PREFIX: Final = "auto-compaction."
_PUT = ".put"
_GET = ".get"
_COMPACTED = ".compacted"


class _Observation(NamedTuple):
    """The store had no revision above ``revision`` at the time ``invoked_ns``."""

    invoked_ns: int
    revision: int


def auto_compactions(history: History) -> list[tuple[int, int]]:
    """Return (time in ns, revision) pairs: from that time on, auto-compaction may have reached that revision.

    Both values ascend. The list is empty if auto-compaction is disabled.
    """
    header = history.header
    if not header.retention:
        return []
    # A fast clock shortens the retention period, and a clock that may have jumped voids it.
    true_seconds = header.retention / (1 + header.fast_clocks) if header.fast_clocks < 1 else 0.0
    retention_ns = round(true_seconds * 1e9)
    # An observation protects its revision for one retention period. When that period ends, only the later
    # observations still limit compaction. Going back in time, ``limit`` is the lowest of their revisions.
    limit = UNBOUNDED
    limits = []
    for observation in sorted(_observations(history), reverse=True):
        limits.append((observation.invoked_ns + retention_ns, limit))
        limit = min(limit, observation.revision)
    limits.append((-1, limit))  # applies from before the first operation
    return limits[::-1]


def _observations(history: History) -> Iterator[_Observation]:
    """Yield the current revisions that key-value operations and the puts of feature workloads returned."""
    is_etcd_model = history.header.model == "etcd"
    for operation in history.operations:
        result = operation.result
        is_key_value_operation = is_etcd_model and operation.f in _KEY_VALUE_OPERATIONS
        if is_key_value_operation and isinstance(result, Response) and result.revision:
            if not operation.serializable:  # a serializable read may return an old revision
                yield _Observation(operation.invoke, result.revision)
        elif operation.f.endswith(_PUT) and isinstance(result, int) and result:
            yield _Observation(operation.invoke, result)


def compactions_of(history: History) -> list[tuple[int, int]]:
    """Return the earliest possible time and the revision of every manual and automatic compaction."""
    return sorted((*history.compactions, *auto_compactions(history)))


def highest_compacted(compactions: list[tuple[int, int]], time: int) -> int:
    """Return the highest revision that may have been compacted before ``time``."""
    return max((revision for when, revision in compactions if when < time), default=0)


def check_retention(history: History) -> Verdict:
    """Check that every compaction that the ``auto-compaction`` workload observed was allowed."""
    compactions = compactions_of(history)
    operations = [
        call for call in history.operations if call.f.startswith(_PREFIX) and call.returned is not None
    ]
    for position, operation in enumerate(operations):
        # A get has the revision that it reads as its value, and the note "compacted" has the compaction
        # revision that a member has reported.
        revision = operation.value
        assert operation.returned is not None
        oldest_retained = highest_compacted(compactions, operation.returned)
        if not isinstance(revision, int):
            continue
        is_rejected_read = operation.f.endswith(_GET) and operation.error == rpc_errors.COMPACTED.message
        is_wrongly_rejected = is_rejected_read and revision >= oldest_retained
        is_compacted_too_far = operation.f.endswith(_COMPACTED) and revision > oldest_retained
        if is_wrongly_rejected or is_compacted_too_far:
            reason = (
                f"revision {revision} was compacted, but revisions from {oldest_retained} on must be retained"
            )
            return Verdict(
                verdict="invalid",
                checker="auto-compaction",
                property="retention",
                reason=reason,
                core=(operation,),
                objects=(ObjectId.revision(revision), ObjectId.component(Component.COMPACTION)),
                checked=position,
                total=len(operations),
            )
    return Verdict(verdict="valid", checker="auto-compaction", checked=len(operations), total=len(operations))
