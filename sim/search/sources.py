"""The parts of a search: a ``Source`` generates plans, and a ``Step`` limits how many of them run.

``tables`` lists the steps of each kind of search, and ``search`` makes their runs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from math import inf
from typing import Any, Final, Generic, NamedTuple, TypeVar

from .budget import Limit
from .plan import TestPlan
from .runs import EXPECTED_PLANS_MAX, SimulationResult

T = TypeVar("T")

#: The places of proposals that every step requires, and that only a step without a limit makes in any case.
ALWAYS_REQUIRED: Final = -1
NEVER_REQUIRED: Final = inf


class Proposal(NamedTuple):
    """A run that a source offers."""

    plan: TestPlan
    #: It is required if this is less than ``Step.required``. Usually, it counts the source's earlier runs.
    place: float = NEVER_REQUIRED
    #: Replaces ``Step.share``, unless it is None.
    share: float | None = None
    #: An earlier run stands for it, so the search takes it without a run.
    is_redundant: bool = False
    #: What the source needs to recognize it.
    subject: Any = None


class Source(ABC):
    """Offers the plans of one kind of run, and learns from their results.

    Args:
        name: The summary counts the runs by this name, such as "link cuts". Several sources may share it.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    @abstractmethod
    def upcoming(self) -> Iterator[Proposal]:
        """Yield the next proposals in order, as far as they are known. This must not change them.

        The search takes the first one that its step allows, and workers start the following ones.
        """

    @abstractmethod
    def take(self, proposal: Proposal) -> None:
        """Remove a proposal from the upcoming ones, before its run."""

    @abstractmethod
    def observe(self, proposal: Proposal, result: SimulationResult) -> None:
        """Receive the run of the proposal that was taken last."""

    def take_turn(self, make_next_run: Callable[[], bool]) -> None:
        """Call ``make_next_run`` until it returns False. Hypothesis needs to make these calls itself."""
        while make_next_run():
            pass


class Lookahead(Generic[T]):
    """A queue whose next items can be inspected. It may be infinite."""

    def __init__(self, items: Iterable[T]) -> None:
        self._rest = iter(items)
        self._peeked: deque[T] = deque()

    def __iter__(self) -> Iterator[T]:
        """Yield the first items without removing them. Each is computed only when it is needed."""
        for index in range(EXPECTED_PLANS_MAX):
            self._peeked.extend(islice(self._rest, max(index + 1 - len(self._peeked), 0)))
            if index >= len(self._peeked):
                return
            yield self._peeked[index]

    def remove_first(self) -> None:
        """Remove the first item, which has been inspected."""
        self._peeked.popleft()


class PlanQueue(Source):
    """Offers plans that do not depend on each other's results. There may be infinitely many.

    Args:
        on_result: Receives each run.
    """

    def __init__(
        self,
        name: str,
        plans: Iterable[TestPlan],
        on_result: Callable[[SimulationResult], None] = lambda result: None,
    ) -> None:
        super().__init__(name)
        self._plans = Lookahead(plans)
        self._on_result = on_result
        self._taken = 0

    def upcoming(self) -> Iterator[Proposal]:
        for place, plan in enumerate(self._plans, self._taken):
            yield Proposal(plan, place)

    def take(self, proposal: Proposal) -> None:
        self._plans.remove_first()
        self._taken += 1

    def observe(self, proposal: Proposal, result: SimulationResult) -> None:
        self._on_result(result)


class Step(NamedTuple):
    """A row of a search's table: a turn of one source."""

    source: Source
    #: Decides whether a further run is allowed, and pays for it. Several steps may share one.
    limit: Limit
    #: The turn ends when this part of the limit is spent.
    share: float = 1.0
    #: This many of the first runs are made even beyond that; see ``Proposal.place``.
    required: float = 0
    #: The turn also ends after a run that takes ``budget.spent`` to this value.
    ends_at: float = inf
    #: Whether the search may aim further faults at the new requests of these runs.
    adds_baselines: bool = True
    #: A later source, whose plans occupy the workers while this one waits for results.
    followed_by: Source | None = None

    def allowed(self) -> Iterator[Proposal]:
        """Yield the proposal to take now, and those that will probably be taken after it."""
        runs = 0
        for proposal in islice(self.source.upcoming(), EXPECTED_PLANS_MAX):
            share = self.share if proposal.share is None else proposal.share
            if proposal.place < self.required or self.limit.has_left(share, after_runs=runs):
                runs += not proposal.is_redundant
                yield proposal
