"""Campaigns on a Dask cluster give the same results as local ones, even if workers are lost."""

from __future__ import annotations

import copyreg
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TypeAlias

import pytest
from click.testing import CliRunner

import tercet
from tercet.jepsen_like.campaign.dask_pool import DaskPool
from tercet.jepsen_like.campaign.plan import run_plan
from tercet.jepsen_like.campaign.runner import run_campaign
from tercet.jepsen_like.campaign.store import load_run
from tercet.jepsen_like.campaign_command import campaign
from tercet.reports.run.report import write_report

from tests.support.plans import seeded_plan

pytestmark = [
    pytest.mark.leaks("Dask runs the callbacks of all futures in one thread, which it never stops"),
    pytest.mark.costly,
]

PLANS = [
    seeded_plan(seed=seed, pause_ms=1000, nodes=1, seconds=1.0, clients=2, workloads=("register",))
    for seed in range(8)
]
GREEDY = """
async def client(db, rng):
    await db.put("gold", str(rng.randrange(100)))

async def check(db):
    raise AssertionError("balance too low")
"""
Start: TypeAlias = Callable[..., "subprocess.Popen[bytes]"]


@pytest.fixture(scope="module", autouse=True)
def restore_pickling_of_exceptions() -> Iterator[None]:
    """Remove tblib's reducers, which Dask registers for all exceptions. They fail on frozen dataclasses."""
    before = set(copyreg.dispatch_table)
    yield
    for cls in set(copyreg.dispatch_table) - before:
        if issubclass(cls, BaseException):
            del copyreg.dispatch_table[cls]


@pytest.fixture
def start() -> Iterator[Start]:
    """Return a function that starts a Dask process, which is killed when the test ends."""
    with ExitStack() as stack:

        def begin(*arguments: str, path: Path | None = None) -> subprocess.Popen[bytes]:
            environment = {**os.environ, **({"PYTHONPATH": str(path)} if path else {})}
            process = subprocess.Popen(
                [sys.executable, "-m", "distributed.cli." + arguments[0], *arguments[1:]],
                env=environment,
                stderr=subprocess.DEVNULL,
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process

        yield begin


@pytest.fixture
def scheduler(start: Start, tmp_path: Path) -> str:
    """The address of a scheduler without workers."""
    file = tmp_path / "scheduler.json"
    start(
        "dask_scheduler",
        "--host",
        "127.0.0.1",
        "--port",
        "0",
        "--no-dashboard",
        "--scheduler-file",
        str(file),
    )

    def is_written() -> bool:
        """Return whether the file is complete. The scheduler creates it before filling it."""
        return file.exists() and file.read_text().endswith("\n}")

    wait_until(is_written)
    address: str = json.loads(file.read_text())["address"]
    return address


def wait_until(happened: Callable[[], bool]) -> None:
    end = time.monotonic() + 120
    while not happened():
        assert time.monotonic() < end
        time.sleep(0.05)


def add_worker(start: Start, scheduler: str, path: Path | None = None) -> subprocess.Popen[bytes]:
    return start("dask_worker", scheduler, "--no-nanny", "--no-dashboard", "--nthreads", "1", path=path)


def test_lost_worker_loses_no_results(start: Start, scheduler: str) -> None:
    workers = [add_worker(start, scheduler) for _ in range(2)]
    found = {}
    for outcome in run_campaign(PLANS, dask_scheduler=scheduler):
        found[outcome.seed] = outcome.digest
        if len(found) == 3:
            workers[0].kill()
    assert found == {outcome.seed: outcome.digest for outcome in run_campaign(PLANS)}


@pytest.mark.nightly
def test_incompatible_workers_are_excluded_and_failures_are_stored(
    start: Start, scheduler: str, tmp_path: Path
) -> None:
    (tmp_path / "none" / "tercet").mkdir(parents=True)
    (tmp_path / "none" / "tercet" / "__init__.py").write_text("raise ImportError('not installed')")
    shutil.copytree(Path(tercet.__file__).parent, tmp_path / "other" / "tercet")
    with (tmp_path / "other" / "tercet" / "core" / "force_new_cluster.py").open("a") as file:
        file.write("# differs from the campaign's sources\n")
    for path in (None, tmp_path / "none", tmp_path / "other"):
        add_worker(start, scheduler, path)
    with DaskPool(scheduler) as pool:
        wait_until(lambda: pool.capacity == 3)

    own, folder = tmp_path / "greedy.py", tmp_path / "campaign"
    own.write_text(GREEDY)
    arguments = [
        "run",
        "--dask-scheduler",
        scheduler,
        "--seeds",
        "1..6",
        "--nodes",
        "1",
        "--seconds",
        "1",
        "--workload",
        str(own),
    ]
    invoked = CliRunner().invoke(
        campaign, [*arguments, "--faults", "none", "--shrink", "0", "--folder", str(folder)], obj=write_report
    )
    assert invoked.exit_code == 1, invoked.output
    assert "6 runs: 0 valid, 6 invalid" in invoked.output
    assert "0 digest mismatches" in invoked.output
    assert invoked.output.count(": it has ") == 2, invoked.output
    assert "has no compatible Tercet" in invoked.output
    kept = load_run(folder / "seed-3")
    assert kept.trace
    assert "balance too low" in kept.outcome.reason
    assert run_plan(kept.outcome.plan)[0].digest == kept.outcome.digest
    assert (folder / "seed-3" / "report.html").exists()
