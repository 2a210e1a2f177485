"""Find the changes of exposed state that outline a run with faults, such as its elections and promises.

No field is known by its name. A role or a term changes rarely, and a commit index with each request. So the
*turning points* are the rarest changes of the fields that have a single value.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from math import inf
from typing import Final

from ..recording.timeline import FaultEvent, StateEvent, TimelineEvent

_TURNING_POINTS_MAX: Final = 20
_CHANGES_PER_HOST_MAX: Final = 10  # a field that changes more often counts routine work


def turning_points(events: Sequence[TimelineEvent]) -> list[StateEvent]:
    """Return the rarest changes, and among equally rare ones the latest. A run without faults has none."""
    if not any(isinstance(event, FaultEvent) for event in events):
        return []
    changes = [event for event in events if isinstance(event, StateEvent) and not event.is_first]
    counts = Counter(kind for change in changes for kind in _kinds_of(change))
    count_max = _CHANGES_PER_HOST_MAX * len({change.host for change in changes})

    def count_of_rarest_kind(change: StateEvent) -> float:
        return min((counts[kind] for kind in _kinds_of(change)), default=inf)

    rare = [change for change in reversed(changes) if count_of_rarest_kind(change) <= count_max]
    return sorted(rare, key=count_of_rarest_kind)[:_TURNING_POINTS_MAX]


def _kinds_of(event: StateEvent) -> Iterator[str]:
    """Yield "term" for a field with a new number, and "role='leader'" for one with a new word."""
    for change in event.changes:
        if change.new is None or "[" in change.path or change.new.startswith(("[", "{")):
            continue
        is_word = change.new.strip("'").isalpha()
        yield f"{change.path}={change.new}" if is_word else change.path
