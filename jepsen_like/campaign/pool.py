"""A pool of local worker processes that run plans and are restarted when they die."""

from __future__ import annotations

import os
import subprocess
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from types import TracebackType
from typing import Final

import msgspec

from tercet.net.common.python_command import python_command

from .worker import Job, JobResult, harness_failure

_MAX_ATTEMPTS: Final = 3  # processes that may die on one job before it is reported as failed
_thread_state = threading.local()
_SERVE: Final = "from tercet.jepsen_like.campaign.worker import main; main()"


class NoWorkers(Exception):
    """No worker is available to run plans. The message gives the reason and the remedy."""


class Process:
    """A worker process with a fixed hash seed, started on first use."""

    def __init__(self, hash_seed: int) -> None:
        self._environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
        self._popen: subprocess.Popen[bytes] | None = None
        self._closed = False

    def run(self, job: Job) -> JobResult:
        """Run a job. Start a new process if the current one crashes or has exited after being idle."""
        request = msgspec.json.encode(job) + b"\n"
        exit_status = 0
        for _ in range(_MAX_ATTEMPTS):
            if self._closed:
                raise RuntimeError("the process is closed")
            response = self._request(request)
            if response:
                return msgspec.json.decode(response, type=JobResult)
            exit_status = self._stop()
        reason = f"{_MAX_ATTEMPTS} worker processes died during this run, the last with status {exit_status}"
        return JobResult(harness_failure(job.plan, reason))

    def _request(self, request: bytes) -> bytes:
        """Send a request and return the response line, or b"" if the process has exited."""
        if self._popen is None:
            self._popen = subprocess.Popen(
                python_command("-c", _SERVE),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env=self._environment,
                start_new_session=True,  # the parent handles Ctrl-C and stops the worker
            )
        assert self._popen.stdin is not None and self._popen.stdout is not None
        try:
            self._popen.stdin.write(request)
            self._popen.stdin.flush()
            response = self._popen.stdout.readline()
        except OSError:
            return b""
        return response if response.endswith(b"\n") else b""

    def _stop(self) -> int:
        """Close the pipes, wait for the process and return its exit status."""
        if self._popen is None:
            return 0
        process = self._popen
        self._popen = None
        assert process.stdin is not None and process.stdout is not None
        with suppress(OSError):  # flushing fails if the process never read the job
            process.stdin.close()
        process.stdout.close()
        return process.wait()

    def kill(self) -> None:
        """Kill the process immediately. Safe to call from any thread."""
        self._closed = True
        if (popen := self._popen) is not None:  # read it once, because another thread may reset it
            popen.kill()

    def close(self) -> None:
        """Stop the process gracefully. No job may be in flight."""
        self._closed = True
        self._stop()


def serve(request: bytes, hash_seed: int) -> bytes:
    """Run an encoded ``Job`` for a remote host in this thread's process; return the encoded ``JobResult``."""
    processes: dict[int, Process] = _thread_state.__dict__.setdefault("processes", {})
    process = processes.setdefault(hash_seed, Process(hash_seed))
    return msgspec.json.encode(process.run(msgspec.json.decode(request, type=Job)))


class Pool:
    """A pool of ``capacity`` worker processes with the same hash seed."""

    def __init__(self, capacity: int, hash_seed: int = 0) -> None:
        self.capacity = capacity  # number of concurrent jobs
        self._threads = ThreadPoolExecutor(capacity, thread_name_prefix="campaign")
        self._local = threading.local()
        self._hash_seed = hash_seed
        self._processes: list[Process] = []

    def __enter__(self) -> Pool:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:  # abandon the running jobs
            for process in self._processes:
                process.kill()
        self._threads.shutdown(cancel_futures=True)
        for process in self._processes:
            process.close()

    def submit(self, job: Job) -> Future[JobResult]:
        """Submit a job to a worker process."""
        return self._threads.submit(self._run, job)

    def _run(self, job: Job) -> JobResult:
        """Run a job in the worker process of the calling thread."""
        process: Process | None = getattr(self._local, "process", None)
        if process is None:
            process = Process(self._hash_seed)
            self._local.process = process
            self._processes.append(process)
        return process.run(job)
