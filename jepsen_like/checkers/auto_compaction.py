"""What members forget by themselves: nothing that was the present a retention ago, or less.

``--auto-compaction-retention`` promises that. Nobody sees when members compact, but whoever was told
revision r knows that there was nothing behind it when the call began; so for a retention from then on the
oldest revision that is left may not be behind r.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from tercet.core import rpc_errors

from ..history.format import History, Operation, Response
from .verdict import Verdict

__all__ = ["ENDLESS", "check_forgotten", "compactions_of", "forgotten", "highest"]

#: Stands for a revision that is not known: any may be.
ENDLESS: Final = 1 << 62
_KINDS: Final = frozenset({"put", "get", "delete", "txn"})
_PUT, _GET, _TOLD = ".put", ".get", ".compacted"


def forgotten(history: History) -> list[tuple[int, int]]:
    """From when on members may have compacted up to a revision by themselves: times (ns) and revisions, both
    rising. Empty when they never do."""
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
    """When somebody asked who was told the newest revision, and that; ``kinds`` and features' puts tell
    it."""
    result = operation.result
    if operation.f in kinds and isinstance(result, Response) and result.revision:
        return None if operation.serializable else (operation.invoke, result.revision)
    if operation.f.endswith(_PUT) and isinstance(result, int) and result:
        return operation.invoke, result
    return None


def compactions_of(history: History) -> list[tuple[int, int]]:
    """When a compaction may have happened at the earliest, and its revision; whoever wanted it."""
    return sorted((*history.compactions, *forgotten(history)))


def highest(compactions: list[tuple[int, int]], time: int) -> int:
    """The highest revision whose compaction may have happened before a time."""
    return max((revision for when, revision in compactions if when < time), default=0)


def check_forgotten(history: History) -> Verdict:
    """Whether there was a reason for each compaction that the feature ``auto-compaction`` was told of."""
    compactions = compactions_of(history)
    mine = [one for one in history.operations if one.f.startswith("past.") and one.returned is not None]
    for place, operation in enumerate(mine):
        revision = operation.value
        assert operation.returned is not None
        oldest = highest(compactions, operation.returned)
        refused = operation.f.endswith(_GET) and operation.error == rpc_errors.COMPACTED.message
        if isinstance(revision, int) and (
            (refused and revision >= oldest) or (operation.f.endswith(_TOLD) and revision > oldest)
        ):
            reason = f"revision {revision} was forgotten, though all from {oldest} on were to be kept"
            return Verdict(
                verdict="invalid", checker="auto-compaction", reason=reason, core=(operation,), checked=place,
                total=len(mine),
            )  # fmt: skip
    return Verdict(verdict="valid", checker="auto-compaction", checked=len(mine), total=len(mine))
