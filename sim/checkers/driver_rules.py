"""Check the rules of docs/architecture.md for the code that drives the Raft core, at every step.

Breaking one of them reaches a client only in a rare interleaving, but the rule itself applies all the time:

- A read is released only by a round that began after it arrived, once that round's index is applied.
- A read context is never reused.
- The state machine applies only entries that the core has released, which are committed and durable, and
  never goes back.
- A proposal enters the log at most once, because the server does not deduplicate requests.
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
from collections.abc import Callable
from functools import partial

from tercet.core.command import HEADER, Command
from tercet.core.machine_rows import Position, decode_writes
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Effects, EntryKind, ReadIndex
from tercet.core.rpc_errors import RpcError
from tercet.net.node.node import Node
from tercet.net.node.read_index import Done

from ..objects import Component, ObjectId
from ..violation import Checker, Discrepancy, Violation
from ..world.world import SimWorld

__all__ = ["DriverChecker"]

_CONFIRMED_MAX = 1024  # more rounds than a member confirms while one read waits
#: Twice the limit on counted attempts, because deposed leaders may run a first attempt too.
_EXITS_MAX = 4
_READS = ObjectId.component(Component.READS)
_MACHINES = ObjectId.component(Component.MACHINES)


class _Incarnation:
    """The effects that one process has received from its core."""

    def __init__(self, state: RaftState, earlier: Node | None) -> None:
        self.state = state
        self.earlier = earlier  # the node of the previous process on this host
        self.node: Node | None = None  # known once the member has started
        self.context = 0  # of the latest round that began
        self.confirmed: deque[tuple[int, int]] = deque(maxlen=_CONFIRMED_MAX)  # (context, read index)
        self.released = state.applied_index  # the last entry or snapshot that may be applied
        self.applied = 0
        self.last_writes: Position | None = None  # the last state machine entry that has taken effect


class DriverChecker:
    """A ``cluster.StepListener``. ``violation`` is the first broken rule.

    Args:
        node_of: Returns the node that started last on a host, or None before the first start.
    """

    def __init__(self, sim: SimWorld, node_of: Callable[[str], Node | None]) -> None:
        self.violation: Violation | None = None
        self._sim = sim
        self._node_of = node_of
        self._members: dict[str, _Incarnation] = {}
        self._indexes: dict[bytes, int] = {}  # of the committed proposals, by member ID and sequence number
        #: The predecessor of each committed state machine entry, and the term in which it was appended.
        self._writes: dict[Position, tuple[Position, int]] = {}
        self._indexes_of_writes: dict[Position, int] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if event is None:
            self._members[name] = _Incarnation(state, self._node_of(name))
            for (call, _), exits in self._sim.harmful_calls.exits.items():
                if exits > _EXITS_MAX:
                    self._report(
                        name, "bounded attempts", f"one call of {call} has ended {exits} processes", _MACHINES
                    )
            return
        member = self._members[name]
        if member.node is not None:
            self._check_node(name, member, member.node)
        elif (node := self._node_of(name)) is not None and node is not member.earlier:
            member.node = node
            reads = node._reads
            reads.enqueue = partial(self._enqueue, name, member, reads.enqueue)  # type: ignore[method-assign]
        member.state = state
        if self._sim.hosts[name].disk.committed_after_error:
            self._report(
                name,
                "stop after a failed write",
                "it committed to a backend that lacks a failed commit",
                ObjectId.component(Component.STORAGE),
            )
        if type(event) is ReadIndex:
            if event.context <= member.context:
                self._report(
                    name, "fresh read context", f"round {event.context} follows {member.context}", _READS
                )
            member.context = event.context
        assert isinstance(effects, Effects)
        if effects.reads:
            member.confirmed += ((read.context, read.read_index) for read in effects.reads)
        if effects.install is not None:
            member.released = effects.install.index
        if effects.committed:
            member.released = effects.committed[-1].index
            self._check_proposals(name, effects)

    def _check_node(self, name: str, member: _Incarnation, node: Node) -> None:
        """Compare the node with the core's previous step, whose effects it has collected by now."""
        applied = node.applied_index
        state = member.state
        if not member.applied <= applied <= member.released:
            detail = (
                f"it is at entry {applied} after {member.applied}; the core released up to {member.released}"
            )
            self._report(
                name,
                "apply released entries",
                detail,
                ObjectId.entry(applied),
                ObjectId.component(Component.REPLICATION),
            )
        member.applied = applied
        if node.machine.custom.last != member.last_writes:
            self._check_writes(name, member.last_writes, node.machine.custom.last)
            member.last_writes = node.machine.custom.last
        seen = (node.role, node.term, node.leader_id)
        actual = (state.role, state.current_term, state.leader_id)
        if seen != actual:
            self._report(
                name,
                "published role",
                f"services see {seen}, but role, term and leader are {actual}",
                ObjectId.component(Component.ELECTION),
            )

    def _check_proposals(self, name: str, effects: Effects) -> None:
        for entry in effects.committed:
            if entry.kind == EntryKind.NORMAL and len(entry.data) >= HEADER.size:
                first = self._indexes.setdefault(entry.data[1 : HEADER.size], entry.index)
                if first != entry.index:
                    detail = f"entries {first} and {entry.index} have the same request ID"
                    self._report(
                        name,
                        "propose at most once",
                        detail,
                        ObjectId.entry(first),
                        ObjectId.entry(entry.index),
                        ObjectId.component(Component.PROPOSALS),
                    )
                if entry.data[0] == Command.MACHINE_WRITES:
                    writes = decode_writes(entry.data[HEADER.size :])
                    self._writes[writes.position] = writes.previous, entry.term
                    self._indexes_of_writes[writes.position] = entry.index

    def _check_writes(self, name: str, before: Position | None, last: Position) -> None:
        """Follow the predecessors from the writes ``last`` back to those that the member had ``before``."""
        while before is not None and last != before:
            previous, term = self._writes.get(last, (last, -1))
            if term != last[0]:
                where = f"were appended in term {term}" if term >= 0 else f"do not follow {before}"
                self._report(
                    name,
                    "writes follow their state",
                    f"the writes {last} (term, number) {where}",
                    *self._entries_of(last, previous),
                    _MACHINES,
                )
                return
            last = previous

    def _entries_of(self, *positions: Position) -> list[ObjectId]:
        indexes = self._indexes_of_writes
        return [ObjectId.entry(indexes[position]) for position in positions if position in indexes]

    def _enqueue(
        self,
        name: str,
        member: _Incarnation,
        enqueue: Callable[[Done, float], None],
        done: Done,
        deadline: float,
    ) -> None:
        """Stand in for ``ReadIndexQueue.enqueue``, and check the read when it is released."""
        arrival = member.context
        process = self._sim.host(name).process

        def released(error: RpcError | None) -> None:
            # A killed sole voter can still start and confirm a round, but its steps are no longer recorded.
            if error is None and process is not None and process.alive:
                self._check_read(name, member, arrival)
            done(error)

        enqueue(released, deadline)

    def _check_read(self, name: str, member: _Incarnation, arrival: int) -> None:
        assert member.node is not None
        applied = member.node.machine.applied_index
        lowest = None
        for context, index in reversed(member.confirmed):
            if context > arrival:
                if index <= applied:
                    return
                lowest = index
        if lowest is None:
            self._report(
                name, "read after its round", "it released a read that no later round had confirmed", _READS
            )
        else:
            self._report(
                name,
                "read after apply",
                f"it released a read at entry {applied}, not {lowest}",
                ObjectId.entry(lowest),
                _READS,
            )

    def _report(self, name: str, rule: str, detail: str, *objects: ObjectId) -> None:
        self.violation = self.violation or Discrepancy(detail, objects).violation(Checker.DRIVER, rule, name)
