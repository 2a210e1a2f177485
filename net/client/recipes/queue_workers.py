"""Match the waiting workers of a job queue with its jobs, so that they do not race for the same one.

A waiting worker has a leased key under ``name/workers/``. The n-th oldest of these workers chooses the n-th
oldest unclaimed job. A claim removes a worker and its job together, which leaves all other pairs unchanged.
The matching only avoids conflicts: the transaction that creates a claim decides which worker has a job.

A worker's *distance* is the number of jobs that must still arrive until one is matched with it. The nearest
workers watch the whole queue. Each of the others watches one worker ahead of it, like the waiter of a lock,
so a job causes a bounded number of requests and events.
"""

from __future__ import annotations

from math import inf
from typing import Final

from tercet.core.errors import TercetError

from ...connections.backoff import Backoff
from ..encoding import prefix_span
from ..observe import is_transient
from ..rpc.client import RpcClient
from ..rpc.values import Get, GetResult, KeyValue, Operation, Put
from .mutex import RECHECK_SECONDS

#: The number of jobs in a worker's first read. With more workers than that, it may need a second one.
FIRST_JOB_LIMIT: Final = 32
#: The greatest distance at which a worker watches the whole queue.
WATCHERS_MAX: Final = 8
#: A worker takes over a job that stays unclaimed for this time, multiplied by its distance.
TAKEOVER_SECONDS: Final = 0.5  # Fixed: if the job's own worker was only slow, one of the two claims succeeds.


class QueueKeys:
    """The key prefixes of the queue ``name``."""

    def __init__(self, name: bytes) -> None:
        self.all = name + b"/"
        self.jobs = name + b"/jobs/"
        self.claims = name + b"/claims/"
        self.workers = name + b"/workers/"


class WaitingWorker:
    """One call of ``Queue.take`` before its claim, with a copy of the queue's keys.

    Attributes:
        key: The worker's key, which the claim must delete.
    """

    def __init__(self, client: RpcClient, keys: QueueKeys, lease_id: int) -> None:
        # With the bare ID as its name, the console would show the key as a contender for a lock.
        self.key = keys.workers + b"lease-%x" % lease_id
        self._client = client
        self._keys = keys
        self._lease_id = lease_id
        self._job_limit = FIRST_JOB_LIMIT
        #: All claims and workers, and at least the jobs that belong to them.
        self._rows: dict[bytes, KeyValue[bytes]] = {}
        self._oldest_job: bytes | None = None  # of the unclaimed ones
        self._oldest_job_since = inf  # on the monotonic clock; inf: there is none

    async def choose_job(self) -> bytes:
        """Wait until there is a job for this worker, and return its number. Transient errors are retried."""
        backoff = Backoff(self._client.world)
        while True:
            try:
                revision = await self._load()
                number = self._choice() or await self._wait(revision)
            except TercetError as error:
                if not is_transient(error):
                    raise
                await backoff.sleep()
                continue
            if number is not None:
                return number
            backoff.reset()

    async def _load(self) -> int:
        """Read the queue at one revision, and return that. Create the worker's key if it was missing."""
        while True:
            operations: list[Operation] = [
                Get(*prefix_span(self._keys.claims)),  # etcd 3.7 omits leases with ``keys_only``
                Get(*prefix_span(self._keys.workers)),
                Get(*prefix_span(self._keys.jobs), keys_only=True, limit=self._job_limit),
            ]
            if not self._is_leased(self.key):
                operations.insert(0, Put(self.key, b"", self._lease_id))
            result = await self._client.txn((), operations, idempotent=True)
            claims, workers, jobs = (read for read in result.responses if isinstance(read, GetResult))
            self._rows = {row.key: row for row in (*claims.kvs, *workers.kvs, *jobs.kvs)}
            needed_jobs = len(claims.kvs) + len(workers.kvs)
            if not jobs.more or needed_jobs <= self._job_limit:
                self._track_oldest_job()
                return result.header.revision
            self._job_limit = 2 * needed_jobs

    async def _wait(self, revision: int) -> bytes | None:
        """Watch the changes after ``revision``. Return a job's number, or None to read the queue again."""
        if not self._is_leased(self.key):
            return None
        clock = self._client.world.clock
        distance = self._distance()
        if distance <= WATCHERS_MAX:
            number = None
            with clock.timeout(RECHECK_SECONDS):
                number = await self._watch_queue(revision)
            return number
        watched = self._workers_ahead()[-WATCHERS_MAX]
        with clock.timeout(distance * TAKEOVER_SECONDS):  # the workers ahead may all be dead
            async with self._client.watch(watched.key, start_revision=revision + 1) as watch:
                await watch.receive()
        return None

    async def _watch_queue(self, revision: int) -> bytes | None:
        """Update the copy until it has a job for this worker. Return None if the worker loses its key."""
        clock = self._client.world.clock
        start, end = prefix_span(self._keys.all)
        async with self._client.watch(start, range_end=end, start_revision=revision + 1) as watch:
            while self._is_leased(self.key):
                number = self._choice()
                if number is not None:
                    return number
                with clock.timeout(max(0.0, self._takeover_time() - clock.monotonic())) as takeover:
                    batch = await watch.receive()
                if takeover.cancelled_caught:
                    return self._oldest_job
                for event in batch.events:
                    if event.kind == "delete":
                        self._rows.pop(event.kv.key, None)
                    else:
                        self._rows[event.kv.key] = event.kv
                self._track_oldest_job()
        return None

    def _choice(self) -> bytes | None:
        """Return the number of the job that this worker should claim now, or None."""
        if not self._is_leased(self.key):
            return None
        unclaimed = self._unclaimed_jobs()
        position = len(self._workers_ahead())
        if position < len(unclaimed):
            return unclaimed[position]
        if self._client.world.clock.monotonic() >= self._takeover_time():
            return self._oldest_job
        return None

    def _track_oldest_job(self) -> None:
        oldest = min(self._unclaimed_jobs(), default=None)
        if oldest != self._oldest_job:
            self._oldest_job = oldest
            self._oldest_job_since = inf if oldest is None else self._client.world.clock.monotonic()

    def _takeover_time(self) -> float:
        """Return when to claim the oldest job. A dead worker keeps its position until its lease expires."""
        return self._oldest_job_since + self._distance() * TAKEOVER_SECONDS

    def _distance(self) -> int:
        return len(self._workers_ahead()) + 1 - len(self._unclaimed_jobs())

    def _workers_ahead(self) -> list[KeyValue[bytes]]:
        """Return the workers that have waited longer than this one, oldest first."""
        own_revision = self._rows[self.key].create_revision
        workers = [row for row in self._rows.values() if row.lease and row.key.startswith(self._keys.workers)]
        ahead = [row for row in workers if row.create_revision < own_revision]
        return sorted(ahead, key=lambda row: row.create_revision)

    def _unclaimed_jobs(self) -> list[bytes]:
        """Return the numbers of the jobs without a leased claim, oldest first."""
        numbers = [key.removeprefix(self._keys.jobs) for key in self._rows if key.startswith(self._keys.jobs)]
        return sorted(number for number in numbers if not self._is_leased(self._keys.claims + number))

    def _is_leased(self, key: bytes) -> bool:
        return key in self._rows and self._rows[key].lease != 0
