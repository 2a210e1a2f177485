"""Run a test against a simulated cluster whose members are checked."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from typing import Any, TypeAlias

from tercet.sim.cluster import Cluster
from tercet.sim.common.violation import PropertyViolation
from tercet.sim.simulation import Simulation
from tercet.sim.world.world import SimWorld

__all__ = ["Expected", "in_cluster", "run_checked"]

Test: TypeAlias = Callable[[SimWorld, Cluster], Awaitable[None]]
#: The names of properties. A tuple stands for at least one of its properties, for a fault that several
#: checkers can find, some of which examine only a sample of the steps.
Expected: TypeAlias = Collection[str | tuple[str, ...]]


def in_cluster(
    test: Test, *, members: int = 3, seed: int = 1, expects: Expected = (), **options: Any
) -> SimWorld:
    """Run ``await test(sim, cluster)`` with ``run_checked`` in a new simulation, and return its world.

    ``options`` are ``MemberConfig`` fields for all members.
    """
    simulation = Simulation(seed, members=members, options=options)
    run_checked(simulation, lambda: test(simulation.sim, simulation.cluster), expects=expects)
    return simulation.sim


def run_checked(
    simulation: Simulation, test: Callable[[], Awaitable[None]], *, expects: Expected = ()
) -> None:
    """Boot the cluster, run ``await test()`` once it has a leader, and check the run.

    A test that makes a program exit must assert on the error and remove it from ``sim.failures``.

    Args:
        expects: The properties that the test violates on purpose, such as "corruption alarm".

    Raises:
        PropertyViolation: A checker reported a property that is not in ``expects``. If the test has also
            failed, its error is the cause.
        AssertionError: No checker reported a property in ``expects``.
        BaseException: Raised by the test, or by a program whose exit no injected fault explains.
    """

    async def main() -> None:
        await simulation.boot()
        if not simulation.has_failed:
            await test()

    try:
        simulation.run(main)
    except Exception as error:
        _check(simulation, expects, error)
        raise
    _check(simulation, expects, None)


def _check(simulation: Simulation, expects: Expected, test_error: Exception | None) -> None:
    violations = simulation.violations()
    groups = [(names,) if isinstance(names, str) else names for names in expects]
    allowed = {name for group in groups for name in group}
    unexpected = [violation for violation in violations if violation.property not in allowed]
    if unexpected:
        raise PropertyViolation(unexpected[0].property, "\n".join(map(str, unexpected))) from test_error
    for when, host, error in simulation.sim.failures:
        if not simulation.explains(when, host, error):
            error.add_note(f"{host} raised this at {when / 1e9:.3f} s")
            raise error
    for group in groups:
        if not any(violation.property in group for violation in violations):
            raise AssertionError(f"no checker reported the expected {' or '.join(group)}") from test_error
