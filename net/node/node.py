"""The node interface for services: propose, read, subscribe, call the leader, inspect the cluster.

Any task of the member's Trio run may call these methods. Requests use callbacks because a task per request
would cost more than the request itself. Callbacks run in the node's task (``net.node.core_loop``).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

import trio

from tercet.core import raft, rpc_errors
from tercet.core.apply_version import INTRODUCED_IN
from tercet.core.machine import Alarm, Machine
from tercet.core.members import MemberCommand, MemberView, conf_change
from tercet.core.raft.types import Role, TransferLeader
from tercet.core.rpc_errors import RpcError

from ..world import World
from .apply import Done, Subscriber, V2Subscriber
from .core_loop import CoreLoop, Limits
from .interfaces import COMMAND_HEADER, Outbox
from .persist import LogStorage
from .read_index import Done as ReadDone

if TYPE_CHECKING:
    from ..storage.committer import Committer
    from ..telemetry.flight_recorder import FlightRecorder

__all__ = ["CALL_SECONDS", "Limits", "MemberView", "Node"]

#: Timeout of a call to the leader.
CALL_SECONDS: Final = 5.0


def _zero_database_size() -> tuple[int, int]:
    return 0, 0


class Node(CoreLoop):
    """One member's Raft core and its drivers. Not thread-safe: use it from one Trio run only."""

    def __init__(
        self,
        world: World,
        *,
        member_id: int,
        cluster_id: int,
        state: raft.RaftState,
        machine: Machine,
        storage: LogStorage,
        outbox: Outbox,
        limits: Limits,
        tick_seconds: float,
        incarnation: int,
    ) -> None:
        super().__init__(
            world,
            member_id=member_id,
            state=state,
            machine=machine,
            storage=storage,
            outbox=outbox,
            limits=limits,
            tick_seconds=tick_seconds,
            incarnation=incarnation,
        )
        self.cluster_id = cluster_id
        #: Returns the database's size on disk and its size in use, in bytes. Set during startup.
        self.database_size: Callable[[], tuple[int, int]] = _zero_database_size
        #: Persists the applied state; None if it is not persisted.
        self.committer: Committer | None = None
        #: Records recent core steps; None if recording is off.
        self.recorder: FlightRecorder | None = None
        #: Set by the ``StartupGate`` once clients may be served from ``machine``.
        self.serves_clients = False
        #: Handlers for peer calls (``call_leader``), by method name.
        self.calls: dict[str, Callable[[bytes], Awaitable[bytes]]] = {}

    @property
    def applied_index(self) -> int:
        """The last log index that the state machine has applied."""
        return self._applier.applied_index

    @property
    def applies_in_steps(self) -> bool:
        """Whether the entry after ``applied_index`` is partially applied."""
        return self._applier.is_mid_entry

    @property
    def commit_index(self) -> int:
        """The last log index known to be committed."""
        return self._state.commit_index

    @property
    def pending_proposals(self) -> int:
        """The number of local proposals that have no result yet."""
        return len(self._applier.waiters)

    @property
    def slow_reads(self) -> int:
        """The number of ReadIndex rounds that were not confirmed in time, since startup."""
        return self._reads.slow

    @property
    def failed_reads(self) -> int:
        """The number of linearizable reads that timed out, since startup."""
        return self._reads.failed

    @property
    def is_leader(self) -> bool:
        """Whether this member considers itself the leader. It may be a stale leader."""
        return self.role == Role.LEADER

    @property
    def state(self) -> raft.RaftState:
        """The core's current state (an immutable value)."""
        return self._state

    @property
    def alarms(self) -> tuple[Alarm, ...]:
        """The active alarms, sorted."""
        return self.machine.alarms

    def members(self) -> tuple[MemberView, ...]:
        """Return the locally known cluster members, sorted by ID."""
        return self.machine.members.all()

    def propose(self, kind: int, payload: bytes, done: Done, deadline: float | None = None) -> None:
        """Replicate a command and call ``done`` exactly once, with its result or an error.

        Args:
            kind: A ``core.machine.Command``.
            payload: The serialized request.
            done: Called in the node's task, or immediately if the proposal is rejected.
            deadline: Monotonic seconds; defaults to and is capped by the member's request timeout. After a
                timeout, the outcome is unknown.
        """
        size = len(payload)
        applier = self._applier
        if kind in INTRODUCED_IN and (error := self.machine.apply_version.rejection(kind)):
            done(error)
            return
        if size > self._proposal_limit or applier.waiting_bytes + size > self.limits.waiting_bytes:
            done(self._rejection(size))
            return
        self._sequence = sequence = self._sequence + 1
        if deadline is None or deadline > self._default_deadline:
            deadline = self._default_deadline
        applier.waiters[sequence] = (done, deadline, size)
        applier.waiting_bytes += size
        self._proposals.entries.append(COMMAND_HEADER.pack(kind, self.member_id, sequence) + payload)
        if self._waker.task is not None:
            self._waker.wake()

    def extend(self, done: Done, payload: bytes) -> bool:
        """Append to the newest proposal if it belongs to ``done`` and is unsent; return whether it did.

        A proposal queued in an earlier tick is not extended, because its deadline is earlier. The combined
        payload must be a valid request: protobuf parses concatenated messages as one merged message.
        """
        size = len(payload)
        entries, applier = self._proposals.entries, self._applier
        sequence = self._proposals.sequence_of(entries[-1]) if entries else 0
        waiter = applier.waiters.get(sequence)
        if waiter is None or waiter[0] != done or waiter[1] != self._default_deadline:
            return False
        if (
            waiter[2] + size > self._proposal_limit
            or applier.waiting_bytes + size > self.limits.waiting_bytes
        ):
            return False
        entries[-1] += payload
        applier.waiters[sequence] = (done, waiter[1], waiter[2] + size)
        applier.waiting_bytes += size
        return True

    def _rejection(self, size: int) -> RpcError:
        """Return the error with which to reject a proposal of ``size`` bytes."""
        if size > self.limits.max_request_bytes:
            return rpc_errors.REQUEST_TOO_LARGE
        if self._stopped:
            return rpc_errors.STOPPED
        return rpc_errors.NOT_SUPPORTED_FOR_LEARNER if self.is_learner else rpc_errors.TOO_MANY_REQUESTS

    def propose_change(
        self, command: MemberCommand, payload: bytes, done: Done, deadline: float | None = None
    ) -> None:
        """Replicate a membership change (ADD, REMOVE, PROMOTE); otherwise like ``propose``.

        A cluster processes one change at a time. Other changes wait until their deadline.
        """
        size = len(payload)
        if size > self._proposal_limit:
            done(self._rejection(size))
            return
        header = self._register(command, size, done, deadline)
        self._proposals.changes.append(conf_change(command, payload, header))
        if self._waker.task is not None:
            self._waker.wake()

    def _register(self, kind: int, size: int, done: Done, deadline: float | None) -> bytes:
        """Register a pending proposal and return the header for its entry."""
        self._sequence = sequence = self._sequence + 1
        if deadline is None or deadline > self._default_deadline:
            deadline = self._default_deadline
        self._applier.waiters[sequence] = (done, deadline, size)
        self._applier.waiting_bytes += size
        return COMMAND_HEADER.pack(kind, self.member_id, sequence)

    def transfer_leadership(self, target: int) -> None:
        """Request a leadership transfer to ``target`` (0: the most up-to-date voter). Best effort."""
        self.post_event(TransferLeader(target))

    def read_index(self, done: ReadDone, deadline: float | None = None) -> None:
        """Call ``done(None)`` once all previously committed entries are applied, or ``done(error)``."""
        if self._stopped or self.is_learner:
            done(rpc_errors.STOPPED if self._stopped else rpc_errors.NOT_SUPPORTED_FOR_LEARNER)
            return
        if deadline is None or deadline > self._default_deadline:
            deadline = self._default_deadline
        self._reads.enqueue(done, deadline)
        if self._waker.task is not None:
            self._waker.wake()

    async def propose_and_wait(self, kind: int, payload: bytes) -> Any:
        """Replicate an internal command and return its result. Also allowed on a learner.

        Raises:
            RpcError: The proposal failed as in ``propose``, or applying it produced an error.
        """
        finished = trio.Event()
        box: list[Any] = []

        def done(outcome: Any) -> None:
            box.append(outcome)
            finished.set()

        if self._stopped:
            raise rpc_errors.STOPPED.with_traceback(None)
        if rejection := self.machine.apply_version.rejection(kind):
            raise rejection
        self._proposals.entries.append(self._register(kind, len(payload), done, None) + payload)
        if self._waker.task is not None:
            self._waker.wake()
        await finished.wait()
        outcome = box[0]
        error = outcome if isinstance(outcome, RpcError) else outcome.error
        if error is not None:
            raise error.with_traceback(None)
        return outcome

    def subscribe(self, subscriber: Subscriber) -> Callable[[], None]:
        """Call ``subscriber(events, revision)`` for each batch of events; return an unsubscribe function."""
        self._applier.subscribers = [*self._applier.subscribers, subscriber]

        def unsubscribe() -> None:
            self._applier.subscribers = [s for s in self._applier.subscribers if s is not subscriber]

        return unsubscribe

    def subscribe_v2(self, subscriber: V2Subscriber) -> None:
        """Call ``subscriber(events, replayed)`` after each batch that changes the v2 store."""
        self._applier.v2_subscribers.append(subscriber)

    def match_index(self, member_id: int) -> int | None:
        """Return a member's matchIndex, or None unless this member is the leader and replicates to it."""
        leadership = self._state.leadership
        if leadership is None:
            return None
        for progress in leadership.progress:
            if progress.node_id == member_id:
                return progress.match_index
        return None

    def connected_since(self, member_id: int) -> float | None:
        """Return the monotonic time at which the member connected, or None if it is disconnected."""
        return self._outbox.connected_since(member_id)

    async def call_member(self, member_id: int, method: str, payload: bytes, timeout: float) -> bytes:
        """Call ``method`` on another member, with ``timeout`` in seconds. Raises ``RpcError``."""
        return await self._outbox.call(member_id, method, payload, timeout)

    async def wait_read_index(self) -> None:
        """Wait until all entries committed before this call are applied. Raises ``RpcError``."""
        finished = trio.Event()
        errors: list[RpcError] = []

        def done(error: RpcError | None) -> None:
            if error is not None:
                errors.append(error)
            finished.set()

        self.read_index(done)
        await finished.wait()
        if errors:
            raise errors[0].with_traceback(None)

    async def call_leader(self, method: str, payload: bytes) -> bytes:
        """Call ``method`` on the leader, which may be this member. Raises ``RpcError``."""
        leader_id = self.leader_id
        if leader_id == 0:
            raise rpc_errors.NO_LEADER.with_traceback(None)
        if leader_id == self.member_id:
            return await self.handle_call(method, payload)
        return await self._outbox.call(leader_id, method, payload, CALL_SECONDS)

    async def handle_call(self, method: str, payload: bytes) -> bytes:
        """Dispatch a local or remote peer call to its handler. Raises ``RpcError``."""
        handler = self.calls.get(method)
        if handler is None:
            raise rpc_errors.unimplemented("tercet.Peer", method)
        return await handler(payload)
