"""Run plans on the workers of a Dask cluster.

Each worker passes its jobs to subprocesses (``pool.Process``), as the local pool does, because a simulation
needs a dedicated process with a known hash seed. One task is one run, so losing a worker loses only its
in-flight runs, which Dask reschedules. Workers store nothing: files to save are returned with the result.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Final

import msgspec

from tercet.net.common.optional_libraries import LibraryTooOld, require_recent

from ..workloads.user import neighbor_sources
from .pool import NoWorkers
from .worker import Job, JobResult, harness_failure, sources_digest

if TYPE_CHECKING:
    import distributed

_CONNECT_SECONDS: Final = 30.0  # for connecting to the scheduler
_NO_WORKER_SECONDS: Final = 300.0  # the campaign ends after this long without workers


def _task_function() -> Callable[[bytes, int], tuple[str, bytes | str]]:
    """Return the task function, which returns the worker's address and a ``JobResult`` or an error text.

    It is a local function because only those are pickled by value. A reference that the worker cannot import
    (Tercet is missing or has another version) would kill the worker.
    """

    def run_on_worker(request: bytes, hash_seed: int) -> tuple[str, bytes | str]:
        from distributed import get_worker

        name = get_worker().address
        try:
            from tercet.jepsen_like.campaign.pool import serve
        except ImportError as error:
            return name, f"has no compatible Tercet ({error}): install the version that this host uses"
        return name, serve(request, hash_seed)

    return run_on_worker


class DaskPool:
    """A pool of all workers of the Dask scheduler at ``address``.

    ``warn`` is called with a message for each unusable worker.

    Raises:
        NoWorkers: ``distributed`` is missing or too old, or the scheduler is unreachable.
    """

    def __init__(self, address: str, hash_seed: int = 0, warn: Callable[[str], None] = print) -> None:
        """Connect to the scheduler. Dask is imported only now, because it is optional."""
        try:
            require_recent("distributed")
            import distributed
        except LibraryTooOld as error:
            raise NoWorkers(str(error)) from None
        except ImportError as error:
            raise NoWorkers("--dask-scheduler needs Dask: install Tercet with the 'dask' extra") from error
        try:
            self._client = distributed.Client(address, timeout=_CONNECT_SECONDS, set_as_default=False)
        except (OSError, ValueError) as error:
            raise NoWorkers(f"cannot reach a Dask scheduler at {address}: {error}") from error
        self._address = address
        self._hash_seed = hash_seed
        self._warn = warn
        self._in_flight: set[distributed.Future[tuple[str, bytes | str]]] = set()
        self._excluded: set[str] = set()  # unusable workers
        self._last_worker_at = time.monotonic()  # last time that a usable worker existed

    def __enter__(self) -> DaskPool:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._client.cancel(list(self._in_flight))
        self._client.close()

    @property
    def capacity(self) -> int:
        """The number of jobs that can currently run concurrently.

        Raises:
            NoWorkers: There has been no worker for minutes, or all workers are unusable.
        """
        workers = self._client.nthreads()
        usable = {worker: threads for worker, threads in workers.items() if worker not in self._excluded}
        if workers and not usable:
            raise NoWorkers(f"no worker of {self._address} can be used")
        if usable:
            self._last_worker_at = time.monotonic()
        elif time.monotonic() - self._last_worker_at > _NO_WORKER_SECONDS:
            raise NoWorkers(f"{self._address} has no workers: start some with: dask worker {self._address}")
        return sum(usable.values())

    def submit(self, job: Job) -> Future[JobResult]:
        """Submit a job to any worker."""
        future = Future[JobResult]()
        workload_file = Path(job.plan.main_workload)
        source = workload_file.read_bytes() if workload_file.suffix == ".py" else None
        neighbors = {} if source is None else neighbor_sources(job.plan.main_workload)
        job = msgspec.structs.replace(job, sources=sources_digest(), workload=source, neighbors=neighbors)
        self._send(job, future)
        return future

    def _send(self, job: Job, future: Future[JobResult]) -> None:
        """Submit a job to a worker that is not excluded. ``future`` gets its result."""
        usable: list[str] = []  # empty lets the scheduler choose any worker
        if self._excluded:
            usable = [worker for worker in self._client.nthreads() if worker not in self._excluded]
        task = self._client.submit(
            _task_function(),
            msgspec.json.encode(job),
            self._hash_seed,
            pure=False,  # a seed may be run twice
            workers=usable or None,
            allow_other_workers=bool(usable),  # in case those workers are replaced
        )
        self._in_flight.add(task)  # Dask drops tasks that have no reference
        task.add_done_callback(partial(self._on_done, job, future))

    def _on_done(
        self, job: Job, future: Future[JobResult], task: distributed.Future[tuple[str, bytes | str]]
    ) -> None:
        """Deliver a job's result, or resubmit the job to another worker. Runs in a Dask client thread."""
        from distributed import KilledWorker

        self._in_flight.discard(task)
        try:
            worker, response = task.result()
            if isinstance(response, str):  # the worker cannot import Tercet
                result = JobResult(refused=response)
            else:
                result = msgspec.json.decode(response, type=JobResult)
            if result.refused:
                self._exclude(worker, result.refused)
                self._send(job, future)
            else:
                future.set_result(result)
        except KilledWorker as error:
            future.set_result(JobResult(harness_failure(job.plan, str(error))))
        except BaseException as error:
            future.set_exception(error)

    def _exclude(self, worker: str, reason: str) -> None:
        if worker not in self._excluded:
            self._excluded.add(worker)
            self._warn(f"excluding {worker}: it {reason}")
