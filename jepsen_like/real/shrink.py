"""Shrink a failing schedule on real processes within a time limit.

Real runs are not deterministic, so a smaller schedule is run several times before it counts as passing. The
saved result is the actual failing run that is smallest by ``run_size``, not a rerun. The number of
operations does not count, because it differs between runs of one plan.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from ..campaign.plan import Plan, RunResult
from ..campaign.shrink import run_size, shrink_plan
from ..campaign.store import save_run
from .effects import NoEffect
from .processes import NeverStarted
from .runner import RealRun, run_plan_on_processes

#: How many runs of a plan must pass before it counts as passing.
TRIES: Final = 3


def shrink_on_processes(
    plan: Plan,
    failure: RunResult,
    target: Path,
    *,
    plans: int,
    seconds: float,
    progress: Callable[[str], None],
    run_plan: Callable[[Plan], RealRun] = run_plan_on_processes,
) -> RealRun | None:
    """Shrink for about ``seconds`` or until Ctrl-C, and save the smallest equivalent failure in ``target``.

    At most ``plans`` candidates are tried, each in up to ``TRIES`` runs. ``progress`` receives their results.

    Returns:
        The saved run, or None if the failure was never reproduced.
    """
    deadline = time.monotonic() + seconds
    failing_runs: list[RealRun] = []

    def fails(candidate: Plan) -> bool:
        """Return whether one of ``TRIES`` runs reproduces the failure, and keep that run."""
        for _ in range(TRIES):
            if time.monotonic() > deadline:
                return False
            try:
                run = run_plan(candidate)
            except (NeverStarted, NoEffect) as error:
                first_line = str(error).partition("\n")[0]
                progress(f"{_describe_size(candidate)}: {first_line}")
                return False
            if _same_failure(run.outcome, failure):
                failing_runs.append(run)
                progress(f"{_describe_size(candidate)}: still fails")
                return True
        progress(f"{_describe_size(candidate)}: passed {TRIES} runs")
        return False

    try:
        shrink_plan(plan, fails, runs=plans)
    except* KeyboardInterrupt:
        pass  # keep the best result so far
    if not failing_runs:
        return None
    # Of failures with equal sizes, the latest has the weakest faults.
    smallest = min(reversed(failing_runs), key=lambda run: run_size(run.outcome.plan, operations=0))
    save_run(target, smallest.outcome, smallest.record, logs=smallest.logs)
    return smallest


def _describe_size(plan: Plan) -> str:
    """Describe the dimensions of a plan that shrinking can reduce."""
    faults = ", ".join(fault.kind for fault in plan.schedule) or "no fault"
    return f"{faults} in {plan.seconds:g} s, {plan.clients} clients, {len(plan.knobs)} flags"


def _same_failure(run: RunResult, other: RunResult) -> bool:
    """Return whether the runs have a violation in common. Which one a real run shows first varies."""
    causes = {violation.cause() for violation in other.violations}
    return any(violation.cause() in causes for violation in run.violations)
