"""Describe the corruption check, and how members assess the health of their cluster."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from tercet.net.background.corruption_check import CorruptionCheck, _Comparison
from tercet.net.server.health_monitor import HealthMonitor

from ...common.objects import Component
from ...recording.timeline import Importance
from .describers import Area, DecisionLog, Description, listed, notable_if

_ALARMS: Final = Area(Component.ALARMS)
_PEERS: Final = Area(Component.PEERS)
AREAS: Final = (_ALARMS, _PEERS)


@_ALARMS.describes(CorruptionCheck, "_report", "_stop_if_corrupt")
def _comparisons(log: DecisionLog, check: CorruptionCheck, comparisons: Iterable[_Comparison]) -> None:
    """Describe each hash on which members differ, and in one line all on which they agree."""
    if not isinstance(comparisons, Sequence):  # reading an iterator would take its items from the method
        return
    equal_components: list[str] = []
    for comparison in comparisons:
        sides = _members_grouped_by_hash(log, comparison)
        if len(set(comparison.hashes.values())) > 1:
            pattern = "the corruption check has different hashes of {} at {}: {}"
            log.add(pattern, comparison.component, comparison.position, sides, importance=Importance.NOTABLE)
        else:
            equal_components.append(comparison.component)
            agreeing_members = sides
    if equal_components:
        pattern = "the corruption check has equal hashes of {} at {} from {}"
        count = len(equal_components)
        parts = equal_components[0] if count == 1 else f"{count} parts in memory"
        log.add(pattern, parts, comparisons[-1].position, agreeing_members)


def _members_grouped_by_hash(log: DecisionLog, comparison: _Comparison) -> str:
    """Return text such as "n1 n2 / n3", in which the members of each group have the same hash."""
    members_by_hash: dict[int, list[str]] = {}
    for member_id, value in comparison.hashes.items():
        members_by_hash.setdefault(value, []).append(log.member(member_id))
    return " / ".join(" ".join(sorted(names)) for names in members_by_hash.values())


@_PEERS.describes(HealthMonitor, "health_from")
def _assessment(log: DecisionLog, monitor: HealthMonitor, reports: object) -> Description:
    """Describe a member's assessment of the cluster, whenever its summary has changed."""
    outcome = yield
    health = outcome.value
    if health is not None and log.has_changed(("health",), health.summary):
        log.add(
            "assesses the cluster as {}, tolerating {} failures; problems: {}",
            health.state.value,
            health.tolerated_failures,
            listed(f"{log.member(member)} {text}" for member, text in health.problems.items() if text),
            importance=notable_if(any(health.problems.values())),
        )
