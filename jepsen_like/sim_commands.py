"""Connect ``tercet sim run`` and ``tercet sim explore`` to the workloads, checkers and planted bugs."""

from __future__ import annotations

from contextlib import AbstractContextManager

from tercet.sim.commands import make_sim_group
from tercet.sim.model.commands import explore_command
from tercet.sim.run import Experiment

from .checkers.dispatch import check_history
from .mutations import resolve_mutation
from .workloads.registry import WORKLOADS, WorkloadRun, workload_names

__all__ = ["explore", "run"]


class _Harness:
    """The workloads, checker and mutations that the simulator's commands need from this layer."""

    workloads = workload_names(features=False)

    def experiment(self, workload: str, seed: int) -> WorkloadRun:
        return WorkloadRun(seed, WORKLOADS[workload], fast_clocks=1.0)

    def check(self, experiment: Experiment) -> tuple[str, str]:
        assert isinstance(experiment, WorkloadRun)
        verdict = check_history(experiment.history())
        return verdict.verdict, verdict.reason

    def mutation(self, name: str) -> AbstractContextManager[None]:
        return resolve_mutation(name).apply()


run = make_sim_group(_Harness()).commands["run"]
explore = explore_command(lambda name: resolve_mutation(name).apply())
