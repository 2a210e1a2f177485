"""The worker process: reads jobs from stdin and writes results to stdout, as JSON lines.

Separate processes let a campaign use every core of every host. They also let the same plan run under another
hash seed, because ``PYTHONHASHSEED`` is fixed at process start.
"""

from __future__ import annotations

import gc
import os
import sys
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from hashlib import blake2b
from pathlib import Path
from typing import Final

import msgspec

from tercet import core
from tercet.net.common import portable
from tercet.sim.common.violation import Checker, Violation

from .plan import Plan, RunResult, run_plan
from .store import run_files

_IDLE_SECONDS: Final = 60.0


class Job(msgspec.Struct, frozen=True):
    """A plan and the outputs requested in addition to its result."""

    plan: Plan
    wants_files: bool = False  # those of the run's directory
    sources: str = ""  # required ``sources_digest``; "": any
    workload: bytes | None = None  # source of a user workload, whose file may not exist on the worker
    neighbors: dict[str, bytes] = {}  # sources of the modules that it imports, by relative path


class JobResult(msgspec.Struct, frozen=True):
    """The result of a job, or the reason why the worker rejected it."""

    outcome: RunResult | None = None
    files: dict[str, bytes] = {}
    refused: str = ""


@cache
def sources_digest() -> str:
    """Return a digest of all Python files of the package that this process runs."""
    digest = blake2b(digest_size=8)
    for root in sys.modules["tercet"].__path__:
        for path in sorted(_python_files(Path(root))):
            digest.update(path.relative_to(root).as_posix().encode() + b"\0" + path.read_bytes() + b"\0")
    return digest.hexdigest()


def _python_files(directory: Path) -> Iterator[Path]:
    """Yield all Python files, following symbolic links to directories, which a working copy has."""
    for path in directory.iterdir():
        if path.is_dir():
            yield from _python_files(path)
        elif path.suffix == ".py" and path.name != "_version.py":  # equal sources can differ in version
            yield path


def run_job(job: Job) -> JobResult:
    """Run one job. A harness error becomes an invalid result that contains the traceback."""
    has_required_sources = job.sources in ("", sources_digest())
    if not has_required_sources:
        version = f"Tercet {core.__version__} with sources {sources_digest()}"
        return JobResult(
            refused=f"has {version}, but the campaign uses {job.sources}: install the same version on both "
            "hosts"
        )
    try:
        return _run_accepted_job(job)
    except Exception:  # report this seed and continue the campaign
        return JobResult(harness_failure(job.plan, traceback.format_exc()))
    finally:
        gc.collect()  # the collector is off during runs, so it rarely reaches its oldest generation
        portable.release_free_memory()


def _run_accepted_job(job: Job) -> JobResult:
    """Run a job's plan, and return its result with the files that the job requests."""
    wants_files = job.wants_files
    trace_parts: list[bytes] = []
    with _local_workload(job) as plan:
        outcome, record = run_plan(plan, trace_parts.append if wants_files else None, explains=wants_files)
    if job.workload is not None:  # report the original path, not the temporary one
        outcome.plan = msgspec.structs.replace(outcome.plan, workloads=job.plan.workloads)
    files = run_files(outcome, record, b"".join(trace_parts)) if wants_files else {}
    return JobResult(outcome, files)


@contextmanager
def _local_workload(job: Job) -> Iterator[Plan]:
    """Yield the plan, with its user workload written to a local temporary file."""
    if job.workload is None:
        yield job.plan
        return
    with tempfile.TemporaryDirectory(prefix="tercet-") as directory:
        file = Path(directory) / Path(job.plan.main_workload).name
        for name, source in {**job.neighbors, file.name: job.workload}.items():
            Path(directory, name).parent.mkdir(parents=True, exist_ok=True)
            Path(directory, name).write_bytes(source)
        yield msgspec.structs.replace(job.plan, workloads=(str(file),))


def harness_failure(plan: Plan, details: str) -> RunResult:
    """Return the result of a plan that could not be run. The last line of ``details`` gives the reason."""
    return RunResult(
        seed=plan.seed,
        digest="",
        verdict="invalid",
        checker=Checker.HARNESS,
        reason=details,
        virtual_seconds=0.0,
        cpu_seconds=0.0,
        check_seconds=0.0,
        faults_fired={},
        operations=0,
        unknown_operations=0,
        violations=[Violation(Checker.HARNESS, "run completes", details.strip().splitlines()[-1])],
        plan=plan,
    )


def main() -> None:
    """Serve jobs until stdin closes or stays idle for 60 s. The pool restarts the process on demand."""
    sources_digest()  # cache it now, in case other sources are installed later
    gc.freeze()  # exclude loaded modules from the collections between runs
    decoder = msgspec.json.Decoder(Job)
    encoder = msgspec.json.Encoder()
    responses = sys.stdout.buffer
    sys.stdout = sys.stderr  # what a workload prints must not end up among the responses
    # Requests are not pipelined, so no line can be waiting in the buffer during the wait.
    while portable.wait_for_input(sys.stdin, _IDLE_SECONDS):
        line = sys.stdin.buffer.readline()
        if not line:
            break
        response = encoder.encode(run_job(decoder.decode(line))) + b"\n"
        try:
            responses.write(response)
            responses.flush()
        except BrokenPipeError:  # the campaign was killed during this job
            os._exit(0)  # a normal exit would flush again
