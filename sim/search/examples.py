"""The searches of a test with ``@given``.

Hypothesis calls such a test once for each *example* (a set of generated arguments), and each call makes a
small search.
"""

from __future__ import annotations

import hypothesis

from .budget import Shard
from .early_report import EarlyReport
from .failing_plans import FailingPlans
from .failure_search import FailureSearch
from .hypothesis_calls import example_checksum
from .invocation import DecoratedTest, Invocation
from .runner import Runner
from .runs import SimulationResult
from .summary import Summary
from .tables import ExampleTable

__tracebackhide__ = True  # pytest shows only the test's frames

_SEEDS_PER_EXAMPLE = range(2)


class Examples:
    """Searches each example of one invocation, and remembers what later examples need."""

    def __init__(self, test: DecoratedTest, invocation: Invocation) -> None:
        self._test = test
        self._invocation = invocation
        #: The plugin repeats all examples for ``search_seconds``. This counts from 0.
        self.repetition = 0
        #: The hosts that any example has had in its run without faults.
        self._hosts: dict[str, None] = {}
        #: None until the first example, which brings the settings.
        self._failing_plans: FailingPlans | None = None

    def search(
        self,
        runner: Runner,
        baseline: SimulationResult,
        settings: hypothesis.settings,
        summary: Summary,
        early: EarlyReport,
    ) -> SimulationResult | None:
        """Make a few runs with faults for the current example. Return a failing run, or None."""
        self._hosts |= dict.fromkeys(self._test.program_hosts(baseline))
        if self._failing_plans is None:
            targets = sorted(self._test.world_config.exempt_hosts)  # other hosts may depend on the example
            self._failing_plans = FailingPlans(self._invocation.last_failure(self._test, settings, targets))
        # Hypothesis cannot search for faults inside its own search for data, and would try to shrink a seed
        # that it has drawn. So the seeds follow from the example.
        checksum = example_checksum()
        seeds = self._seeds_for(checksum)
        example = (checksum, *seeds)
        failing_plans = self._failing_plans.plans_for(example)
        # Each shard gets different examples from Hypothesis, so it makes all runs for its example.
        space = self._test.search_space(baseline, Shard())
        table = ExampleTable(space, summary, checksum, seeds, failing_plans)
        failure = FailureSearch(table, runner, early).run_for_example(failing_plans)
        if failure is not None:
            self._failing_plans.add(example, failure)
        return failure

    def conclude(self) -> None:
        """After all examples have passed, forget the stored failure, and check the names of exempt hosts.

        Raises:
            ValueError: No example has had one of the exempt hosts.
        """
        if self._failing_plans is not None:
            self._failing_plans.forget_stored()
        if not self._invocation.is_replay:  # a replay has no run without faults
            self._test.require_known_exempt_hosts(self._hosts)

    def _seeds_for(self, checksum: int) -> list[int]:
        """Return the seeds of the worlds in which one example of ``@given`` runs.

        Each repetition of each shard gets its own block of seeds. Otherwise they would all make the same runs
        if Hypothesis has a fixed seed. So does each example, unless the test has chosen its seeds.
        """
        seeds = _SEEDS_PER_EXAMPLE if self._test.seeds is None else self._test.seeds
        shard = self._invocation.shard
        block_index = self.repetition * shard.total + shard.number - 1
        if self._test.seeds is None:
            block_index += checksum
        offset = block_index * len(seeds)
        return [seed + offset for seed in seeds]
