"""A campaign's directory that takes little time to write."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from tercet.jepsen_like.campaign.journal import open_journal
from tercet.jepsen_like.campaign.plan import run_plan
from tercet.jepsen_like.campaign.store import save_run
from tercet.reports.run.report import write_report
from tercet.sim.common.violation import Violation

from tests.support.plans import seeded_plan

MARKUP = "<img src=x onerror=alert(1)>"


def write_campaign(directory: Path) -> Path:
    """Write seeds 1 to 3 and their pages. Seed 1 is valid, 2 is stored with a violation, and 3 is missing."""
    plan = seeded_plan(
        seed=1, clients=2, pause_ms=50, nodes=1, seconds=0.2, workloads=("register",), schedule=()
    )
    trace_parts: list[bytes] = []
    valid, record = run_plan(plan, trace_parts.append, explains=True)
    violation = Violation("crash", "uncaught Error", MARKUP)
    failed = replace(valid, seed=2, verdict="invalid", checker="crash", violations=[violation])
    with open_journal(directory, {"--workload": MARKUP}, range(1, 4)) as journal:
        journal.add(valid)
        journal.add(failed)
    save_run(directory / "seed-2", failed, record, b"".join(trace_parts))
    write_report(directory / "seed-2")
    write_report(directory)
    return directory
