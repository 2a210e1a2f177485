"""Check the rules of docs/architecture.md for the code that drives the Raft core, at every step.

Breaking one of them reaches a client only in a rare interleaving, but the rule itself applies all the time:

- A read is released only by a round that began after it arrived, once that round's index is applied.
- A read context is never reused.
- The state machine applies only entries that the core has released, which are committed and durable, and
  never goes back.
- A proposal enters the log at most once, because the server does not deduplicate requests.
- A proposal fails with a definite error only while its member has the only copy: it is queued, or the core
  has just dropped it. Any other proposal may be in a log or on its way to one.
- The writes of a state machine take effect only in the term in which they were computed, and only directly
  after the writes from which they were computed.
- A failed write stops the member or, for a snapshot that is being received, discards it.
- The role, term and leader that services see are those of the core.
- One call of user code ends only a bounded number of processes.

``durability`` checks the rules about fsync, ``serving`` the startup gate and ``restart`` the backend. The
simulated world checks that one task steps the core, and that the event loop never waits for the disk.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import NamedTuple
from unittest.mock import patch

from tercet.core.command import HEADER, ApplyResult, Command
from tercet.core.errors import Rejected
from tercet.core.machine_rows import Position, decode_writes
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Effects, EntryKind, ReadIndex
from tercet.core.rpc_errors import RpcError
from tercet.net.replica.pending import PendingProposals
from tercet.net.replica.read_index import Done
from tercet.net.replica.replica import Replica

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..world.host import CURRENT_PROCESS
from ..world.world import SimWorld

_CONFIRMED_MAX = 1024  # more rounds than a member confirms while one read waits
#: How often one call may end the process of one member.
_EXITS_MAX = 2
_READS = ObjectId.component(Component.READS)
_MACHINES = ObjectId.component(Component.MACHINES)


class _CommittedWrites(NamedTuple):
    """A committed entry with the writes of state machines. A ``Position`` is a term and a number."""

    previous: Position  # the writes from which these were computed
    entry_term: int
    entry_index: int


class _MemberProcess:
    """The effects that one process has received from its core."""

    def __init__(self, state: RaftState, previous_replica: Replica | None) -> None:
        self.state = state
        self.previous_replica = previous_replica
        self.process = CURRENT_PROCESS.get(None)
        self.replica: Replica | None = None  # known once the member has started
        self.read_context = 0  # of the latest round that began
        self.confirmed_rounds: deque[tuple[int, int]] = deque(maxlen=_CONFIRMED_MAX)  # (context, read index)
        self.released_index = state.applied_index  # the last entry or snapshot that may be applied
        self.applied_index = 0
        self.dropped: tuple[bytes, ...] = ()  # the proposals that the latest step has dropped
        self.last_writes: Position | None = None  # the last state machine entry that has taken effect


class DriverChecker:
    """A ``cluster.StepListener``. ``violation`` is the first broken rule.

    Args:
        replica_of: Returns the replica that started last on a host, or None before the first start.
    """

    def __init__(self, sim: SimWorld, replica_of: Callable[[str], Replica | None]) -> None:
        self.violation: Violation | None = None
        self._sim = sim
        self._replica_of = replica_of
        self._members: dict[str, _MemberProcess] = {}
        # The index of each committed proposal, by its member ID and sequence number.
        self._index_of_requests: dict[bytes, int] = {}
        self._is_restored = False  # the history has writes from before its first step
        self._writes: dict[Position, _CommittedWrites] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Check the replica against the previous step, and record what this step allows it to do."""
        if event is None:
            self._on_start(name, state)
            return
        member = self._members[name]
        if member.replica is not None:
            self._check_replica(name, member, member.replica)
        else:
            self._attach_once_started(name, member)
        member.state = state
        if self._sim.host_of(name).disk.committed_after_error:
            detail = "it committed to a backend that lacks a failed commit"
            self._report(name, "stop after a failed write", detail, ObjectId.component(Component.STORAGE))
        if type(event) is ReadIndex:
            if event.context <= member.read_context:
                detail = f"round {event.context} follows {member.read_context}"
                self._report(name, "fresh read context", detail, _READS)
            member.read_context = event.context
        assert isinstance(effects, Effects)
        member.dropped = effects.dropped
        if effects.reads:
            member.confirmed_rounds += ((read.context, read.read_index) for read in effects.reads)
        if effects.install is not None:
            member.released_index = effects.install.index
        if effects.committed:
            member.released_index = effects.committed[-1].index
            self._check_proposals(name, effects)

    @staticmethod
    @contextmanager
    def observing(checkers: Callable[[], list[DriverChecker]]) -> Iterator[None]:
        """Observe the results of the proposals of all members while the body runs."""
        complete = PendingProposals.complete

        def observed_complete(
            pending: PendingProposals, sequence: int, result: ApplyResult | RpcError
        ) -> bool:
            if isinstance(result, Rejected) and sequence in pending:
                for checker in checkers():
                    for name in checker._members:
                        checker._check_rejection(name, pending, sequence, result)
            return complete(pending, sequence, result)

        with patch.object(PendingProposals, "complete", observed_complete):
            yield

    def _on_start(self, name: str, state: RaftState) -> None:
        """Begin to track a member's new process, and check that no call has ended too many processes."""
        if not self._members:
            self._is_restored = state.applied_index > 0
        self._members[name] = _MemberProcess(state, self._replica_of(name))
        for (host, call, _), exits in self._sim.harmful_calls.exits.items():
            if exits > _EXITS_MAX:
                detail = f"one call of {call} has ended {exits} processes of {host}"
                self._report(name, "bounded attempts", detail, _MACHINES)

    def _attach_once_started(self, name: str, member: _MemberProcess) -> None:
        """Begin to observe the replica of a new process, and its reads, if the member has started by now.

        The core takes its first steps before then, while ``replica_of`` still returns the previous replica.
        """
        replica = self._replica_of(name)
        if replica is not None and replica is not member.previous_replica:
            member.replica = replica
            reads = replica.requests.reads
            reads.enqueue = partial(self._enqueue_checked_read, name, member, reads.enqueue)  # type: ignore[method-assign]

    def _check_replica(self, name: str, member: _MemberProcess, replica: Replica) -> None:
        """Check the replica's applied index, state machine writes and role against the core's previous step.

        The replica learns the effects of a step only after this checker does, so it is one step behind.
        """
        applied = replica.applied_index
        state = member.state
        if not member.applied_index <= applied <= member.released_index:
            detail = (
                f"it is at entry {applied} after {member.applied_index}; "
                f"the core released up to {member.released_index}"
            )
            self._report(
                name,
                "apply released entries",
                detail,
                ObjectId.entry(applied),
                ObjectId.component(Component.REPLICATION),
            )
        member.applied_index = applied
        if replica.machine.custom.last != member.last_writes:
            self._check_chain_of_writes(name, member.last_writes, replica.machine.custom.last)
            member.last_writes = replica.machine.custom.last
        published = (replica.role, replica.term, replica.leader_id)
        actual = (state.role, state.current_term, state.leader_id)
        if published != actual:
            self._report(
                name,
                "published role",
                f"services see {published}, but role, term and leader are {actual}",
                ObjectId.component(Component.ELECTION),
            )

    def _check_proposals(self, name: str, effects: Effects) -> None:
        """Check that no request is committed at two indexes, and record the writes of state machines."""
        for entry in effects.committed:
            if entry.kind != EntryKind.NORMAL or len(entry.data) < HEADER.size:
                continue
            request_id = entry.data[1 : HEADER.size]  # the header without its first byte, the command
            first_index = self._index_of_requests.setdefault(request_id, entry.index)
            if first_index != entry.index and any(request_id):  # the entry of a recovery has no request
                self._report(
                    name,
                    "propose at most once",
                    f"entries {first_index} and {entry.index} have the same request ID",
                    ObjectId.entry(first_index),
                    ObjectId.entry(entry.index),
                    ObjectId.component(Component.PROPOSALS),
                )
            if entry.data[0] == Command.MACHINE_WRITES:
                writes = decode_writes(entry.data[HEADER.size :])
                self._writes[writes.position] = _CommittedWrites(writes.previous, entry.term, entry.index)

    def _check_rejection(self, name: str, pending: PendingProposals, sequence: int, error: Rejected) -> None:
        """Check that a proposal that fails with a definite error is queued, or has just been dropped.

        Only the proposals of a live member whose replica this checker already observes are checked.
        """
        process = CURRENT_PROCESS.get(None)
        if process is None or not process.alive:
            return
        member = self._members[name]
        if member.replica is None or member.replica.requests.pending is not pending:
            return
        queue = member.replica.requests.queue
        unsent = chain(member.dropped, queue.entries, (change.context for change in queue.changes))
        if sequence not in map(queue.sequence_of, unsent):
            detail = f"it failed proposal {sequence} with {error!r}, but had appended or forwarded it"
            self._report(
                name, "reject only unsent proposals", detail, ObjectId.component(Component.PROPOSALS)
            )

    def _check_chain_of_writes(self, name: str, before: Position | None, last: Position) -> None:
        """Check that the writes that a member has applied form a chain, from ``last`` back to ``before``.

        Each must also have been appended in the term in which it was computed. ``before`` is None at the
        first check of a process, which has nothing to compare.
        """
        if before is None:
            return
        position = last
        while position != before:
            writes = self._writes.get(position)
            if writes is None:
                if not self._is_restored:
                    self._report_writes(name, position, f"do not follow {before}", position)
                return
            computed_in_term, _number = position
            if writes.entry_term != computed_in_term:
                problem = f"were appended in term {writes.entry_term}"
                self._report_writes(name, position, problem, writes.previous)
                return
            position = writes.previous

    def _report_writes(self, name: str, position: Position, problem: str, previous: Position) -> None:
        committed = [self._writes[item] for item in (position, previous) if item in self._writes]
        entries = [ObjectId.entry(writes.entry_index) for writes in committed]
        detail = f"the writes {position} (term, number) {problem}"
        self._report(name, "writes follow their state", detail, *entries, _MACHINES)

    def _enqueue_checked_read(
        self,
        name: str,
        member: _MemberProcess,
        enqueue: Callable[[Done, float], None],
        done: Done,
        deadline: float,
    ) -> None:
        """Stand in for ``ReadIndexQueue.enqueue``, and check the read when it is released."""
        context_at_arrival = member.read_context
        process = member.process

        def released(error: RpcError | None) -> None:
            # A killed sole voter can still start and confirm a round, but its steps are no longer recorded.
            if error is None and process is not None and process.alive:
                self._check_read(name, member, context_at_arrival)
            done(error)

        enqueue(released, deadline)

    def _check_read(self, name: str, member: _MemberProcess, context_at_arrival: int) -> None:
        """Check that a released read has a confirmed round that began after its arrival and is applied.

        Args:
            context_at_arrival: The context of the last round that had begun when the read arrived. Contexts
                increase, so the rounds with higher ones began later.
        """
        assert member.replica is not None
        applied = member.replica.machine.applied_index
        # Any later round is enough. If none is applied, the report names the earliest of them, which this
        # loop visits last.
        needed_index = None
        for context, read_index in reversed(member.confirmed_rounds):
            if context > context_at_arrival:
                if read_index <= applied:
                    return
                needed_index = read_index
        if needed_index is None:
            self._report(
                name, "read after its round", "it released a read that no later round had confirmed", _READS
            )
        else:
            self._report(
                name,
                "read after apply",
                f"it released a read at entry {applied}, not {needed_index}",
                ObjectId.entry(needed_index),
                _READS,
            )

    def _report(self, name: str, rule: str, detail: str, *objects: ObjectId) -> None:
        self.violation = self.violation or Discrepancy(detail, objects).violation(Checker.DRIVER, rule, name)
