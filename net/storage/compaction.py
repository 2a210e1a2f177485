"""Run physical compaction incrementally and record its metrics.

A compaction takes effect logically at once; the obsolete records are dropped afterwards in steps small enough
not to stall requests. ``CompactionRunner`` runs one step per call and records etcd's compaction metrics: step
duration, total duration and records dropped.
"""

from __future__ import annotations

from tercet.core.machine import Machine

from ..world import World

__all__ = ["CompactionRunner"]

_PREFIX = "etcd_debugging_mvcc_db_compaction"


class CompactionRunner:
    """Runs the compaction steps of one member.

    Args:
        records: Approximate number of records dropped per step.
    """

    def __init__(self, world: World, records: int) -> None:
        self._world = world
        self._records = records
        self._began: float | None = None  # monotonic time of the first step; None if idle
        self._dropped = 0

    def step(self, machine: Machine) -> None:
        """Run one step of ``machine.scrub``. Call it only while ``machine.scrubbing``."""
        clock, probe, store = self._world.clock, self._world.probe, machine.store
        started = clock.monotonic()
        if self._began is None:
            self._began, self._dropped = started, 0
        before = len(store.dropped)
        machine.scrub(self._records)
        now = clock.monotonic()
        dropped = len(store.dropped) - before
        self._dropped += dropped
        probe.count(f"{_PREFIX}_keys_total", dropped)
        probe.observe(f"{_PREFIX}_pause_duration_milliseconds", (now - started) * 1000)
        probe.point("keeper.scrub.step" if machine.scrubbing else "keeper.scrub.done")
        if machine.scrubbing:
            return
        took, self._began = now - self._began, None
        probe.observe(f"{_PREFIX}_total_duration_milliseconds", took * 1000)
        probe.log(
            "info", "finished scheduled compaction", compact_revision=store.compacted,
            took=f"{took * 1000:.3f}ms", dropped=self._dropped,
        )  # fmt: skip
