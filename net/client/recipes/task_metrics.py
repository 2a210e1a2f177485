"""The metrics of a block of ``Client.spread`` or ``Client.work``."""

from __future__ import annotations

from functools import cache
from typing import Literal

from tercet.net.common.task_events import TaskEvent
from tercet.net.telemetry.client_metrics import ClientMetrics, Total


class TaskMetrics:
    """Counts the events of ``block`` in the metrics ``tercet_spread_*`` or ``tercet_work_*``."""

    def __init__(self, metrics: ClientMetrics, method: Literal["spread", "work"], block: str) -> None:
        @cache  # each task needs four of them
        def total(name: str, **labels: str) -> Total:
            return metrics.total(f"tercet_{method}_{name}", block=block, **labels)

        self._total = total

    def count(self, event: TaskEvent) -> None:
        """Update the metrics for one event of ``spread``."""
        match event.kind:
            case "start":
                self.count_start()
            case "end":
                self.count_end(str(event.reason))
            case "move":
                self._total("moves_total", reason=str(event.reason)).value += 1

    def count_start(self) -> None:
        self._total("tasks").value += 1
        self._total("task_starts_total").value += 1

    def count_end(self, reason: str) -> None:
        self._total("tasks").value -= 1
        self._total("task_ends_total", reason=reason).value += 1

    def export_zeros(self) -> None:
        """Export the block before its first task, so that an idle process differs from a missing one."""
        self._total("tasks")
        self._total("task_starts_total")
        self._total("task_ends_total", reason="failed")  # or Prometheus' ``rate`` would miss the first one
