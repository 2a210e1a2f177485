"""A process that carries out plans: jobs in on standard input, what came of them out, JSON lines.

A process of its own, so that campaigns use every core of every machine, and so that the same plan can run
under another hash seed: ``PYTHONHASHSEED`` is fixed when a process starts.
"""

from __future__ import annotations

import gc
import select
import sys
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import cache
from hashlib import blake2b
from pathlib import Path
from typing import Final

import msgspec

import tercet

from .line_coverage import LineTracer
from .plan import Plan, RunResult, run_plan
from .store import files_of

__all__ = ["Job", "JobResult", "broken", "main", "sources_digest"]

_IDLE_SECONDS: Final = 60.0


class Job(msgspec.Struct, frozen=True):
    """A plan, and what is wanted of it beside its outcome."""

    plan: Plan
    keep: str = ""  # name of the folder that the run's files are for; "": they are not wanted
    lines: bool = False  # say which lines were executed
    sources: str = ""  # what ``sources_digest`` must be; "": anything
    workload: str | None = None  # text of the plan's own workload, where its file may not be


class JobResult(msgspec.Struct, frozen=True):
    """What came of a job: an outcome, or why it was refused."""

    outcome: RunResult | None = None
    files: dict[str, bytes] = {}
    refused: str = ""


@cache
def sources_digest() -> str:
    """Digest of all Python files of the package that this process runs."""
    digest = blake2b(digest_size=8)
    for root in tercet.__path__:
        for path in sorted(_python_files(Path(root))):
            digest.update(path.relative_to(root).as_posix().encode() + b"\0" + path.read_bytes() + b"\0")
    return digest.hexdigest()


def _python_files(folder: Path) -> Iterator[Path]:
    """With those in folders that are links, as they are in a working copy."""
    for path in folder.iterdir():
        if path.is_dir():
            yield from _python_files(path)
        elif path.suffix == ".py":
            yield path


@cache
def _tracer() -> LineTracer:
    return LineTracer()


def do(job: Job) -> JobResult:
    """Carry out one job. An error of the harness itself is an invalid outcome that names it."""
    if job.sources not in ("", sources_digest()):
        version = f"Tercet {tercet.__version__} with sources {sources_digest()}"
        return JobResult(refused=f"has {version}, not {job.sources} as here: install the same there")
    try:
        parts: list[bytes] = []
        with _own_workload(job) as plan, _tracer() if job.lines else nullcontext():
            outcome, record = run_plan(plan, parts.append if job.keep else None)
        outcome.plan = msgspec.structs.replace(outcome.plan, profile=job.plan.profile or outcome.plan.profile)
        if job.lines:
            outcome.lines = _tracer().news()
        return JobResult(outcome, files_of(job.keep, outcome, record, b"".join(parts)) if job.keep else {})
    except Exception:  # whatever it is, the campaign goes on and reports this seed
        return JobResult(broken(job.plan, traceback.format_exc()))


@contextmanager
def _own_workload(job: Job) -> Iterator[Plan]:
    """The plan, its workload's file being on this machine."""
    if job.workload is None:
        yield job.plan
        return
    with tempfile.TemporaryDirectory(prefix="tercet-") as folder:
        file = Path(folder) / Path(job.plan.profile).name
        file.write_text(job.workload, encoding="utf-8")
        yield msgspec.structs.replace(job.plan, profile=str(file))


def broken(plan: Plan, story: str) -> RunResult:
    """What came of a plan that could not be carried out; the last line of ``story`` says why."""
    return RunResult(
        seed=plan.seed,
        digest="",
        verdict="invalid",
        checker="harness",
        reason=story,
        virtual_seconds=0.0,
        cpu_seconds=0.0,
        check_seconds=0.0,
        faults_fired={},
        operations=0,
        unknown_operations=0,
        problems=[story.strip().splitlines()[-1]],
        plan=plan,
    )


def main() -> None:
    """Serve jobs until the input ends, or none has come for a minute: whoever asks then starts another."""
    sources_digest()  # of what is loaded, whatever is installed later
    gc.freeze()  # what is loaded now stays: no collection between two runs looks at it again
    decoder, encoder = msgspec.json.Decoder(Job), msgspec.json.Encoder()
    answers, sys.stdout = sys.stdout.buffer, sys.stderr
    # Nobody asks again before the answer has come, so nothing waits in the buffer.
    while select.select([sys.stdin], [], [], _IDLE_SECONDS)[0]:
        line = sys.stdin.buffer.readline()
        if not line:
            break
        answers.write(encoder.encode(do(decoder.decode(line))) + b"\n")
        answers.flush()
