"""Give a simulated test the options that the pytest plugin would give it."""

from __future__ import annotations

from typing import Any

from tercet.sim.search.execution import Execution
from tercet.sim.search.invocation import Invocation
from tercet.sim.search.simulate import Simulation, register_with_hypothesis


def invoke(test: Any, **options: Any) -> Execution:
    """Let the following calls of a decorated test have these fields of ``Invocation``."""
    simulation: Simulation = test.tercet_simulation
    generated_names = register_with_hypothesis(test)
    simulation.begin(Invocation(name=simulation.test.name, generated_names=generated_names, **options))
    return simulation.execution
