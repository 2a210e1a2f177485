"""The metrics of a block of ``Client.spread`` or ``Client.work``."""

from __future__ import annotations

from typing import Literal

from tercet.net.common.task_events import TaskEvent
from tercet.net.telemetry.client_metrics import ClientMetrics


class TaskMetrics:
    """Counts the events of ``block`` in the metrics ``tercet_spread_*`` or ``tercet_work_*``."""

    def __init__(self, metrics: ClientMetrics, method: Literal["spread", "work"], block: str) -> None:
        self._metrics = metrics
        self._prefix = f"tercet_{method}"
        self._block = block

    def count(self, event: TaskEvent) -> None:
        """Update the metrics for one event."""
        reason = str(event.reason or "cancelled")
        match event.kind:
            case "start":
                self._add("tasks", 1)
                self._add("task_starts_total", 1)
            case "end":
                self._add("tasks", -1)
                self._add("task_ends_total", 1, reason=reason)
            case "move":
                self._add("moves_total", 1, reason=reason)

    def export_zeros(self) -> None:
        """Export the block before its first task, so that an idle process differs from a missing one."""
        self._add("tasks", 0)
        self._add("task_starts_total", 0)

    def _add(self, name: str, amount: int, **labels: str) -> None:
        self._metrics.add(f"{self._prefix}_{name}", amount, block=self._block, **labels)
