"""Durations of gRPC and gateway calls: two histograms, and a warning about slow unary gRPC calls.

Each call is recorded once, in a histogram that has the bucket bounds of both metrics. A scrape derives
``etcd_server_request_duration_seconds`` and ``grpc_server_handling_seconds`` from it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterator
from itertools import groupby
from math import inf
from typing import Final

from tercet.core.wire.http2.send import Completion
from tercet.net.telemetry.metric_names import GRPC_SECONDS, SECONDS
from tercet.net.telemetry.metrics import Histogram
from tercet.net.world import World

__all__ = ["CallDurations"]

_BOUNDS: Final = tuple(sorted({0.000125, 0.00025, 0.0005, *SECONDS, *GRPC_SECONDS}))  # finer for the console
_WARNING_INTERVAL: Final = 1.0  # minimum seconds between two warnings. Fixed: only decides what is logged.


class CallDurations:
    """The durations of one server's calls. A call to ``paths`` that exceeds ``slow_seconds`` is logged."""

    def __init__(self, world: World, slow_seconds: float = inf, paths: Container[str] = ()) -> None:
        self._paths = paths
        self._world = world
        self._slow_seconds = slow_seconds
        self._warn_after = -inf
        self._histograms: defaultdict[tuple[str, bool], Histogram] = defaultdict(lambda: Histogram(_BOUNDS))

    def record_unary(self, completed: list[Completion], remote: str, now: float) -> None:
        """Record the calls that a connection has just completed, and clear the list."""
        for (path, started, success), calls in groupby(completed):  # calls that arrived in the same read
            took = now - started
            self._histograms[path, success].observe(took, len(list(calls)))
            if took > self._slow_seconds and now > self._warn_after and path in self._paths:
                self._warn_after = now + _WARNING_INTERVAL
                self._world.probe.log(
                    "warn", "unary request took too long", method=path, remote=remote, took=f"{took:.3f}s",
                    expected_duration=f"{self._slow_seconds:g}s",
                )  # fmt: skip
        completed.clear()

    def start(self, path: str) -> Callable[[bool], None]:
        """Start timing a streaming or gateway call. Call the result with its success when it ends."""
        now = self._world.clock.monotonic
        started = now()
        return lambda success: self._histograms[path, success].observe(now() - started)

    def merged(self, paths: Container[str]) -> Histogram:
        """Return one histogram of all calls to these methods."""
        found = Histogram(_BOUNDS)
        for (path, _), histogram in self._histograms.items():
            if path in paths:
                found.add(histogram)
        return found

    def of(self, path: str) -> Iterator[tuple[bool, Histogram]]:
        """Yield the histograms of a method's successful and failed calls, if there were any."""
        for success in (True, False):
            if (path, success) in self._histograms:
                yield success, self._histograms[path, success]
