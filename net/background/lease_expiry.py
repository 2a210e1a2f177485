"""Lease expiry, tracked by the leader on its monotonic clock.

A new leader restarts every lease and adds one election timeout, so that a client that renewed just before the
failover keeps its lease. A leader that steps down discards all deadlines. An expiry is proposed as
``LEASE_EXPIRE`` with the leader's term and takes effect only in that term, so a stale leader cannot expire a
lease that its successor renewed. For the same reason, a renewal is acknowledged only after ReadIndex has
confirmed leadership.

A lease expires only if its client failed to renew it, never because the leader was slow:

- A renewal counts from its arrival, and its lease does not expire until the leader has responded.
- A renewal does not wait for a slow entry, unless a committed entry that is not yet applied ends its lease.
- A leader that was paused extends the leases that are about to expire, because their clients could not
  reach it (etcd 15247). So does a leader on which a renewal waits for the log: a stream responds in order,
  so a client that waits for its responses cannot send further renewals.

With checkpoints enabled, the remaining TTL of long leases is replicated, so that frequent elections cannot
keep a lease alive forever. With checkpoints disabled (etcd's default), a new leader restarts the full TTL.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import ceil, inf
from typing import Annotated, Final, NamedTuple, TypeAlias

import msgspec
import trio
from google.protobuf.message import DecodeError

from tercet.core import rpc_errors
from tercet.core.auth.commands import unwrap
from tercet.core.command import HEADER
from tercet.core.lease.deadlines import Deadlines
from tercet.core.lease.lessor import Lease
from tercet.core.machine import ApplyResult, Command
from tercet.core.mvcc.incremental import PAGE_KEYS, Steps, sorted_in_pages
from tercet.core.raft.types import Entry, EntryKind
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.wakeup import Waker
from tercet.net.common.work import DEADLINE_SECONDS, Wait, WorkReport
from tercet.net.replica.peer_calls import PeerCalls
from tercet.net.replica.replica import Replica

from ..world import World

RENEWALS_PER_BATCH: Final = 1000
_Batch: TypeAlias = Annotated[list[int], msgspec.Meta(max_length=RENEWALS_PER_BATCH)]
_SWEEP_SECONDS = 0.5
_SWEEP_SECONDS_MIN = 0.05
_EXPIRED_PER_SWEEP = 500  # also the limit on expiries in flight
#: A sweep that is this late means that the leader was paused.
_PAUSE_SECONDS: Final = 0.25  # Fixed: it only extends leases.
#: Extensions of a lease between two renewals, so that repeated pauses cannot keep it alive forever.
_EXTENSIONS_MAX: Final = 3
_ENDS_LEASE: Final = (Command.LEASE_REVOKE, Command.LEASE_EXPIRE)
_CHECKPOINTS_PER_SWEEP = 1000
#: The result of renewing a lease that does not exist, as in etcd.
_NO_LEASE_TTL: Final = 0


class _Extension(NamedTuple):
    """The latest extension of a lease after a pause of the leader."""

    deadline: float  # that it has set
    number: int  # counts from 1 after each renewal


class LeaseExpirer:
    """Tracks lease deadlines while this member leads, and serves renewals and TTL queries.

    Args:
        election_timeout: Seconds added to each lease when this member becomes the leader or resumes.
        checkpoint_interval: Seconds between checkpoints of leases with a longer TTL. None disables them.
    """

    PENDING_WORK = ("_untracked", "_checkpoint_queue", "_expiring", "_renewing", "_log_wait_starts")

    def __init__(
        self,
        world: World,
        member: Replica,
        peer_calls: PeerCalls,
        *,
        election_timeout: float,
        checkpoint_interval: float | None = None,
    ) -> None:
        """Register the leader's peer calls, and follow this member's changes of role from now on."""
        self._clock = world.clock
        self._replica = member
        self._grace_seconds = election_timeout
        self._checkpoint_interval = checkpoint_interval
        self._deadlines = Deadlines[int]()
        self._tracked_term = 0  # 0 while this member tracks no deadlines
        self._untracked: list[Lease] = []  # from earlier terms; they get their deadlines a page at a time
        self._checkpoint_queue: list[Lease] = []  # not yet visited in this checkpoint interval
        self._expiring: dict[int, trio.Event] = {}  # leases with an expiry in flight
        self._renewing: dict[object, tuple[Sequence[int], float]] = {}  # lease IDs and their arrival time
        self._log_wait_starts: list[float] = []  # of the renewals in ``renew``, oldest first
        self._ending_indexes: dict[int, int] = {}  # by lease: the unapplied entry that ends it
        self._scanned_index = 0  # ``_ending_indexes`` covers the log up to here
        self._last_extensions: dict[int, _Extension] = {}  # by lease
        self._sweep_at = inf  # when the sweep should run, if this member is not paused
        self._proposed_checkpoints: dict[int, object] = {}  # by lease: the last one that may yet commit
        self._next_checkpoint_at = 0.0
        self._has_last_expiry_failed = False  # if so, the next sweep is delayed
        self._role_changed = Waker()
        self.renewals = 0  # acknowledged by this member as leader
        self.expired = 0  # leases expired by this member as leader
        peer_calls.register("lease/renew", self._serve_renew)
        peer_calls.register("lease/renew-batch", self._serve_renew_batch)
        peer_calls.register("lease/time-to-live", self._serve_time_to_live)
        member.on_soft_state.append(lambda _: self._sync_role())
        member.on_soft_state.append(lambda _: self._role_changed.wake())
        self._sync_role()

    async def run(self) -> None:
        """Propose the expiry of overdue leases until cancelled."""
        while True:
            while not (self._tracked_term or self._replica.is_leader):
                self._sweep_at = inf
                await self._role_changed.sleep()
            seconds = self._seconds_until_sweep()
            self._sweep_at = self._clock.monotonic() + seconds
            await self._clock.sleep(seconds)
            is_tracking = self._sync_deadlines()
            if is_tracking:
                self._track_page()
                self._expire_overdue()
                if self._checkpoint_interval is not None:
                    self._checkpoint_next_page(self._checkpoint_interval)

    def _seconds_until_sweep(self) -> float:
        """Return how long ``run`` sleeps: until the next deadline, within the limits of the interval."""
        if self._untracked:  # each sweep gives one page of them their deadlines
            return 0.0
        if self._checkpoint_queue:  # each page is a proposal, and a burst would crowd out those of clients
            return _SWEEP_SECONDS_MIN
        if not self._tracked_term:  # the TTLs start once a new leader has applied its first entry
            return _SWEEP_SECONDS / 2
        if self._has_last_expiry_failed:
            return _SWEEP_SECONDS
        deadline = self._deadlines.next_deadline()
        if deadline is None:
            return _SWEEP_SECONDS
        seconds = deadline - self._clock.monotonic()
        return min(max(seconds, _SWEEP_SECONDS_MIN), _SWEEP_SECONDS)

    async def renew(self, lease_id: int) -> int:
        """Restart a lease's TTL. Leader only.

        Returns:
            The TTL in seconds, or 0 if the lease does not exist.

        Raises:
            RpcError: This member is not the leader or could not confirm its leadership.
        """
        self._require_leader()
        began = self._clock.monotonic()
        # If this renewal waits long for the log, the sweep extends the leases that are about to expire.
        self._log_wait_starts.append(began)
        try:
            return await self._renew_after_log(lease_id)
        finally:
            self._log_wait_starts.remove(began)

    async def _renew_after_log(self, lease_id: int) -> int:
        """Renew a lease once all committed entries are applied. Returns and raises like ``renew``."""
        with self._prevent_expiry([lease_id]) as arrived:
            if self._has_checkpoint(lease_id):  # the next leader must not resume from a stale checkpoint
                await self._clear_checkpoint(lease_id)
            await self._confirm_still_leader(self._replica.requests.read_index)
            ttl = self._restart_ttl(lease_id, arrived, self._clock.monotonic())
        if ttl is not None:
            return ttl
        if self._has_checkpoint(lease_id):  # a new one was proposed meanwhile, so the client must retry
            raise rpc_errors.NOT_LEADER.fresh()
        await self._wait_expired(lease_id)  # the renewal came too late
        return _NO_LEASE_TTL

    async def renew_batch(self, lease_ids: Sequence[int]) -> list[int | None]:
        """Like ``renew`` for each lease, with one ReadIndex round and without waiting for the log.

        The result is None for a lease that is overdue or has a checkpoint, or that an unapplied entry may
        grant or end. The caller must then call ``renew`` for that lease.
        """
        self._require_leader()
        with self._prevent_expiry(lease_ids) as arrived:
            await self._confirm_still_leader(self._replica.requests.confirm_leadership)
            now = self._clock.monotonic()
            if self._replica.applied_index >= self._replica.commit_index:
                return [self._restart_ttl(lease_id, arrived, now) for lease_id in lease_ids]
            # A faster member may already have acknowledged a grant or a revocation that is unapplied here.
            ending_leases = self._unapplied_endings()
            ttls = []
            for lease_id in lease_ids:
                ttl = self._restart_ttl(lease_id, arrived, now)
                may_be_outdated = ttl == _NO_LEASE_TTL or lease_id in ending_leases
                ttls.append(None if may_be_outdated else ttl)
            return ttls

    @contextmanager
    def _prevent_expiry(self, lease_ids: Sequence[int]) -> Iterator[float]:
        """Keep the leases from expiring while their renewal is served, and yield its arrival time."""
        key = object()
        arrived = self._clock.monotonic()
        self._renewing[key] = (lease_ids, arrived)
        try:
            yield arrived
        except BaseException:  # the client was on time, and needs time to retry
            self._restart_if_renewed_in_time(lease_ids, arrived)
            raise
        finally:
            del self._renewing[key]

    def _restart_if_renewed_in_time(self, lease_ids: Sequence[int], arrived: float) -> None:
        """Restart the TTL of the leases that were not overdue at the time ``arrived``.

        A deadline is never moved to an earlier time, so a lease keeps its grace period.
        """
        now = self._clock.monotonic()
        lessor = self._replica.machine.lessor
        for lease_id in lease_ids:
            lease = lessor.get(lease_id)
            deadline = self._ensure_deadline(lease_id)
            if lease is None or deadline is None:
                continue
            was_on_time = arrived < deadline
            if was_on_time and deadline < now + lease.ttl:
                self._deadlines.set(lease_id, now + lease.ttl)

    async def _confirm_still_leader(self, start: Callable[[Callable[[RpcError | None], None]], None]) -> None:
        """Wait for a ReadIndex round. Raises ``RpcError`` unless this member still leads in the same term."""
        term = self._tracked_term
        await _wait_read_index(start)
        is_tracking = self._sync_deadlines()
        if not is_tracking or self._tracked_term != term:
            raise rpc_errors.NOT_LEADER.fresh()

    def _unapplied_endings(self) -> dict[int, int]:
        """Return the leases that a committed but unapplied entry ends, each with the index of that entry.

        The result is kept between calls, so that each entry is read only once.
        """
        applied = self._replica.applied_index
        committed = self._replica.commit_index
        self._ending_indexes = {
            lease_id: index for lease_id, index in self._ending_indexes.items() if index > applied
        }
        first_unread_index = max(applied, self._scanned_index) + 1
        for entry in self._replica.state.log.entries(first_unread_index, committed):
            lease_id = _ended_lease(entry)
            if lease_id:
                self._ending_indexes[lease_id] = entry.index
        self._scanned_index = committed
        return self._ending_indexes

    def _restart_ttl(self, lease_id: int, arrived: float, now: float) -> int | None:
        """Restart a lease's TTL at ``now``, unless it was overdue when its renewal ``arrived``.

        Returns:
            The TTL in seconds, or 0 if the lease does not exist. None if the renewal cannot be acknowledged:
            the lease was overdue, or it has a checkpoint, from which the next leader would resume.
        """
        lease = self._replica.machine.lessor.get(lease_id)
        deadline = self._ensure_deadline(lease_id)
        if lease is None or deadline is None:
            return _NO_LEASE_TTL
        if deadline <= arrived:
            return None
        self._deadlines.set(lease_id, now + lease.ttl)
        has_checkpoint = lease.remaining or lease_id in self._proposed_checkpoints
        if has_checkpoint:
            return None
        self.renewals += 1
        return lease.ttl

    def remaining(self, lease_id: int) -> int | None:
        """Return the remaining TTL in whole seconds, or None if the lease is unknown or expired.

        Raises:
            RpcError: This member is not the leader.
        """
        self._require_leader()
        # A lease whose renewal is in progress must not be reported as expired.
        self._restart_renewing()
        deadline = self._ensure_deadline(lease_id)
        if deadline is None:
            return None
        seconds = deadline - self._clock.monotonic()
        lease = self._replica.machine.lessor.get(lease_id)
        if seconds <= 0 or lease is None:
            return None
        return min(int(seconds), lease.ttl)  # a grace period does not show

    def ids(self) -> Steps[Iterator[int]]:
        """Return the IDs of the leases at the first step: by deadline on the leader, and otherwise by ID."""
        self._sync_deadlines()
        leases = list(self._replica.machine.lessor)

        def sort_key(lease: Lease) -> tuple[float, int]:
            deadline = self._ensure_deadline(lease.id)
            return inf if deadline is None else deadline, lease.id

        in_order = yield from sorted_in_pages(map(sort_key, leases))
        return (lease_id for _, lease_id in in_order)

    def on_grant(self) -> None:
        """Start tracking newly granted leases now instead of at the next sweep."""
        self._sync_deadlines()

    def _require_leader(self) -> None:
        """Update the deadlines. Raises NOT_LEADER unless this member tracks them."""
        is_tracking = self._sync_deadlines()
        if not is_tracking:
            raise rpc_errors.NOT_LEADER.fresh()

    def _sync_deadlines(self) -> bool:
        """Update the deadlines for new and removed leases, and extend them if this member was paused.

        Return whether this member tracks deadlines. It does while it leads, once it has applied all entries
        of earlier terms.
        """
        self._sync_role()
        if not self._tracked_term:
            return False
        lessor = self._replica.machine.lessor
        now = self._clock.monotonic()
        for lease_id in lessor.take_removed():
            self._deadlines.drop(lease_id)
            self._last_extensions.pop(lease_id, None)
            self._proposed_checkpoints.pop(lease_id, None)
        for lease in lessor.take_granted():
            self._deadlines.set(lease.id, now + lease.ttl)
        # After a pause, a renewal may be served before the sweep, so every caller checks.
        sweep_late_seconds = now - self._sweep_at
        if sweep_late_seconds > _PAUSE_SECONDS:
            # The pause may have begun at any time during the sleep before ``_sweep_at``.
            self._extend_after_pause(now, sweep_late_seconds + _SWEEP_SECONDS)
            self._sweep_at = now
        return True

    def _extend_after_pause(self, now: float, paused_seconds: float) -> None:
        """Give the clients time to renew after a pause of at most ``paused_seconds``.

        Only the leases that have become overdue during the pause, or that expire within the grace period, are
        extended.
        """
        lessor = self._replica.machine.lessor
        for lease_id in self._deadlines.due(now + self._grace_seconds, len(self._deadlines)):
            lease = lessor.get(lease_id)
            deadline = self._ensure_deadline(lease_id)
            if lease is None or deadline is None or deadline <= now - paused_seconds:
                continue  # it is gone, or was overdue before the pause
            extension_count = self._extensions_since_renewal(lease_id, deadline)
            if extension_count < _EXTENSIONS_MAX:
                new_deadline = now + min(paused_seconds, lease.ttl) + self._grace_seconds
                self._deadlines.set(lease_id, new_deadline)
                self._last_extensions[lease_id] = _Extension(new_deadline, extension_count + 1)

    def _extensions_since_renewal(self, lease_id: int, current_deadline: float) -> int:
        """Return how often a lease has been extended since its client last renewed it."""
        last = self._last_extensions.get(lease_id)
        if last is None or last.deadline != current_deadline:  # a renewal changes the deadline
            return 0
        return last.number

    def _sync_role(self) -> None:
        """Track deadlines exactly while this member leads and has applied all entries of earlier terms."""
        replica = self._replica
        should_track = replica.is_leader and replica.machine.applied_term >= replica.term
        term = replica.term if should_track else 0
        if term == self._tracked_term:
            return
        self._tracked_term = term
        self._discard_deadlines()
        if term:
            self._start_tracking(term)

    def _discard_deadlines(self) -> None:
        """Discard all state of an earlier leadership, and wake the renewals that wait for an expiry."""
        self._deadlines.clear()
        for finished in self._expiring.values():
            finished.set()
        self._expiring.clear()
        self._last_extensions.clear()
        self._proposed_checkpoints.clear()
        self._untracked = []
        self._checkpoint_queue = []

    def _start_tracking(self, term: int) -> None:
        """Set the deadlines of the leases of ``term``, and queue the older leases to get theirs in pages."""
        now = self._clock.monotonic()
        self._next_checkpoint_at = now + (self._checkpoint_interval or 0.0)
        lessor = self._replica.machine.lessor
        lessor.take_removed()  # discard them, because they have no deadlines
        for lease in lessor.take_granted(term):  # granted in this term, so no grace period is needed
            self._deadlines.set(lease.id, now + lease.ttl)
        self._untracked = list(lessor)
        self._track_page()

    def _track_page(self) -> None:
        """Give a page of the leases from earlier terms their deadlines."""
        for lease in self._untracked[-PAGE_KEYS:]:
            self._ensure_deadline(lease.id)
        del self._untracked[-PAGE_KEYS:]

    def _ensure_deadline(self, lease_id: int) -> float | None:
        """Return a lease's deadline; None if the lease is unknown or this member is not the leader.

        A lease from an earlier term restarts when it is first visited, which can only delay its expiry.
        """
        deadline = self._deadlines.get(lease_id)
        if deadline is None and self._untracked:
            lease = self._replica.machine.lessor.get(lease_id)
            if lease is not None:
                deadline = self._clock.monotonic() + _ttl_after_election(lease) + self._grace_seconds
                self._deadlines.set(lease_id, deadline)
        return deadline

    def _restart_renewing(self) -> None:
        """Restart the TTL of the leases with a renewal in progress, if any lease is overdue."""
        deadline = self._deadlines.next_deadline()
        if deadline is not None and deadline <= self._clock.monotonic():
            for lease_ids, arrived in self._renewing.values():
                self._restart_if_renewed_in_time(lease_ids, arrived)

    def _expire_overdue(self) -> None:
        """Propose the expiry of overdue leases, after extending those whose clients are not at fault."""
        now = self._clock.monotonic()
        self._restart_renewing()
        # A stream responds in order. While one of its renewals waits for the log, for example for a slow
        # revocation, its client cannot renew its other leases. Treat that wait like a pause.
        longest_wait_seconds = now - self._log_wait_starts[0] if self._log_wait_starts else 0.0
        if longest_wait_seconds > _PAUSE_SECONDS:
            self._extend_after_pause(now, longest_wait_seconds)
        self._has_last_expiry_failed = False
        for lease_id in self._deadlines.due(now, _EXPIRED_PER_SWEEP):
            if lease_id not in self._expiring:
                self._propose_expiry(lease_id)

    def _propose_expiry(self, lease_id: int) -> trio.Event:
        """Propose a lease's expiry and return an event that is set when the proposal completes."""
        finished = trio.Event()
        self._expiring[lease_id] = finished
        # The entry may commit even after the proposal has timed out, so nothing may extend the lease again.
        self._deadlines.set(lease_id, -inf)
        request = internal.LeaseExpire(ID=lease_id, term=self._tracked_term)
        self._replica.requests.propose(
            Command.LEASE_EXPIRE,
            request.SerializeToString(),
            self._expiry_callback(lease_id, self._tracked_term),
        )
        return finished

    async def _wait_expired(self, lease_id: int) -> None:
        """Wait until an overdue lease is deleted; until then, a new leader could revive it.

        Raises:
            RpcError: The expiry failed, so the lease may still be revived.
        """
        finished = self._expiring.get(lease_id)
        if finished is None:
            finished = self._propose_expiry(lease_id)
        await finished.wait()
        if lease_id in self._replica.machine.lessor:
            raise rpc_errors.NOT_LEADER.fresh()

    def _expiry_callback(self, lease_id: int, term: int) -> Callable[[ApplyResult | RpcError], None]:
        """Return the callback for an expiry that is proposed in ``term``."""

        def done(outcome: ApplyResult | RpcError) -> None:
            self._has_last_expiry_failed = not isinstance(outcome, ApplyResult) or outcome.error is not None
            if not self._has_last_expiry_failed:
                self.expired += 1
            if self._tracked_term == term:  # otherwise ``_sync_role`` has released the waiters
                finished = self._expiring.pop(lease_id)
                finished.set()

        return done

    def _checkpoint_next_page(self, interval: float) -> None:
        """Propose checkpoints for one page of leases. A pass over all leases starts once per ``interval``."""
        now = self._clock.monotonic()
        queue = self._checkpoint_queue
        if not queue:
            if now < self._next_checkpoint_at:
                return
            self._next_checkpoint_at = now + interval
            queue.extend(self._replica.machine.lessor)
        page = queue[-_CHECKPOINTS_PER_SWEEP:]
        del queue[-_CHECKPOINTS_PER_SWEEP:]
        checkpoints: list[rpc.LeaseCheckpoint] = []
        for lease in page:
            checkpoint = self._useful_checkpoint(lease.id, now, interval)
            if checkpoint is not None:
                checkpoints.append(checkpoint)
        if checkpoints:
            self._propose_checkpoints(checkpoints)

    def _useful_checkpoint(self, lease_id: int, now: float, interval: float) -> rpc.LeaseCheckpoint | None:
        """Return a checkpoint that lowers the TTL from which the next leader would resume, or None.

        A lease that is overdue, or whose TTL is at most the checkpoint ``interval``, gets none.
        """
        lease = self._replica.machine.lessor.get(lease_id)  # the ID may have been revoked or reused
        if lease is None:
            return None
        deadline = self._ensure_deadline(lease_id)
        if deadline is None or deadline <= now or lease.ttl <= interval:
            return None
        remaining_ttl = ceil(deadline - now)
        if remaining_ttl >= _ttl_after_election(lease):
            return None
        return rpc.LeaseCheckpoint(ID=lease_id, remaining_TTL=remaining_ttl)

    def _propose_checkpoints(self, checkpoints: list[rpc.LeaseCheckpoint]) -> None:
        """Propose checkpoints. If the proposal is lost, the next interval repeats it."""
        lease_ids = [checkpoint.ID for checkpoint in checkpoints]
        proposal = object()  # distinguishes this proposal from later ones for the same lease
        self._proposed_checkpoints.update(dict.fromkeys(lease_ids, proposal))

        def done(outcome: ApplyResult | RpcError) -> None:
            # After a timeout the entry may still commit, and would then shorten a lease that was renewed.
            if isinstance(outcome, ApplyResult):
                for lease_id in lease_ids:
                    self._forget_checkpoint(lease_id, proposal)

        payload = rpc.LeaseCheckpointRequest(checkpoints=checkpoints).SerializeToString()
        self._replica.requests.propose(Command.LEASE_CHECKPOINT, payload, done)

    def _forget_checkpoint(self, lease_id: int, proposal: object) -> None:
        """Forget a proposed checkpoint, unless the lease has had a later one."""
        if self._proposed_checkpoints.get(lease_id) is proposal:
            self._proposed_checkpoints.pop(lease_id, None)

    def _has_checkpoint(self, lease_id: int) -> bool:
        """Return whether a lease has a checkpoint that is applied, or that may yet commit."""
        lease = self._replica.machine.lessor.get(lease_id)
        return lease is not None and (bool(lease.remaining) or lease_id in self._proposed_checkpoints)

    async def _clear_checkpoint(self, lease_id: int) -> None:
        """Restore the lease's full TTL on every member. Raises ``RpcError``."""
        finished = trio.Event()
        errors: list[RpcError] = []

        def done(outcome: ApplyResult | RpcError) -> None:
            error = outcome.error if isinstance(outcome, ApplyResult) else outcome
            if error is not None:
                errors.append(error)
            finished.set()

        # A checkpoint that is proposed during the wait follows this entry, so it must stay recorded.
        earlier_proposal = self._proposed_checkpoints.get(lease_id)
        checkpoint = rpc.LeaseCheckpoint(ID=lease_id, remaining_TTL=0)  # 0 means the full TTL
        payload = rpc.LeaseCheckpointRequest(checkpoints=[checkpoint]).SerializeToString()
        self._replica.requests.propose(Command.LEASE_CHECKPOINT, payload, done)
        await finished.wait()
        if errors:
            raise errors[0].fresh()
        self._forget_checkpoint(lease_id, earlier_proposal)

    # ---- peer calls served by the leader

    async def _serve_renew(self, payload: bytes) -> bytes:
        lease_id = rpc.LeaseKeepAliveRequest.FromString(payload).ID
        ttl = await self.renew(lease_id)
        return rpc.LeaseKeepAliveResponse(ID=lease_id, TTL=ttl).SerializeToString()

    async def _serve_renew_batch(self, payload: bytes) -> bytes:
        try:
            lease_ids = msgspec.msgpack.decode(payload, type=_Batch)
        except msgspec.DecodeError:
            raise rpc_errors.undecodable("batch of lease IDs") from None
        return msgspec.msgpack.encode(await self.renew_batch(lease_ids))

    async def _serve_time_to_live(self, payload: bytes) -> bytes:
        """Respond with the remaining and the granted TTL of a lease. A TTL of -1 means that it is gone."""
        request = rpc.LeaseTimeToLiveRequest.FromString(payload)
        self._require_leader()
        await _wait_read_index(self._replica.requests.read_index)
        remaining_ttl = self.remaining(request.ID)
        lease = self._replica.machine.lessor.get(request.ID)
        if remaining_ttl is None or lease is None:
            return rpc.LeaseTimeToLiveResponse(ID=request.ID, TTL=-1).SerializeToString()
        return rpc.LeaseTimeToLiveResponse(
            ID=request.ID, TTL=remaining_ttl, grantedTTL=lease.ttl
        ).SerializeToString()

    def report_work(self, report: WorkReport) -> None:
        """Report the next sweep, the renewals that delay it, and the expiries."""
        replica = self._replica
        if self._sweep_at < replica.requests.now:
            report.wait(Wait(self, "leases are not checked for expiry", self._sweep_at))
        # A renewal waits for a checkpoint, a ReadIndex round and an expiry at most.
        seconds = 3 * replica.limits.request_timeout + DEADLINE_SECONDS
        if self._renewing:
            report.wait(Wait(self, "a renewal holds its leases", next(iter(self._renewing)), seconds))
        if self._log_wait_starts:
            report.wait(Wait(self, "a renewal waits for the log", self._log_wait_starts[0], seconds))
        if report.is_audit and not replica.requests.pending_proposals:
            report.counter(self, "_expiring", len(self._expiring), 0)
        if report.expects_idle and replica.is_leader:
            now = self._clock.monotonic()
            overdue = [
                lease for lease in replica.machine.lessor if (self._deadlines.get(lease.id) or now) <= now
            ]
            if overdue:
                what = "the list of leases that are overdue or have no deadline"
                report.leftover(self, what, [lease.id for lease in overdue], about=overdue[0])


