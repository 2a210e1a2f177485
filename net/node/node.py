"""The Raft driver: one task owns one Raft core, steps it with queued events, and executes its effects.

Only the task in ``Node.run`` steps the core. Callbacks and other tasks queue events and wake it: ticks, peer
messages, client proposals and reads, completed disk writes. While it waits, it may run the callbacks of the
sockets and the disk itself (``net.world.IoWaker``). Each iteration steps all queued events and collects their
effects. It then sends the messages that need no fsync, starts the next WAL write, applies committed entries,
responds, and flushes each client connection once. Under load, one frame, fsync and flush carry many requests.

The loop never waits for the disk. The core receives ``Persisted`` only after fsync has returned, and it hands
out an entry to apply only once the entry is both committed and durable on this member.

A member that cannot save its entries fast enough accepts no further ones (``net.node.backlog``). Neither
does one that is unfit while the others can do without it (``net.node.fitness``).

An unexpected exception ends ``run`` and stops the member. Missed ticks (a paused process) are dropped, except
on a leader that serves lease reads.

Services propose, read and subscribe from any task of the member's Trio run. The results go to callbacks,
which run in the node's task and must not raise. A task waits for one with ``net.node.future``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from tercet.core import incarnation_rule, raft, rpc_errors
from tercet.core.apply_version import INTRODUCED_IN
from tercet.core.command import HEADER, Command, encode_command
from tercet.core.incarnation import NO_INCARNATION, Incarnation
from tercet.core.machine import Alarm, ApplyResult, Machine
from tercet.core.members import MemberCommand, MemberView, conf_change
from tercet.core.raft.quorum import reached
from tercet.core.raft.types import (
    AppendRequest,
    Applied,
    Effects,
    Event,
    HardState,
    HeartbeatReply,
    HeartbeatRequest,
    Message,
    Persisted,
    Propose,
    ProposeRequest,
    ReadIndex,
    ReadIndexRequest,
    Receive,
    Role,
    SnapshotInstalled,
    SnapshotMeta,
    SnapshotRequest,
    SoftState,
    Tick,
    TransferLeader,
    decode_conf_change,
)
from tercet.core.rpc_errors import RpcError
from tercet.core.trace import Raised

from ..common.work import Wait, WorkReport
from ..common.work_budget import WorkBudget
from ..telemetry.metrics import histogram_of
from ..world import World
from .apply import Applier, Subscriber, V2Subscriber
from .apply_lag import ApplyLag
from .backlog import Backlog
from .commit_notify import CommitNotifier
from .fitness import NEAR_FULL_BYTES, Fitness
from .future import wait_applied
from .incarnation_guard import IncarnationGuard, Unverified
from .interfaces import Outbox, Snapshots
from .leader_change import LeaderChange
from .observer import ApplyObserver
from .pending import Done, PendingProposals, ProposalObserver
from .persist import LogStorage, Persister, SnapshotInstaller, WalBatch
from .proposal_queue import ProposalQueue
from .read_index import Done as ReadDone
from .read_index import ReadIndexQueue
from .warnings import NodeWarnings

#: Tolerance for floating-point error, in ticks.
ROUNDING: Final = 1e-6
#: The core's rule ID for dropped proposals that must not be retried.
UNCOMMITTED_LIMIT_RULE: Final = "propose/uncommitted-limit"
#: The low bits of a proposal's or read's ID, which count requests. The bits above hold the start count.
_SEQUENCE_BITS: Final = 40
#: A limit on the size of proposals that even an empty one exceeds.
_REJECT_ALL: Final = -1
_TICKS_LATE_MAX: Final = 5  # in an idle member; only for ``report_work``
_HEARTBEATS: Final = frozenset({HeartbeatRequest, HeartbeatReply})


@dataclass(slots=True, kw_only=True)
class Limits:
    """Resource limits of one node, in bytes, counts and seconds."""

    max_request_bytes: int
    request_timeout: float
    peer_timeout: float  # see ``MemberConfig.peer_timeout``
    # Fixed: only decides what is logged.
    slow_apply_seconds: float = 0.1  # warn if applying an entry or a batch takes longer
    apply_gap: int = 5000  # reject proposals above this many committed but unapplied entries
    waiting_bytes: int = 256 << 20  # total size of in-flight proposals
    learner_error: RpcError = rpc_errors.NOT_SUPPORTED_FOR_LEARNER  # rejects a proposal on a learner
    inbox_messages: int = 8192  # queued peer messages; the excess is dropped
    propose_bytes: int = 1 << 20  # size of one Propose event


class Node:
    """One member's Raft core and its drivers. Not thread-safe: use it from one Trio run only.

    Args:
        flush: Writes the buffered responses of all client connections. Called once per iteration.
        start_count: The member's start count, from 1. Proposal and read IDs derive from it, so they are never
            reused.
    """

    COMPONENTS = (
        "_pending", "_proposals", "_reads", "leader_change", "_applier", "_waker", "_persister", "_installer",
        "backlog", "fitness", "_commit_notifier", "guard",
    )  # fmt: skip
    PENDING_WORK = (
        "_inbox", "_driver_events", "_durable_batches", "_outgoing", "_unreported_soft_state", "_tick_due",
        "_may_skip_election_timeout",
    )  # fmt: skip
    BACKGROUND_TASKS = ("_ticks", "run")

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
        snapshots: Snapshots,
        flush: Callable[[], None],
        limits: Limits,
        guard: IncarnationGuard,
        start_count: int,
    ) -> None:
        """Prepare a node for the recovered ``state`` and ``machine``. Nothing happens before ``run``."""
        self.member_id = member_id
        self.cluster_id = cluster_id
        self.machine = machine
        self.limits = limits
        self.guard = guard
        self.is_displaced = False  # see ``net.node.incarnation_guard``
        self._world = world
        self._state = state  # of the Raft core
        self._outbox = outbox
        self._snapshots = snapshots
        self._flush_responses = flush
        self._tick_seconds = state.config.tick_ms / 1000
        self._serves_lease_reads = state.config.read_only_lease  # while it is the leader
        self._warnings = NodeWarnings(world)
        self._init_status(state)
        self._init_listeners()
        self._init_requests(first_request_id=start_count << _SEQUENCE_BITS)
        self._init_drivers(storage)
        self._init_loop()

    def _init_status(self, state: raft.RaftState) -> None:
        """Set the attributes from which other components read the status of this member."""
        self.leader_id = 0  # 0: no leader is known
        self.role = Role.FOLLOWER
        self.term = state.current_term
        #: The newest term in the WAL. Outputs report this one, because a restart may lose ``term``.
        self.durable_term = state.current_term
        self.leader_changes = 0  # since startup
        self.failed_proposals = 0  # timed out or dropped
        self.is_learner = False
        #: Set when this member applies its own removal or a peer reports it.
        self.removed = trio.Event()
        #: Whether this member was the leader when it applied its own removal.
        self.led_when_removed = False
        #: Set when a remaining voter reports that it has saved the removal of this member.
        self.removal_confirmed = trio.Event()
        #: An applied index that includes the latest membership change.
        self.members_index = 0
        #: Why ``--force-new-cluster`` had no effect at this start; "" if it had, or was not set.
        self.ignored_force_reason = ""
        #: The state machines that no voter can serve, with the causes that the leader has last reported.
        self.unavailable_machines: dict[str, str] = {}
        #: Returns the state machines whose state the classes of this member cannot read, with the causes.
        self.unreadable_machines: Callable[[], dict[str, str]] = dict

    def _init_listeners(self) -> None:
        """Create the lists to which other components append their callbacks."""
        #: Called in the node's task after a membership change.
        self.on_members: list[Callable[[], None]] = []
        #: Called in the node's task after entries are applied.
        self.on_applied: list[Callable[[], None]] = []
        #: Called in the node's task after the role, leader or term changes.
        self.on_soft_state: list[Callable[[SoftState], None]] = []
        #: Called with the previous revision after a snapshot replaces the state machine.
        self.on_installed: list[Callable[[int], None]] = []
        #: Called once when ``run`` ends, after the pending requests have failed.
        self.on_stopped: list[Callable[[], None]] = []

    def _init_requests(self, first_request_id: int) -> None:
        """Create the queues of proposals and reads. Their IDs start after ``first_request_id``."""
        limits = self.limits
        #: The proposals of this member's earlier processes have lower sequence numbers.
        self.first_sequence = first_request_id + 1
        self._apply_lag = ApplyLag()
        self._pending = PendingProposals(first_request_id)
        self._proposals = ProposalQueue(
            self.member_id, self._pending, limits.propose_bytes, limits.peer_timeout
        )
        self._proposal_observer: ProposalObserver | None = None
        self._proposal_bytes_max = limits.max_request_bytes  # or ``_REJECT_ALL``
        election_seconds = self._state.config.election_ticks * self._tick_seconds
        self._reads = ReadIndexQueue(first_request_id, retry_seconds=election_seconds / 2)
        #: Ends the requests that a former leader has left without a response.
        self.leader_change = LeaderChange(self._pending, self._proposals)

    def _init_drivers(self, storage: LogStorage) -> None:
        """Create the drivers that persist and apply entries, and the monitors of their progress."""
        world = self._world
        peer_timeout = self.limits.peer_timeout
        observer = ApplyObserver(world, self.machine, self.limits.slow_apply_seconds)
        #: Called in the node's task with an entry that was slow to apply, and its seconds.
        self.on_slow_entry = observer.on_slow
        self._applier = Applier(
            self.machine,
            self.member_id,
            self._pending,
            WorkBudget(world.clock.monotonic),
            replayed=self._state.log.last_index,
            observer=observer,
        )
        self._waker = world.new_waker()
        self._persister = Persister(storage, self._waker, self._on_durable)
        self._installer = SnapshotInstaller(world.clock, self._persister)
        self.backlog = Backlog(self._state)
        self.fitness = Fitness(world, self._state, self._persister, self.backlog, self._outbox, peer_timeout)

    def _init_loop(self) -> None:
        """Set the state that the loop carries from one iteration to the next. Times are monotonic."""
        self._now = self._world.clock.monotonic()  # as last read, so that a request need not read the clock
        self._default_deadline = self._now + self.limits.request_timeout  # for requests that arrive now
        self._ticked_until = self._now  # time accounted for by ticks (a lower bound)
        self._last_leader_id = 0  # the most recent known leader, even if it was lost
        self._leader_replaced_at = float("-inf")  # when one leader last followed another
        self._members_version = -1  # of the membership that this node has last acted on; -1: none
        self._may_skip_election_timeout = True  # true until the loop is first idle
        self._stopped = False  # ``run`` has ended

        # Queued inputs other than proposals and reads.
        self._tick_due = False
        self._failpoint_stall_seconds: float | None = None
        self._durable_batches: list[WalBatch] = []
        self._inbox: list[Message | Unverified] = []  # from peers
        self._driver_events: list[Event] = []

        # Collected during one iteration.
        self._outgoing: list[Message] = []  # to peers
        self._unreported_soft_state: SoftState | None = None  # for ``on_soft_state``
        self._commit_notifier = CommitNotifier()

    # Status.

    @property
    def incarnation(self) -> Incarnation:
        """This member's incarnation. Its ID is 0 until the member knows a committed one."""
        claim = self.guard.claim
        return claim.incarnation if claim.is_committed else NO_INCARNATION

    @property
    def has_stopped(self) -> bool:
        """Whether ``run`` has ended."""
        return self._stopped

    @property
    def now(self) -> float:
        """The monotonic time as the loop has last read it."""
        return self._now

    @property
    def has_driver_events(self) -> bool:
        """Whether an event of ``post_event`` waits for the core."""
        return bool(self._driver_events)

    @property
    def is_installing(self) -> bool:
        """Whether the installation of a snapshot is scheduled or in progress."""
        return bool(self._installer.pending)

    @property
    def is_stopping(self) -> bool:
        """Whether the member has stopped, or is about to stop because it was removed."""
        return self._stopped or self.removed.is_set()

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
        return len(self._pending)

    @property
    def pending_bytes(self) -> int:
        """The total size of the local proposals that have no result yet."""
        return self._pending.total_bytes

    @property
    def slow_reads(self) -> int:
        """The number of ReadIndex rounds that were not confirmed in time, since startup."""
        return self._reads.overdue_rounds

    @property
    def failed_reads(self) -> int:
        """The number of linearizable reads that timed out, since startup."""
        return self._reads.timed_out_reads

    @property
    def is_leader(self) -> bool:
        """Whether this member considers itself the leader. It may be a stale leader."""
        return self.role == Role.LEADER

    @property
    def durable_leader_id(self) -> int:
        """The leader to report with ``durable_term``: ``leader_id``, or 0 until its term is durable."""
        return self.leader_id if self.term == self.durable_term else 0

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

    # Requests from services.

    def propose(
        self,
        kind: int,
        payload: bytes,
        done: Done,
        deadline: float | None = None,
        client: object = None,
        origin: object = None,
    ) -> None:
        """Replicate a command and call ``done`` exactly once, with its result or an error.

        Args:
            kind: A ``core.command.Command``.
            payload: The serialized request.
            done: Called in the node's task, or immediately if the proposal is rejected.
            deadline: Monotonic seconds; defaults to and is capped by the member's request timeout. After a
                timeout, the outcome is unknown.
            client: The connection that the limits count it against. All proposals with None count as one.
            origin: The call or the record of the request, so that the audit log can name its client.
        """
        size = len(payload)
        pending = self._pending
        if kind in INTRODUCED_IN:  # a newer command, which the cluster's apply version may lack
            error = self.machine.apply_version.rejection(kind)
            if error:
                done(error)
                return
        # ``_proposal_bytes_max`` is normally the request size limit. It is ``_REJECT_ALL`` on a member that
        # has stopped or paused, is a learner, or has too many entries to apply: one comparison checks all.
        is_allowed = size <= self._proposal_bytes_max or self._is_exempt_from_apply_gap(size, client)
        is_admitted = is_allowed and pending.sizes.admits(client, self.limits.waiting_bytes, size)
        if not is_admitted:
            done(self._rejection(size))
            return
        # The same steps as in ``_register``, without a further call for each write.
        if deadline is None or deadline > self._default_deadline:
            deadline = self._default_deadline
        sequence = pending.add(done, deadline, size, client)
        if self._proposal_observer is not None:
            self._proposal_observer.on_proposed(sequence, origin)
        self._proposals.entries.append(HEADER.pack(kind, self.member_id, sequence) + payload)
        if self._waker.task is not None:
            self._waker.wake()

    def _is_exempt_from_apply_gap(self, size: int, client: object) -> bool:
        """Return whether to admit a proposal although too many entries are not applied.

        A client that has no other proposal in progress has not caused the backlog, so it may have one until
        twice ``Limits.apply_gap`` entries are not applied.
        """
        if client is None or client in self._pending.sizes:
            return False
        # ``_proposal_bytes_max`` rejects a proposal for these reasons too, and no client is exempt from them.
        if self._rejection(size) != rpc_errors.TOO_MANY_REQUESTS:
            return False
        return self._state.commit_index <= self._applier.applied_index + 2 * self.limits.apply_gap

    def _rejection(self, size: int) -> RpcError:
        """Return the error with which to reject a proposal of ``size`` bytes."""
        if size > self.limits.max_request_bytes:
            return rpc_errors.REQUEST_TOO_LARGE
        if self._stopped:
            return rpc_errors.STOPPED
        if self.is_displaced:
            return rpc_errors.DISPLACED
        if self.is_learner:
            return self.limits.learner_error
        return rpc_errors.PAUSED if self.fitness.rejects_requests else rpc_errors.TOO_MANY_REQUESTS

    def propose_change(
        self,
        command: MemberCommand,
        payload: bytes,
        done: Done,
        deadline: float | None = None,
        origin: object = None,
    ) -> None:
        """Replicate a membership change (ADD, REMOVE, PROMOTE); otherwise like ``propose``.

        A cluster processes one change at a time. Other changes wait until their deadline.
        """
        size = len(payload)
        if size > self._proposal_bytes_max:
            done(self._rejection(size))
            return
        header = self._register(command, size, done, deadline, origin)
        self._proposals.changes.append(conf_change(command, payload, header))
        if self._waker.task is not None:
            self._waker.wake()

    def _register(self, kind: int, size: int, done: Done, deadline: float | None, origin: object) -> bytes:
        """Register a pending proposal and return the header for its entry."""
        if deadline is None or deadline > self._default_deadline:
            deadline = self._default_deadline
        sequence = self._pending.add(done, deadline, size)
        if self._proposal_observer is not None:
            self._proposal_observer.on_proposed(sequence, origin)
        return HEADER.pack(kind, self.member_id, sequence)

    def transfer_leadership(self, target: int) -> None:
        """Request a leadership transfer to ``target`` (0: the most up-to-date voter). Best effort."""
        self.post_event(TransferLeader(target))

    def read_index(self, done: ReadDone, deadline: float | None = None) -> None:
        """Call ``done(None)`` once all previously committed entries are applied, or ``done(error)``."""
        if self._stopped or self.is_displaced:
            done(rpc_errors.STOPPED if self._stopped else rpc_errors.DISPLACED)
            return
        if deadline is None or deadline > self._default_deadline:
            deadline = self._default_deadline
        self._reads.enqueue(done, deadline)
        if self._waker.task is not None:
            self._waker.wake()

    def when_applied(self, index: int, done: ReadDone) -> None:
        """Call ``done(None)`` once the committed entry at ``index`` is applied, or ``done(RpcUnknown)``."""
        if index <= self.applied_index:
            done(None)
        elif self._stopped:
            done(rpc_errors.STOPPED)
        else:
            self._reads.enqueue_confirmed(index, done, self._default_deadline)

    def confirm_leadership(self, done: ReadDone) -> None:
        """Like ``read_index``, but do not wait for the committed entries to be applied."""
        if self._stopped:
            done(rpc_errors.STOPPED)
            return
        self._reads.enqueue_confirmation(done, self._default_deadline)
        self._waker.wake()

    def propose_internal(self, kind: int, payload: bytes, done: Done) -> None:
        """Like ``propose``, without the limits on client requests. Also allowed on a learner."""
        error = rpc_errors.STOPPED if self._stopped else self.machine.apply_version.rejection(kind)
        if error:
            done(error)
            return
        header = self._register(kind, len(payload), done, deadline=None, origin=None)
        self._proposals.entries.append(header + payload)
        if self._waker.task is not None:
            self._waker.wake()

    async def propose_and_wait(self, kind: int, payload: bytes) -> ApplyResult:
        """Replicate an internal command as in ``propose_internal``, and return its result.

        Raises:
            RpcError: The proposal failed as in ``propose``, or applying it produced an error.
        """
        return await wait_applied(partial(self.propose_internal, kind, payload))

    def observe_proposals(self, observer: ProposalObserver) -> None:
        """Set the only observer of this member's proposals. Call it before ``run``."""
        self._proposal_observer = observer
        self._applier.proposal_observer = observer

    def subscribe(self, subscriber: Subscriber) -> Callable[[], None]:
        """Call ``subscriber(events, revision)`` for each batch of events; return an unsubscribe function."""
        # Replace the list instead of changing it, because the applier may be iterating over it.
        applier = self._applier
        applier.subscribers = [*applier.subscribers, subscriber]

        def unsubscribe() -> None:
            applier.subscribers = [other for other in applier.subscribers if other is not subscriber]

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

    def peer_ids(self) -> list[int]:
        """Return the IDs of all other members, learners included."""
        return [member.id for member in self.members() if member.id != self.member_id]

    def connected_since(self, member_id: int) -> float | None:
        """Return the monotonic time at which the member connected, or None if it is disconnected."""
        return self._outbox.connected_since(member_id)

    # Input from drivers.

    def deliver(self, messages: tuple[Message | Unverified, ...]) -> None:
        """Queue messages from a peer, dropping those that exceed the inbox limit."""
        inbox = self._inbox
        room = self.limits.inbox_messages - len(inbox)
        if len(messages) > room:
            self._world.probe.count("tercet_peer_messages_dropped_total", len(messages) - room)
            messages = messages[:room]
        inbox.extend(messages)
        if self._waker.task is not None:
            self._waker.wake()

    def post_event(self, event: Event) -> None:
        """Queue a driver event, such as a lost connection, for the next loop iteration.

        A fully received snapshot is also posted this way, as ``Receive(SnapshotRequest)``.
        """
        self._driver_events.append(event)
        if self._waker.task is not None:
            self._waker.wake()

    def mark_saved(self, index: int) -> None:
        """Record that the backend has committed the state after the entry at ``index``."""
        had_room = self.backlog.has_room and not self.fitness.is_paused
        self.backlog.mark_saved(index)
        self._update_backlog()
        if not had_room or self._applier.has_work:  # proposals or entries may have waited for this commit
            self._waker.wake()

    def set_disk_room(self, room_bytes: float, cleanup_room_bytes: float, reserve_room_bytes: float) -> None:
        """Record a measurement of the disks. See the attributes of ``Fitness`` with these names."""
        was_paused = self.fitness.is_paused
        self.fitness.room_bytes = room_bytes
        self.fitness.cleanup_room_bytes = cleanup_room_bytes
        self.fitness.reserve_room_bytes = reserve_room_bytes
        self.fitness.update(self._state)
        if was_paused:  # proposals may have waited for space
            self._waker.wake()

    # Main loop.

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Run until cancelled. Errors from the disk, core or state machine propagate."""
        record_step = self._world.probe.step
        if record_step is not None:  # a trace starts with the initial state
            record_step(None, raft.NO_EFFECTS, self._state)
        self._on_members_changed()
        # The first step hands out the committed entries of the recovered log, which starts their replay.
        self._step(Tick())
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._persister.run)
                nursery.start_soon(self._ticks)
                nursery.start_soon(self._installer.run, self._install)
                await self._waker.run(self._loop)
        finally:
            self._stopped = True
            self._proposal_bytes_max = _REJECT_ALL
            self._pending.fail_all(rpc_errors.STOPPED)
            self._reads.fail_all(rpc_errors.STOPPED)
            for listener in self.on_stopped:
                listener()
            self._flush_responses()

    async def _loop(self) -> None:
        """Run one iteration after another, and sleep between them while there is no work. Never returns."""
        while True:
            is_idle = self._is_idle()
            if is_idle and self._may_skip_election_timeout:
                has_campaigned = self._campaign_if_sole_voter()
                is_idle = not has_campaigned
            if is_idle:
                await self._waker.sleep()
            else:
                await self._waker.checkpoint()
            self._iterate()
            if self._commit_notifier:
                notifications = self._commit_notifier.end_iteration(is_busy=bool(self._pending))
                self._outbox.send(notifications)
            if self._failpoint_stall_seconds:
                await self._stall(self._failpoint_stall_seconds)

    async def _stall(self, seconds: float) -> None:
        """Do not step the core for a failpoint's ``seconds``, but keep serving the connections."""
        self._failpoint_stall_seconds = None
        with self._world.clock.timeout(seconds):
            while True:
                await self._waker.sleep()

    def _campaign_if_sole_voter(self) -> bool:
        """Skip the election timeout if this member is the sole voter. Return whether an election began.

        The loop calls this once, when it has replayed the log and first has no work.
        """
        self._may_skip_election_timeout = False
        state = self._state
        is_sole_voter = state.configuration.voters == (self.member_id,)
        if state.leader_id or not is_sole_voter:
            return False
        promise_ticks = state.lease_guard  # for which this member has promised a leader not to vote
        # If a member has been removed, it may be the last leader, which has yet to apply its own removal. Its
        # lease may still depend on this member's promise, which the ticks below would cut short.
        if promise_ticks and self.machine.members.removed:
            return False
        longest_timeout_ticks = 2 * state.config.election_ticks
        for _ in range(promise_ticks + longest_timeout_ticks):
            self._step(Tick())
            if self._state.role != Role.FOLLOWER:
                return True
        return False

    def _on_members_changed(self) -> None:
        """Update the learner and removal status from the applied membership, and notify ``on_members``."""
        members = self.machine.members
        self._members_version = members.version
        self.members_index = self.machine.applied_index
        this_member = members.get(self.member_id)
        self.is_learner = this_member is not None and this_member.is_learner
        if self.member_id in members.removed and not self.removed.is_set():
            self.led_when_removed = self.role == Role.LEADER
            self.removed.set()
        self._outbox.send(self._commit_notifier.release())  # notify a removed member before disconnecting
        for listener in self.on_members:
            listener()

    def _is_idle(self) -> bool:
        """Return whether an iteration would do nothing. Proposals and reads may be waiting for a leader."""
        return not (
            self._inbox
            or self._durable_batches
            or self._tick_due
            or self._driver_events
            or (self._proposals.ready and self._may_propose())
            or (self._reads.should_start_round and self.leader_id)
            or self._applier.has_work
            or self._commit_notifier
        )

    def _may_propose(self) -> bool:
        """Return whether queued proposals can be forwarded to a leader, or appended to this leader's log."""
        if self.role == Role.LEADER:
            return self.backlog.has_room and not self.fitness.is_paused
        return self.leader_id != 0

    def _iterate(self) -> None:
        """Step the core with all queued input, and then execute the effects of those steps together."""
        if self._serves_lease_reads and self.role == Role.LEADER:
            self._tick_by_clock()
        elif self._tick_due:
            self._ticked_until = self._world.clock.monotonic()
            self._step(Tick())
            self._expire_requests()
        self._tick_due = False
        if self._durable_batches:
            self._process_durable()
        if self._inbox:
            self._process_inbox()
        if self._driver_events:
            self._process_driver_events()
        if self._proposals.ready and self._may_propose():
            for event in self._proposals.take():
                self._step(event)
        if self._reads.should_start_round and self.leader_id:
            context = self._reads.start_round(self._now)
            self._step(ReadIndex(context))
        self._execute_effects()

    def _process_driver_events(self) -> None:
        """Step the core with the events of ``post_event``, and discard a snapshot that it ignores."""
        events = self._driver_events
        self._driver_events = []
        for event in events:
            if type(event) is not Receive:
                self._step(event)
                continue
            snapshot = event.message  # all other messages go to the inbox
            if self.guard.accepts(self._state, snapshot, self.guard.snapshot_claims[snapshot.sender]):
                self._step(event)
            if not self._installer.pending:
                self._snapshots.forget()

    def _process_inbox(self) -> None:
        """Step the core with the messages from peers, except for the entries that this member cannot take."""
        inbox = self._inbox
        self._inbox = []
        fitness = self.fitness
        for received in inbox:
            if not isinstance(received, Unverified):
                message = received
            elif self.guard.accepts(self._state, received.message, received.claim):
                message = received.message
            else:
                continue
            is_near_full = fitness.room_bytes < NEAR_FULL_BYTES
            if is_near_full or type(message) in _HEARTBEATS:
                fitness.observe(message, self._state)
            if self.backlog.has_room and not fitness.is_paused:
                self._step(Receive(message))
            else:
                self._receive_without_room(message)

    def _receive_without_room(self, message: Message) -> None:
        """Pass a peer's message to the core, unless it would extend the backlog."""
        # If the backlog is not full, uncommitted entries take up its room. It may need a further entry, such
        # as the no-op of a new leader, to commit them.
        drops_entries = self.backlog.is_full or self.fitness.is_paused
        if type(message) is AppendRequest and drops_entries and message.entries:
            return  # as if it were lost: the leader sends the entries again
        if type(message) is ProposeRequest and self.role == Role.LEADER:
            self._proposals.defer(message, self._now)  # the follower never sends a proposal again
            return
        self._step(Receive(message))

    def _update_backlog(self) -> None:
        backlog = self.backlog
        was_full = backlog.is_full
        backlog.update(self._state, self.machine.counters.unsaved_kept_bytes)
        if backlog.is_full and not was_full:
            self._world.probe.count("tercet_backlog_full_total")
        if self.fitness.room_bytes < NEAR_FULL_BYTES:
            self.fitness.update(self._state)

    def _execute_effects(self) -> None:
        """Execute the collected effects: send, start the WAL write, apply, release reads, flush."""
        self._update_backlog()
        if self._outgoing:
            self._send_now()
        self._persister.start()
        applier = self._applier
        if applier.has_work:
            self._apply()
        if self.machine.members.version != self._members_version:
            self._on_members_changed()
            self._notify_applied()
        if self._outgoing:  # the step for the applied entries can produce further messages
            self._send_now()
        # Check even if nothing was applied: the local disk may lag behind a quorum of other members.
        is_behind = self._apply_lag.update(
            self._state.commit_index, applier.applied_index, self.limits.apply_gap, self._now
        )
        self.is_displaced = self.guard.is_displaced and len(self.members()) == 1
        rejects_proposals = is_behind or self.is_learner or self.is_displaced or self.fitness.rejects_requests
        self._proposal_bytes_max = _REJECT_ALL if rejects_proposals else self.limits.max_request_bytes
        if self._unreported_soft_state is not None:
            self._notify_soft_state()
        if self.leader_change.is_in_progress:
            self.failed_proposals += self.leader_change.advance(self._state, self._now)
        self._reads.release(applier.applied_index)
        if self.fitness.rejects_requests:
            self._reads.fail_confirmed(rpc_errors.PAUSED_READ)
        self._flush_responses()

    def _apply(self) -> None:
        """Apply one chunk of committed entries, and report the new applied index to the core."""
        started = self._world.clock.monotonic()
        entry_count = self._applier.apply_chunk()
        self._failpoint_stall_seconds = self._world.probe.point("loop.applied")
        seconds = self._world.clock.monotonic() - started
        if seconds > self.limits.slow_apply_seconds:
            self._warn_slow_apply(entry_count, seconds)
        # After a membership change, ``_execute_effects`` reports the applied index instead. It first sends
        # the commit index to the removed members, before they are disconnected.
        are_members_unchanged = self.machine.members.version == self._members_version
        if are_members_unchanged:
            self._notify_applied()

    def _notify_applied(self) -> None:
        """Pass the applied index and the rejected membership changes to the core; call ``on_applied``."""
        applier = self._applier
        rejected_indexes = tuple(applier.rejected)
        applier.rejected = []
        self._step(Applied(applier.applied_index, rejected_indexes))
        for listener in self.on_applied:
            listener()

    def _warn_slow_apply(self, entry_count: int, seconds: float) -> None:
        self._world.probe.count("etcd_server_slow_apply_total")
        self._world.probe.log(
            "warn", "apply batch took too long", took=f"{seconds * 1000:.3f}ms", entries=entry_count,
            expected_duration=f"{self.limits.slow_apply_seconds * 1000:g}ms",
        )  # fmt: skip

    def _step(self, event: Event) -> None:
        """Step the core, check its invariants, and collect the effects for the end of the iteration."""
        has_incarnation = self.guard.claim.is_committed
        if not has_incarnation:
            self._propose_incarnation_before(event)
        before = self._state
        record_step = self._world.probe.step
        try:
            transition = raft.step(before, event)
        except Exception as error:
            if record_step is not None:  # a trace must include the event that has stopped the member
                record_step(event, Raised.of(error), before)
            raise
        self._state = transition.state
        effects = transition.effects
        if record_step is not None:
            record_step(event, effects, transition.state)
        raft.check_transition(before, transition.state)  # before any effect leaves this member
        if effects is not raft.NO_EFFECTS:
            if transition.state.current_term != before.current_term:
                self.leader_change.begin(before, self._now)
            self._collect_effects(effects)
        if not has_incarnation:
            self._update_claim()

    def _propose_incarnation_before(self, event: Event) -> None:
        """Append an incarnation if ``event`` would make this leader append a command to a log without one."""
        if self.is_leader and not self.guard.claim.incarnation.id and incarnation_rule.needs_proposal(event):
            self._step(Propose((encode_command(Command.INCARNATION, 0, 0, self.guard.proposal()),)))

    def _update_claim(self) -> None:
        previous = self.guard.claim
        claim = incarnation_rule.claim_of(self._state, self.machine.incarnation)
        if claim == previous:
            return
        # This member has led until this iteration. Its replaced entries must not go out under the new claim.
        if previous.incarnation.id not in (0, claim.incarnation.id):
            self._outgoing = [message for message in self._outgoing if type(message) is not AppendRequest]
        self.guard.update(claim)

    def _collect_effects(self, effects: Effects) -> None:
        """Queue each effect of a step with the driver that executes it. This starts no I/O."""
        if effects.hard_state is not None or effects.entries:
            self._persister.enqueue(effects.hard_state, effects.entries, self._state.current_term)
            self.backlog.add(effects.entries)
        if effects.send:
            self._outgoing += effects.send
        if effects.send_after_persist:
            self._send_when_durable(effects.send_after_persist)
        if effects.committed:
            self._applier.enqueue(effects.committed)
        if effects.soft_state is not None:
            self._update_soft_state(effects.soft_state)
        if effects.reads:
            self._reads.confirm(effects.reads)
        if effects.dropped_reads:
            self._reads.drop(effects.dropped_reads)
        if effects.dropped or effects.dropped_conf_changes:
            self._handle_dropped(effects)
        if effects.install is not None:
            self._applier.clear_queue()  # superseded by the snapshot
            self.backlog.restart_at(effects.install.index)
            self._installer.schedule(effects.install)

    def _handle_dropped(self, effects: Effects) -> None:
        """Requeue dropped proposals for a retry, or reject them if the uncommitted limit was hit.

        A step accepts or drops all of its entries, so the reported rule applies to all of them.
        """
        dropped = effects.dropped
        is_over_limit = any(rejection.rule == UNCOMMITTED_LIMIT_RULE for rejection in effects.rejections)
        if is_over_limit:
            self.failed_proposals += self._proposals.reject(dropped, rpc_errors.TOO_MANY_REQUESTS)
            dropped = ()
        if dropped or effects.dropped_conf_changes:
            self._proposals.requeue(dropped, effects.dropped_conf_changes, self._now)

    def _send_now(self) -> None:
        """Send the collected messages; requeue proposals and reads that could not be forwarded."""
        messages = self._commit_notifier.hold(self._outgoing)
        self._outgoing = []
        if any(type(message) is SnapshotRequest for message in messages):
            messages = self._divert_snapshots(messages)
        if self.fitness.affects_messages or self.backlog.is_full:
            messages = self.fitness.adjust(messages)
        unsent = self._outbox.send(messages)
        for message in unsent:
            if isinstance(message, ProposeRequest):
                changes = tuple(map(decode_conf_change, message.conf_changes))
                self._proposals.requeue(message.entries, changes, self._now)
            elif isinstance(message, ReadIndexRequest):
                self._reads.drop((message.context,))

    def _divert_snapshots(self, messages: list[Message]) -> list[Message]:
        """Hand snapshot requests to the snapshot driver and return the other messages."""
        rest: list[Message] = []
        for message in messages:
            if isinstance(message, SnapshotRequest):
                self._snapshots.send(message)
            else:
                rest.append(message)
        return rest

    async def _install(self, meta: SnapshotMeta) -> None:
        """Replace the log and state machine with the received snapshot."""
        state = self._state
        old_machine = self.machine
        old_revision = old_machine.revision
        hard_state = HardState(state.current_term, state.voted_for, meta.index)
        self.machine = await self._snapshots.install(meta, hard_state)
        self._applier.replace(self.machine)
        old_machine.close()
        self._on_members_changed()
        for listener in self.on_installed:
            listener(old_revision)
        self.post_event(SnapshotInstalled(meta.index))

    def _send_when_durable(self, messages: tuple[Message, ...]) -> None:
        is_held = self._persister.hold_until_durable(messages)
        if not is_held:  # all earlier writes are durable already
            self._outgoing += messages

    # Persistence.

    def _on_durable(self, batch: WalBatch) -> None:
        """Queue a batch whose fsync has returned. Any task may call this, so it must not step the core."""
        if batch.hard_state is not None:
            self.durable_term = batch.hard_state.current_term
        self._durable_batches.append(batch)
        if self._waker.task is not None:
            self._waker.wake()

    def _process_durable(self) -> None:
        """Release the messages that waited for the synced batches, and report their entries to the core."""
        finished = self._durable_batches
        self._durable_batches = []
        for batch in finished:
            self._outgoing += batch.messages
            if batch.entries:
                last = batch.entries[-1]
                self._step(Persisted(last.index, last.term, batch.term))

    # Timers and role changes.

    async def _ticks(self) -> None:
        """Make a tick due once per heartbeat interval, and measure how late it is, until cancelled."""
        clock = self._world.clock
        loop_lag = histogram_of(self._world.probe, "tercet_event_loop_lag_seconds")
        next_tick_at = clock.monotonic() + self._tick_seconds
        while True:
            await clock.sleep(max(0.0, next_tick_at - clock.monotonic()))
            now = clock.monotonic()
            late_seconds = max(0.0, now - next_tick_at)
            loop_lag.observe(late_seconds)
            if late_seconds > self._tick_seconds and self.role == Role.LEADER:
                self._report_late_heartbeat(late_seconds)
            next_tick_at += self._tick_seconds
            if next_tick_at <= now:  # more than one tick late: drop the missed ticks
                next_tick_at = now + self._tick_seconds
            self._tick_due = True
            successor = self.fitness.tick(self._state)
            if successor:
                self.transfer_leadership(successor)
            self._waker.wake()

    def _report_late_heartbeat(self, late_seconds: float) -> None:
        self._world.probe.count("etcd_server_heartbeat_send_failures_total")
        has_followers = len(self._state.configuration.members) > 1
        if has_followers:
            self._warnings.on_late_heartbeat(late_seconds, self._tick_seconds)

    def _tick_by_clock(self) -> None:
        """Deliver every elapsed tick before serving reads, because the leader lease is counted in ticks.

        This keeps a paused or overloaded leader from counting slower than its clock. Ticks beyond one
        election timeout have no further effect. Followers still drop missed ticks, which is safe: it can only
        make them honor the lease for longer.
        """
        elapsed_ticks = (self._world.clock.monotonic() - self._ticked_until) / self._tick_seconds
        whole_ticks = int(elapsed_ticks + ROUNDING)
        if whole_ticks:
            self._ticked_until += whole_ticks * self._tick_seconds
            for _ in range(min(whole_ticks, self._state.config.election_ticks)):
                self._step(Tick())
            self._expire_requests()

    def _expire_requests(self) -> None:
        """Read the clock, fail the requests that have timed out, and allow retries. Called after a tick."""
        now = self._world.clock.monotonic()
        self._now = now
        self._default_deadline = now + self.limits.request_timeout
        timeout_error: RpcError = rpc_errors.TIMEOUT  # unused unless a request is pending
        if self._pending or self._reads.pending_count:
            timeout_error = self._timeout_error(began=now - self.limits.request_timeout)
        proposals = self._proposals
        if proposals.entries and not self._may_propose():
            # Proposals that are still queued are in no log, so their clients learn that they have failed.
            # The outcome of all other proposals that time out is unknown.
            self.failed_proposals += self._pending.expire(
                now, rpc_errors.NOT_PROPOSED, among=proposals.sequences()
            )
        self.failed_proposals += self._pending.expire(now, timeout_error)
        self._reads.sweep(now, timeout_error)
        self._warnings.check_reads(self._reads, self.leader_id)
        self._world.probe.limiter.end_due_intervals()
        proposals.sweep(now)

    def _timeout_error(self, began: float) -> RpcError:
        """Return etcd's timeout error for a request that started at ``began``."""
        if self._leader_replaced_at > began:
            return rpc_errors.TIMEOUT_LEADER_FAIL
        if self.leader_id and not self._has_been_connected_since(began):
            return rpc_errors.TIMEOUT_CONNECTION_LOST
        return rpc_errors.TIMEOUT

    def _has_been_connected_since(self, moment: float) -> bool:
        """Return whether the leader (on a leader: a quorum) has been connected since ``moment``."""

        def is_connected(member_id: int) -> bool:
            since = self._outbox.connected_since(member_id)
            return member_id == self.member_id or (since is not None and since <= moment)

        if self.role != Role.LEADER:
            return is_connected(self.leader_id)
        configuration = self._state.configuration
        connected = [is_connected(member_id) for member_id in configuration.members]
        return bool(reached(configuration, connected))  # the value that a quorum has reached

    def _update_soft_state(self, soft_state: SoftState) -> None:
        """Record a new role, leader or term. Listeners receive it at the end of the iteration."""
        if soft_state.leader_id != self.leader_id:
            self._on_leader_changed(soft_state.leader_id)
        # A leader steps down within its term for only two reasons: CheckQuorum, and its own removal.
        has_stepped_down = self.role == Role.LEADER and soft_state.role != Role.LEADER
        is_same_term = soft_state.current_term == self.term
        if has_stepped_down and is_same_term and self.member_id in self._state.configuration.voters:
            self._warnings.on_lost_quorum(self.term)
        self.role = soft_state.role
        self.leader_id = soft_state.leader_id
        self.term = soft_state.current_term
        self._unreported_soft_state = soft_state
        if has_stepped_down:
            self._proposals.on_step_down()

    def _on_leader_changed(self, leader_id: int) -> None:
        """Count a new leader, and allow the retry of requests. ``leader_id`` is 0 if the leader is lost."""
        if leader_id:
            is_first_leader = not self._last_leader_id
            if not is_first_leader:
                self._leader_replaced_at = self._now
            self._last_leader_id = leader_id
            self.leader_changes += 1
        self.guard.on_leader_changed(leader_id)
        # Retry now what was dropped or lost under the previous leader.
        self._reads.leader_changed()
        self._proposals.held = False

    def _notify_soft_state(self) -> None:
        soft_state = self._unreported_soft_state
        self._unreported_soft_state = None
        assert soft_state is not None
        for listener in self.on_soft_state:
            listener(soft_state)

    def report_work(self, report: WorkReport) -> None:
        """Report the inputs of the loop, and the entries and requests that wait for it."""
        sleeper = self._waker.task
        events = self._inbox or self._durable_batches or self._driver_events
        report.queue(self, "it has input", events or self._tick_due or self._commit_notifier, sleeper)
        report.queue(self, "a write is queued", self._persister.could_write, sleeper, self._persister)
        if self.leader_id:
            has_room = self.backlog.has_room and not self.fitness.is_paused
            can_propose = self._proposals.ready and (has_room or not self.is_leader)
            report.queue(self, "a proposal is ready", can_propose, sleeper, self._proposals)
            reads = self._reads
            report.queue(self, "a read waits for its read index", reads.should_start_round, sleeper, reads)

        state = self._state
        if state.installing is not None:
            what = "a snapshot is not installed"
            report.wait(Wait(self._snapshots, what, state.installing.meta, needs_disk=True))
        else:
            if state.persisted_index < state.log.last_index:
                what = "entries are not written to the WAL"
                index = state.persisted_index + 1
                report.wait(Wait(self._persister, what, index, needs_disk=True, entry=index))
            self._applier.report_waits(report, state.applied_index, state.released_index)
        # ``_now`` advances whenever the loop checks for timeouts.
        report.wait(Wait(self._pending, "requests are not checked for timeouts", self._now))
        self._pending.report_proposals(report, self._now)
        self._reads.report_waits(report, self._now, has_leader=bool(self.leader_id))

        if report.expects_idle:
            seconds = self._world.clock.monotonic() - self._now
            if seconds > _TICKS_LATE_MAX * self._tick_seconds:
                report.leftover(self, "the last tick", f"{seconds:.1f} s ago")
            # A learner always rejects all proposals, and a voter only while it lags.
            if self._proposal_bytes_max < 0 and not self.is_learner:
                report.leftover(self, "Node._proposal_bytes_max", self._proposal_bytes_max)
