"""The sources of the runs that aim at distinct requests, and at new orders of writes; see ``baselines``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from .attempts import AttemptQueue, Attempts, AttemptSource
from .baselines import BaselinePool
from .budget import Shard
from .fault_points import Attempt, interleaved
from .plan import TestPlan
from .point_coverage import PointCoverage
from .request_faults import one_of_each_kind
from .runs import EXPECTED_PLANS_MAX, SimulationResult
from .sources import ALWAYS_REQUIRED, NEVER_REQUIRED, Lookahead, PlanQueue, Proposal, Source

REQUESTS: Final = "requests"  # the name of the sources, and of a queue
_ORDERS: Final = "orders"
#: Runs with members are slow, so only attempts up to these ranks are required, by queue. They include nearly
#: every fault at each distinct write and await, and the main ones at each read.
_REQUIRED_RANKS_WITH_MEMBERS: Final = {REQUESTS: 4, _ORDERS: 0}
#: This many of the attempts at the first run precede the search for other orders.
_FIRST_ATTEMPTS_MAX: Final = 50
_OPTIONAL_SHARE: Final = 0.4  # optional attempts are made up to this share of the allowance
OTHER_SEEDS: Final = 8  # the runs without faults that look for other orders
_ATTEMPTS_AT_ORDERS: Final = 40  # further ones are optional


class RequestSearch:
    """Creates the sources that take attempts from ``pool``, which so far has only the first ``baseline``."""

    def __init__(self, baseline: SimulationResult, pool: BaselinePool, shard: Shard) -> None:
        self._baseline = baseline
        self._pool = pool
        self._shard = shard
        #: The pool's attempts that are left, and how many have been taken, by the name of the queue.
        self.queues = {REQUESTS: pool.at_requests, _ORDERS: pool.at_orders}
        self.taken: Counter[str] = Counter()
        self._first_attempts = [
            attempt
            for attempt in pool.at_requests[:_FIRST_ATTEMPTS_MAX]
            if self._may_be_required(REQUESTS, attempt)
        ]
        self._one_of_each_kind = one_of_each_kind(pool.at_requests)

    @property
    def has_many_attempts(self) -> bool:
        """Whether ``at_first_run`` has as many attempts as it may have."""
        return len(self._first_attempts) == _FIRST_ATTEMPTS_MAX

    def at_first_run(self, attempts: Attempts) -> Source:
        """Return the most promising attempts at the first run."""
        return AttemptQueue(REQUESTS, attempts, Lookahead(self._first_attempts))

    def one_of_each_kind(self, attempts: Attempts) -> Source:
        """Return the best attempt with each kind of fault at the first run."""
        return AttemptQueue(REQUESTS, attempts, Lookahead(self._one_of_each_kind))

    def other_seeds(self) -> Source:
        """Return a few runs without faults, which may reorder conflicting writes, if the test has any."""
        first_seed = self._baseline.plan.seed + 1 + (self._shard.number - 1) * OTHER_SEEDS
        count = self._shard.part_of(OTHER_SEEDS) if self._pool.orders else 0
        return PlanQueue("other seeds", [TestPlan(first_seed + offset) for offset in range(count)])

    def at_all_baselines(self, attempts: Attempts) -> Source:
        """Return all attempts of the pool. Each run may add more."""
        return _PoolSource(self, attempts)

    def count_required(self, required_max: int, coverage: PointCoverage) -> int:
        """Return how many required runs are left, if each queue has at most ``required_max``."""
        return sum(
            self.place_of(name, index) < required_max and not coverage.is_made(attempt)
            for name, queue in self.queues.items()
            for index, attempt in enumerate(queue[:required_max])
        )

    def place_of(self, name: str, index: int) -> float:
        """Return the ``Proposal.place`` of the attempt at an index of a queue."""
        if self.is_optional(name, index) or not self._may_be_required(name, self.queues[name][index]):
            return NEVER_REQUIRED
        return self.taken[name] + index

    def is_optional(self, name: str, index: int) -> bool:
        """Return whether only a search with runs to spare makes the attempt at an index of a queue."""
        if name == _ORDERS and self.taken[name] + index >= self._shard.part_of(_ATTEMPTS_AT_ORDERS):
            return True
        return self.queues[name][index].priority.is_optional

    def _may_be_required(self, name: str, attempt: Attempt) -> bool:
        if self._baseline.has_members and attempt.priority.rank > _REQUIRED_RANKS_WITH_MEMBERS[name]:
            return False
        return not attempt.priority.is_optional


class _PoolSource(AttemptSource):
    """Offers the pool's attempts at requests and at orders in turn."""

    _place_of_late_write = ALWAYS_REQUIRED

    def __init__(self, search: RequestSearch, attempts: Attempts) -> None:
        super().__init__(REQUESTS, attempts)
        self._search = search
        #: The names of the queues, beginning with the one whose turn it is.
        self._turns = list(search.queues)
        self._latest_queue = REQUESTS

    def _own_proposals(self) -> Iterator[Proposal]:
        proposals = interleaved(self._proposals_of(name) for name in self._turns)
        # An optional attempt waits for the other queue.
        return iter(sorted(proposals, key=lambda proposal: proposal.subject.priority.is_optional))

    def _proposals_of(self, name: str) -> list[Proposal]:
        proposals = self._attempts.propose(self._search.queues[name][:EXPECTED_PLANS_MAX], first_place=0)
        return [
            proposal._replace(
                place=self._search.place_of(name, index),
                share=_OPTIONAL_SHARE if self._search.is_optional(name, index) else None,
            )
            for index, proposal in enumerate(proposals)
        ]

    def _remove(self, attempt: Attempt) -> None:
        for name, queue in self._search.queues.items():
            if queue and queue[0] is attempt:
                del queue[0]
                self._search.taken[name] += 1
                self._latest_queue = name

    def observe(self, proposal: Proposal, result: SimulationResult) -> None:
        super().observe(proposal, result)
        self._turns.remove(self._latest_queue)
        self._turns.append(self._latest_queue)
