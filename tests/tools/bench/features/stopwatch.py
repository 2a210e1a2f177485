"""Measure the CPU time of a client and of its members."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple


class Sample(NamedTuple):
    client: float  # CPU seconds
    members: float


class Stopwatch:
    """A context manager for the measured part of a load. It then has the ``sample``."""

    def __init__(self, pids: Sequence[int], client_clock: Callable[[], float] = time.process_time) -> None:
        self.pids = list(pids)
        self._client_clock = client_clock

    def __enter__(self) -> None:
        self._start = self.read()

    def __exit__(self, *_: object) -> None:
        end = self.read()
        self.sample = Sample(end.client - self._start.client, end.members - self._start.members)

    def read(self) -> Sample:
        """Return the CPU time since the start of the processes."""
        clocks = ((~pid << 3) | 2 for pid in self.pids)  # see clock_getcpuclockid(3)
        return Sample(self._client_clock(), sum(map(time.clock_gettime, clocks)))