def _ttl_after_election(lease: Lease) -> int:
    """Return the seconds from which a new leader resumes a lease: its checkpoint, or else its full TTL."""
    return lease.remaining or lease.ttl


def _ended_lease(entry: Entry) -> int:
    """Return the ID of the lease that an entry revokes or expires, or 0."""
    data = entry.data
    if entry.kind != EntryKind.NORMAL or len(data) < HEADER.size:
        return 0
    kind = data[0]
    payload = data[HEADER.size :]
    try:
        if kind == Command.AS_USER:
            _, kind, payload = unwrap(payload)
        if kind not in _ENDS_LEASE:
            return 0
        request_class = rpc.LeaseRevokeRequest if kind == Command.LEASE_REVOKE else internal.LeaseExpire
        return request_class.FromString(payload).ID
    except (RpcError, DecodeError):  # applying it fails in the same way
        return 0


async def _wait_read_index(start: Callable[[Callable[[RpcError | None], None]], None]) -> None:
    """Wait for the ReadIndex round that ``start`` requests. Raises ``RpcError`` on timeout."""
    finished = trio.Event()
    errors: list[RpcError] = []

    def done(error: RpcError | None) -> None:
        if error is not None:
            errors.append(error)
        finished.set()

    start(done)
    await finished.wait()
    if errors:
        raise errors[0].fresh()
