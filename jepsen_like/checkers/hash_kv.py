"""Check that all members return the same HashKV for the same revisions.

A hash covers the range from a compaction revision to a revision, so hashes of the same range must be equal.
"""

from __future__ import annotations

from tercet.sim.common.objects import Component, ObjectId

from ..history.format import History, Operation
from .verdict import Verdict


def check_hashes(history: History) -> Verdict:
    """Compare all hashes in a history, including those of one member at different times."""
    seen: dict[tuple[int, object], Operation] = {}  # the first request, by revision and compaction revision
    requests = [call for call in history.operations if call.f == "hash" and isinstance(call.result, tuple)]
    for position, operation in enumerate(requests):
        assert isinstance(operation.result, tuple)
        hash_value, compacted = operation.result[:2]
        other = seen.setdefault((operation.at, compacted), operation)
        assert isinstance(other.result, tuple)
        other_hash = other.result[0]
        if other_hash != hash_value:
            reason = (
                f"hash mismatch at revision {operation.at}: {operation.member} has {hash_value}, "
                f"{other.member} has {other_hash}, both compacted at {compacted}"
            )
            return Verdict(
                verdict="invalid",
                checker="hashes",
                reason=reason,
                core=(other, operation),
                property="equal hashes",
                checked=position,
                total=len(requests),
                objects=(ObjectId.revision(operation.at), ObjectId.component(Component.COMPACTION)),
            )
    return Verdict(verdict="valid", checker="hashes", checked=len(requests), total=len(requests))
