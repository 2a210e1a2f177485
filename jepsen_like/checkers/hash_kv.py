"""All members have the same hash of the same revisions: etcd's HashKV, asked of each.

A hash speaks for what is between a compaction and a revision, so two that name the same pair must be equal.
"""

from __future__ import annotations

from ..history.format import History, Operation
from .verdict import Verdict

__all__ = ["check_hashes"]


def check_hashes(history: History) -> Verdict:
    """Compare all hashes of a history; of one member, too, at different times."""
    seen: dict[tuple[int, object], Operation] = {}
    asked = [o for o in history.operations if o.f == "hash" and isinstance(o.result, tuple)]
    for place, operation in enumerate(asked):
        assert isinstance(operation.result, tuple)
        found, compacted = operation.result[:2]
        other = seen.setdefault((operation.at, compacted), operation)
        assert isinstance(other.result, tuple)
        if other.result[0] != found:
            reason = (
                f"the keys of {operation.member} at revision {operation.at} have the hash {found}, those of "
                f"{other.member} {other.result[0]}, both compacted at {compacted}"
            )
            return Verdict(
                verdict="invalid", checker="hashes", reason=reason, core=(other, operation),
                checked=place, total=len(asked),
            )  # fmt: skip
    return Verdict(verdict="valid", checker="hashes", checked=len(asked), total=len(asked))
