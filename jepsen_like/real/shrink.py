"""Making a failing schedule short when the members are real, as far as time allows.

The same faults need not find the same again. So a smaller schedule is tried a few times before it counts as
harmless, and what is kept in the end is the run that failed with the fewest faults, not another one.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from ..campaign.plan import Plan, RunResult
from ..campaign.shrink import shrink_plan
from ..campaign.store import save_run
from .processes import NeverStarted
from .runner import RealRun, carry_out_for_real

__all__ = ["TRIES", "shrink_for_real"]

#: So often the same faults are tried before they count as harmless.
TRIES: Final = 3
_DIFFER: Final = "data differ"


def shrink_for_real(
    plan: Plan,
    found: RunResult,
    target: Path,
    *,
    seconds: float,
    tell: Callable[[str], None],
    carry_out: Callable[[Plan], RealRun] = carry_out_for_real,
) -> RealRun | None:
    """Shrink for about ``seconds``, or until Ctrl-C; keep the smallest run that failed alike in ``target``.

    ``tell`` hears what came of each smaller plan.

    Returns:
        That run; None when the failure never came again.
    """
    end, best = time.monotonic() + seconds, list[RealRun]()

    def fails(candidate: Plan) -> bool:
        for _ in range(TRIES):
            if time.monotonic() > end:
                return False
            try:
                kept = carry_out(candidate)
            except NeverStarted as error:
                tell(f"{_size(candidate)}: {str(error).partition(chr(10))[0]}")
                return False
            if _alike(kept.outcome, found):
                best.append(kept)
                tell(f"{_size(candidate)}: fails, too")
                return True
        tell(f"{_size(candidate)}: nothing in {TRIES} runs")
        return False

    try:
        shrink_plan(plan, fails)
    except* KeyboardInterrupt:
        pass  # what has been found so far is worth keeping
    if not best:
        return None
    outcome, record, logs = best[-1]
    save_run(target, outcome, record, logs=logs)
    return best[-1]


def _size(plan: Plan) -> str:
    """What a plan is made of: all that may have become less."""
    faults = ", ".join(fault.kind for fault in plan.schedule or ()) or "no fault"
    return f"{faults} in {plan.seconds:g} s, {plan.clients} clients, {len(plan.sizes or ())} flags"


def _alike(one: RunResult, other: RunResult) -> bool:
    """Both failed the same check, or in both members hold other data, whoever noticed it first."""
    if one.verdict != "invalid":
        return False
    return one.checker == other.checker or (_DIFFER in one.reason and _DIFFER in other.reason)
