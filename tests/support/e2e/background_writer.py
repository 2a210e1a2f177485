"""A client that writes throughout a procedure on a real cluster, and then checks the acknowledged writes."""

from __future__ import annotations

import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import NamedTuple, Self

import tercet

from .processes import wait_until

PAUSE_SECONDS = 0.2
WRITES_MAX = 50_000  # about 3 hours


class Write(NamedTuple):
    key: str  # also its value
    acknowledged_at: float  # in seconds of ``time.monotonic``


class BackgroundWriter:
    """A context manager whose thread writes up to 5 new keys per second, with one client from ``connect``."""

    def __init__(self, connect: Callable[[], tercet.SyncClient]) -> None:
        self.acknowledged: list[Write] = []
        self.failures: list[tercet.TercetError] = []
        self._connect = connect
        self._prefix = f"written/{uuid.uuid4().hex}/"  # another writer's keys must not hide a loss
        self._stop = threading.Event()

    def __enter__(self) -> Self:
        self._executor = ThreadPoolExecutor(1)
        self._writing = self._executor.submit(self._write)
        return self

    def __exit__(self, *exception: object) -> None:
        self._stop.set()
        self._executor.shutdown()
        self._writing.result()

    def _write(self) -> None:
        with self._connect() as client:
            for number in range(WRITES_MAX):
                key = f"{self._prefix}{number}"
                try:
                    client.put(key, key)
                except tercet.TercetError as error:
                    self.failures.append(error)
                else:
                    self.acknowledged.append(Write(key, time.monotonic()))
                if self._stop.wait(PAUSE_SECONDS):
                    return

    def wait_for_write(self) -> None:
        """Wait until the cluster acknowledges a write that began after this call."""
        target = len(self.acknowledged) + 2  # one may be in flight
        wait_until(
            lambda: f"a write succeeds; the last failure is {self.failures[-1:]}",
            lambda: len(self.acknowledged) >= target or self._writing.done(),
        )
        assert not self._writing.done(), "the writer has stopped"

    def longest_gap(self, since: float) -> float:
        """Wait for a write, and return the most seconds without one after the monotonic time ``since``."""
        self.wait_for_write()
        times = [write.acknowledged_at for write in self.acknowledged if write.acknowledged_at > since]
        return max(later - earlier for earlier, later in pairwise([since, *times]))

    def check(self, client: tercet.SyncClient, before: float = float("inf")) -> None:
        """Assert that ``client`` reads every write that has been acknowledged, and that there is one.

        After a restore, pass the monotonic time at which the backup began as ``before``.
        """
        keys = [write.key for write in self.acknowledged if write.acknowledged_at < before]
        assert keys, f"no write was acknowledged; the last failure is {self.failures[-1:]}"
        stored = {entry.key: entry.value for entry in client.range(prefix=self._prefix)}
        lost = [key for key in keys if stored.get(key) != key]
        assert not lost, f"{len(lost)} of {len(keys)} acknowledged writes are lost, such as {lost[0]}"
