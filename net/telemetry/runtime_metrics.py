"""Python runtime metrics, exported under the Go names that etcd's dashboards use.

Trio tasks are reported as goroutines, resident private memory as the heap, and allocator blocks as heap
objects. Threads and GC pauses map directly. Metrics without a counterpart are omitted (see
docs/reference/etcd-differences.md).
"""

from __future__ import annotations

import gc
import platform
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from typing import Final

import trio
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from ..common import portable
from .metrics import Sample

_PAUSES_KEPT: Final = 512
_QUANTILES: Final = (0.0, 0.25, 0.5, 0.75, 1.0)
#: Maps fields of ``portable.memory_usage`` to metric names.
_MEMORY_METRICS: Final = {
    "RssAnon": ("go_memstats_alloc_bytes", "go_memstats_heap_alloc_bytes", "go_memstats_heap_inuse_bytes"),
    "VmData": ("go_memstats_heap_sys_bytes", "go_memstats_sys_bytes"),
    "VmStk": ("go_memstats_stack_inuse_bytes", "go_memstats_stack_sys_bytes"),
}


class GcPauses(Collector):
    """Measures the number, duration and last end time of garbage collector pauses."""

    def __init__(self) -> None:
        self._started_at = 0.0
        self._count = 0
        self._seconds = 0.0
        self._last_ended_at = 0.0  # Unix seconds; 0 before the first collection
        self._recent_pauses: deque[float] = deque(maxlen=_PAUSES_KEPT)
        gc.callbacks.append(self._on_collection)

    def close(self) -> None:
        """Stop measuring."""
        gc.callbacks.remove(self._on_collection)

    def _on_collection(self, phase: str, _: dict[str, int]) -> None:
        if phase == "start":
            self._started_at = time.perf_counter()
            return
        pause = time.perf_counter() - self._started_at
        self._count += 1
        self._seconds += pause
        self._last_ended_at = time.time()
        self._recent_pauses.append(pause)

    def collect(self) -> Iterator[Metric]:
        """Yield a summary of the recent pauses and the end time of the last one."""
        name = "go_gc_duration_seconds"
        pauses = Metric(name, "Pauses of the garbage collector.", "summary")
        ordered = sorted(self._recent_pauses) or [0.0]
        for quantile in _QUANTILES:
            position = round(quantile * (len(ordered) - 1))
            pauses.add_sample(name, {"quantile": f"{quantile:g}"}, ordered[position])
        pauses.add_sample(f"{name}_sum", {}, self._seconds)
        pauses.add_sample(f"{name}_count", {}, self._count)
        yield pauses
        help_text = "End of the last garbage collection in Unix seconds; 0 if there was none."
        yield GaugeMetricFamily("go_memstats_last_gc_time_seconds", help_text, value=self._last_ended_at)


def runtime_samples() -> Iterator[Sample]:
    """Yield version, task, thread, memory and descriptor samples. Call it inside ``trio.run``."""
    version = f"python{platform.python_version()}"
    yield Sample("go_info", 1.0, (("version", version),))
    yield Sample("etcd_server_go_version", 1.0, (("server_go_version", version),))
    yield Sample("go_goroutines", float(trio.lowlevel.current_statistics().tasks_living))
    yield Sample("go_threads", float(threading.active_count()))
    yield Sample("go_memstats_heap_objects", float(sys.getallocatedblocks()))
    for name, size in portable.memory_usage().items():
        yield from (Sample(metric, float(size)) for metric in _MEMORY_METRICS.get(name, ()))
    yield Sample("process_virtual_memory_max_bytes", float(portable.address_space_limit()))
    yield Sample("os_fd_limit", float(portable.open_files_limit()))
    if files := portable.open_files():
        yield Sample("os_fd_used", float(len(files)))
    if traffic := portable.network_bytes():
        received, sent = traffic
        yield Sample("process_network_receive_bytes_total", float(received))
        yield Sample("process_network_transmit_bytes_total", float(sent))
