"""One run of a test in a simulated world, and what is known of it afterwards."""

from __future__ import annotations

import re
import warnings
from collections.abc import Awaitable, Callable
from typing import TypeAlias

import msgspec

from tercet.core.statemachine.declare import StateMachine
from tercet.sim.testbed.world import SimulatedWorld, TimelineEvent

from .plan import TestPlan

__tracebackhide__ = True  # pytest shows the test's own code

__all__ = ["NotAwaited", "Setup", "SimulatedTest", "SimulationResult", "carry_out"]

SimulatedTest: TypeAlias = Callable[[SimulatedWorld], Awaitable[object]]

_FORGOTTEN = "coroutine .* was never awaited"


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """What the world of a test has; see ``simulate``."""

    members: int
    clients: int
    limit: float
    machines: tuple[type[StateMachine], ...] = ()


class SimulationResult(msgspec.Struct, frozen=True, kw_only=True):
    """What came of a run."""

    plan: TestPlan
    error: BaseException | None
    digest: str
    seconds: float  # virtual, of the test
    hosts: tuple[str, ...]  # that faults may hit
    happenings: list[TimelineEvent]


class NotAwaited(AssertionError):
    """The test called an async function and did not wait for it: nothing was done."""


def _forgotten(caught: list[warnings.WarningMessage]) -> NotAwaited | None:
    """The first coroutine that nobody awaited, as an error; other warnings are given again."""
    found = None
    for warning in caught:
        text = str(warning.message)
        if re.match(_FORGOTTEN, text):
            place = f"{warning.filename}:{warning.lineno}"
            found = found or NotAwaited(f"{text}: write `await` before it, {place}")
        else:
            warnings.warn_explicit(warning.message, warning.category, warning.filename, warning.lineno)
    return found


def carry_out(
    test: SimulatedTest, setup: Setup, plan: TestPlan, trace: Callable[[bytes], None] | None = None
) -> SimulationResult:
    """Run the test once; a function of the plan, if the test is one of its world.

    ``trace`` gets the trace of all members, and changes nothing.
    """
    world = SimulatedWorld(
        plan.seed,
        members=setup.members,
        clients=setup.clients,
        schedule=plan.schedule,
        pct=plan.pct,
        limit=setup.limit,
        machines=setup.machines,
        trace=trace,
    )
    error: BaseException | None = None
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", message=_FORGOTTEN, category=RuntimeWarning)
        try:
            world.run(test)
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as raised:  # pytest.fail raises one that is no Exception
            error = raised
    error = error or _forgotten(caught)
    return SimulationResult(
        plan=plan,
        error=error,
        digest=world.digest,
        seconds=world.now,
        hosts=(*world.members, *world.hosts),
        happenings=world.happenings,
    )
