"""Apply committed entries to the state machine, complete their proposals and notify watchers.

Each chunk of entries ends when the work budget is spent, so that a burst or a long replay does not delay Raft
ticks. An expensive entry (deleting a million keys) is applied in steps over many chunks; later entries wait.

A proposal is matched to its entry by member ID and sequence number, not by log index. Each incarnation of a
member uses new sequence numbers, so an old entry can never complete a new proposal.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeAlias

from tercet.core.machine import ApplyResult, Command, Machine
from tercet.core.mvcc.incremental import Steps
from tercet.core.raft.types import Entry, EntryKind
from tercet.core.v2.store import UNPUBLISHED_MAX
from tercet.core.v2.values import Event as V2Event

from ..work_budget import WorkBudget
from .backlog import UNSAVED_BYTES_MAX
from .observer import ApplyObserver
from .pending import PendingProposals, ProposalObserver

__all__ = ["Applier", "Subscriber", "V2Subscriber"]

#: Receives events and their last revision. The sequence is valid only during the call.
Subscriber: TypeAlias = Callable[[Sequence[Any], int], None]
#: Receives v2 events and a flag that is true if they are replayed from the log at startup.
V2Subscriber: TypeAlias = Callable[[Sequence[V2Event], bool], None]

_PUT: Final = bytes([Command.PUT])
_NORMAL: Final = EntryKind.NORMAL
_SMALL_BYTES: Final = 4096
_PUTS_PER_STEP: Final = 16
#: A chunk frees at most this many events of an earlier one. Freeing 500,000 at once takes 50 ms.
_FREED_EVENTS: Final = 20_000


class Applier:
    """Applies entries in order. ``applied_index`` is the last applied index, initially 0.

    Entries up to ``replayed`` were in the log at startup and are excluded from the MVCC counters.
    """

    def __init__(
        self, machine: Machine, member_id: int, pending: PendingProposals, budget: WorkBudget,
        replayed: int = 0, observer: ApplyObserver | None = None,
    ) -> None:  # fmt: skip
        self.machine = machine
        self.applied_index = machine.applied_index
        self.subscribers: list[Subscriber] = []
        self.v2_subscribers: list[V2Subscriber] = []
        self.rejected: list[int] = []  # indexes of rejected configuration changes
        self.proposal_observer: ProposalObserver | None = None
        self._member_id = member_id
        self._pending = pending
        self._budget = budget
        self._observer = observer
        self._entry_started = 0.0  # when the first queued entry began to be applied
        self._replayed = replayed  # 0 once the replay is complete
        self._queue: deque[Entry] = deque()
        self._remaining_steps: Steps[ApplyResult] | None = None  # remaining steps of the first queued entry
        self._published: list[Any] = []  # events that only wait to be freed

    @property
    def is_mid_entry(self) -> bool:
        """Whether the first queued entry is partially applied."""
        return self._remaining_steps is not None

    @property
    def has_work(self) -> bool:
        """Whether committed entries can be applied, or the events of a large one wait to be freed."""
        return bool((self._queue and self._may_continue()) or self._published)

    def _may_continue(self) -> bool:
        """Return False while the next entry has to wait for a backend commit."""
        # One AppendEntries can hold 1,000 puts with ``ignore_value``, each of which copies a megabyte.
        return self.machine.counters.unsaved_kept_bytes < UNSAVED_BYTES_MAX or self.is_mid_entry

    def enqueue(self, committed: tuple[Entry, ...]) -> None:
        """Queue committed entries, in log order."""
        self._queue.extend(committed)

    def clear_queue(self) -> None:
        """Discard the queued entries because a snapshot supersedes them."""
        self._queue.clear()
        if self._remaining_steps is not None:
            self._remaining_steps.close()
            self._remaining_steps = None

    def replace(self, machine: Machine) -> None:
        """Switch to a state machine restored from a snapshot.

        Proposals covered by the snapshot get no result: they time out with an unknown outcome.
        """
        self.machine = machine
        self.applied_index = machine.applied_index
        self._replayed = 0

    def apply_chunk(self) -> int:
        """Apply entries within the budget, run their callbacks, notify subscribers; return the count."""
        queue = self._queue
        budget = self._budget
        count = len(queue)
        if self._replayed:
            count = min(count, self._replayed - self.applied_index)
        if self._remaining_steps is not None:
            count = 1  # end between two entries, so that requests that wait for that moment can run
        begin = self.machine.begin
        pending = self._pending
        member_id = self._member_id
        events: list[Any] = []
        unpublished = self.machine.v2.unpublished
        counters = self.machine.counters
        observer = self._observer
        proposal_observer = self.proposal_observer
        last_put: Entry | None = None
        revision = applied = puts = 0
        del self._published[-_FREED_EVENTS:]
        budget.renew()
        while applied < count and not budget.is_spent and len(unpublished) < UNPUBLISHED_MAX // 2:
            if counters.unsaved_kept_bytes and not self._may_continue():
                break
            entry = queue[0]
            is_small_put = (
                entry.data[:1] == _PUT and len(entry.data) <= _SMALL_BYTES and entry.kind == _NORMAL
            )
            if puts and (puts == _PUTS_PER_STEP or not is_small_put):
                self._end_puts(puts, last_put)
                puts = 0
            if self._remaining_steps is None:
                self._entry_started = budget.step_started
            outcome = self._remaining_steps or begin(entry)
            if not isinstance(outcome, ApplyResult):
                finished = self._run_step(outcome)
                if finished is None:
                    budget.end_step()
                    continue
                outcome = finished
            queue.popleft()
            applied += 1
            self.applied_index = entry.index
            if is_small_put and outcome.error is None:
                puts += 1
                last_put = entry
            elif observer is not None:
                observer.on_applied(self.machine, entry, outcome, self._entry_started)
            if outcome.events:
                events += outcome.events
                revision = outcome.revision
            if outcome.error is not None and entry.kind == EntryKind.CONF_CHANGE:
                self.rejected.append(entry.index)
            if outcome.member == member_id:
                if proposal_observer is not None:
                    proposal_observer.on_applied(entry, outcome)
                pending.complete(outcome.sequence, outcome)
            if not (is_small_put and outcome.error is None):
                budget.end_step()
        if puts:
            self._end_puts(puts, last_put)
        if unpublished:
            self._notify_v2(unpublished)
        if self._replayed and self.applied_index >= self._replayed:
            self._replayed = 0
            self.machine.counters.clear()
        if events:
            for subscriber in self.subscribers:
                subscriber(events, revision)
            if len(events) > _FREED_EVENTS:
                self._published = events
        return applied

    def _end_puts(self, count: int, last: Entry | None) -> None:
        """Time consecutive small puts together. Timing each would add a twentieth to its cost."""
        started = self._budget.step_started
        self._budget.end_step(count)
        if self._observer is not None and last is not None:
            self._observer.on_puts(count, self._budget.step_started - started, last)

    def _notify_v2(self, unpublished: deque[V2Event]) -> None:
        events = tuple(unpublished)
        unpublished.clear()
        for subscriber in self.v2_subscribers:
            subscriber(events, self._replayed > 0)

    def _run_step(self, steps: Steps[ApplyResult]) -> ApplyResult | None:
        """Run one step of the first entry. Return its result, or None if steps remain."""
        try:
            next(steps)
        except StopIteration as end:
            self._remaining_steps = None
            outcome: ApplyResult = end.value
            return outcome
        self._remaining_steps = steps
        return None
