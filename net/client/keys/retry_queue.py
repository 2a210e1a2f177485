"""Contention management: the transactions of one client that conflict on a key retry one at a time.

Of N concurrent attempts on one key, only one commits. Without a queue, a backlog of N transactions thus costs
N attempts per commit, and can lower the throughput to less than the load. With it, each client has one retry
in flight for the key.

The queues affect only when an attempt runs. The comparisons of the commit alone provide serializability.

Source: Dolev, Hendler and Suissa, "CAR-STM" (2008), which calls this serializing contention management.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Final

import trio

from ...common.tasks import in_background
from ..rpc.client import RpcClient
from ..rpc.encoding import Span

#: The next retry starts after this time at the latest. A function may be slow, or wait for that very retry.
EXCLUSIVE_SECONDS: Final = 1.0  # Fixed: a longer attempt continues, and can still commit.


class RetryQueue:
    """The FIFO queue of the retries on one key or range."""

    def __init__(self, client: RpcClient) -> None:
        self.transactions = 0  # those that have conflicted, contend for this key, and have not ended
        self.is_retrying = False  # a retry runs, and the others wait for it
        self._client = client
        self._lock = trio.Lock()
        self._outcomes = 0  # the number of retries that have committed or conflicted

    @asynccontextmanager
    async def admit(self) -> AsyncIterator[None]:
        """Run the body after the earlier retries, or once they have had no outcome for a whole timeout."""
        clock = self._client.world.clock
        admitted = trio.Event()

        async def exclude_others() -> None:
            async with self._lock:
                admitted.set()
                self.is_retrying = True
                try:
                    await clock.sleep(EXCLUSIVE_SECONDS)
                finally:
                    self.is_retrying = False

        async with in_background(exclude_others):
            # If the cluster is unreachable, the retries must report that together, and not one per second.
            seen_outcomes = None
            while not admitted.is_set() and self._outcomes != seen_outcomes:
                seen_outcomes = self._outcomes
                with clock.timeout(self._client.request_timeout):
                    await admitted.wait()
            yield

    def record_outcome(self) -> None:
        """Note that a retry has committed or conflicted."""
        self._outcomes += 1


class RetryQueues:
    """The retry queues of one client. A key or range has one only while a transaction contends for it."""

    def __init__(self, client: RpcClient) -> None:
        self._client = client
        self._queues: dict[Span, RetryQueue] = {}

    def is_retrying(self, spans: Sequence[Span]) -> bool:
        """Return whether a retry runs in the queue of one of ``spans``."""
        return any(self._queues[span].is_retrying for span in spans if span in self._queues)

    @contextmanager
    def join(self, spans: Sequence[Span]) -> Iterator[RetryQueue]:
        """Contend for distinct ``spans`` during the body, and yield the queue of the most contended one.

        A failed commit does not name the key that has changed. Without spans, the queue is a private one.
        """
        queues = {span: self._queues.setdefault(span, RetryQueue(self._client)) for span in spans}
        for queue in queues.values():
            queue.transactions += 1
        try:
            yield max(queues.values(), key=lambda queue: queue.transactions, default=RetryQueue(self._client))
        finally:
            for span, queue in queues.items():
                queue.transactions -= 1
                if not queue.transactions:
                    del self._queues[span]
