"""Expect a simulated test to fail, and check that its failure replays."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import pytest

from tercet.sim.search.plan import read_plan

from tests.support.sim.search.invocations import invoke


def finds(error: Any, match: str, *, faults_max: int) -> Callable[[Any], Callable[[], None]]:
    """Decorate a simulated test that must raise ``error``, shrunk to at most ``faults_max`` faults."""

    def decorate(test: Any) -> Callable[[], None]:
        @wraps(test, updated=())
        def expect_failure() -> None:
            with pytest.raises(error, match=match or None) as failure:
                test()
            plan = failure.value.__notes__[-1].partition("--tercet-replay '")[2].partition("'")[0]
            print(f"\n{test.__name__}: {str(failure.value)[:90]!r} with the plan {plan}")
            assert len(read_plan(plan).schedule) <= faults_max
            invoke(test, replay_plan_text=plan)
            with pytest.raises(failure.type, match=match or None):
                test()

        return expect_failure

    return decorate
