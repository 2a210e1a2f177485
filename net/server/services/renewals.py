"""Authorize lease renewals and forward them to the leader.

The renewals of one scheduler iteration share a call to the leader and a ReadIndex round, and many such calls
are in flight. The leader protects a lease from the arrival of that call (``net.background.lease_expiry``). A
renewal that needs the log is then repeated alone.

The two kinds of calls have separate windows, so a renewal never waits behind one that needs the log. While a
window is full, renewals queue here and their connections take turns.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Final, TypeAlias

import msgspec
import trio
from google.protobuf.message import DecodeError

from tercet.core import rpc_errors
from tercet.core.auth.authorize import require_leases
from tercet.core.auth.values import Identity
from tercet.core.mvcc.incremental import PAGE_KEYS, Steps
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.background import lease_expiry
from tercet.net.common.fairness import FairQueue, Shares
from tercet.net.common.wakeup import Waker
from tercet.net.common.work import WorkReport
from tercet.net.config.member_config import SharedLimits
from tercet.net.connections.handler_errors import status_of
from tercet.net.replica.replica import Replica
from tercet.net.server.auth.authenticator import Authenticator
from tercet.net.world import World

from ..loopback_call import CallbackCall
from ..pipeline import RequestBatch
from ..read_scheduler import ReadScheduler
from .base import ResponseWriter
from .leader_forwarding import LeaderCalls

#: With this many calls in flight, renewals are collected for ``_COLLECT_SECONDS`` unless they fill a call.
#: Otherwise a client that sends them one by one would start thousands of calls during an election.
_CALLS_BEFORE_COLLECTING: Final = 32
_COLLECT_SECONDS: Final = 0.01  # Fixed: it only delays a renewal.
#: The permissions for a lease with more keys are checked apart, so that they delay no smaller lease.
_FEW_KEYS: Final = 100

_parse_request: Final = rpc.LeaseKeepAliveRequest.FromString


class _Progress(msgspec.Struct):
    """The results of one ``RequestBatch``, by position."""

    batch: RequestBatch
    ids: list[int]
    ttls: list[int]
    unsettled: int  # requests that have neither a TTL nor an error
    failed_at: int  # the position of the first request that failed; their number if none did
    error: RpcError | None  # of that request

    @property
    def party(self) -> object:
        """The key under which the shared limits count these requests."""
        return self.batch.client.party

    def record_error(self, position: int, error: RpcError) -> None:
        """Keep the error of the earliest request, because the stream ends there."""
        if position < self.failed_at:
            self.failed_at = position
            self.error = error


#: Some requests of a batch, by their ascending positions.
_Part: TypeAlias = tuple[_Progress, Sequence[int]]


class Renewals:
    """The renewals in progress on one member. ``run`` must be running while they are served."""

    PENDING_WORK = ("_queue", "_singles", "_pending", "_calls", "_single_calls")

    def __init__(
        self, world: World, replica: Replica, responses: ResponseWriter, authenticator: Authenticator,
        leader: LeaderCalls, read_scheduler: ReadScheduler, limits: SharedLimits,
    ) -> None:  # fmt: skip
        """Create empty queues. A change of leader wakes ``run``, because it opens new windows.

        Args:
            limits: ``peer_calls`` is the size of each window, in calls. ``pending_renewals`` bounds the
                renewals in the queues and in calls together.
        """
        self._world = world
        self._replica = replica
        self._responses = responses
        self._authenticator = authenticator
        self._leader = leader
        self._read_scheduler = read_scheduler
        self._window = limits.peer_calls
        self._pending_max = limits.pending_renewals
        self._queue = FairQueue[_Part]()  # authorized, but not forwarded yet
        self._singles = FairQueue[tuple[_Progress, int]]()  # to be repeated alone
        self._pending = Shares()  # renewals in either queue or in a call
        # The calls in flight, by the leader at their start. Calls to a former leader may wait for an
        # election timeout, and must not fill the window of its successor.
        self._calls: Counter[int] = Counter()
        self._single_calls: Counter[int] = Counter()
        self._waker = Waker()
        replica.on_soft_state.append(lambda _: self._wake_if_ready())
        self._reused_response = rpc.LeaseKeepAliveResponse()  # faster than a new message

    def start(self, batch: RequestBatch) -> None:
        """Serve a batch of ``LeaseKeepAliveRequest``. Raises ``RpcError`` if its token is invalid."""
        ids: list[int] = []
        decode_error = None
        try:
            for message in batch.messages:
                ids.append(_parse_request(message).ID)
        except DecodeError as error:
            if not ids:
                raise
            # The requests before the malformed one are served, and then the stream fails.
            decode_error = status_of(self._world.probe, error)
        count = len(ids)
        progress = _Progress(
            batch, ids, ttls=[0] * count, unsettled=count, failed_at=count, error=decode_error
        )
        if self._replica.machine.auth.enabled:
            self._start_authorizing(progress, self._authenticator.identify(batch))
        else:
            self._enqueue(progress, range(count))

    def _start_authorizing(self, progress: _Progress, user: Identity) -> None:
        """Start the permission checks as jobs of the read scheduler. Leases with many keys get their own."""
        batch = progress.batch
        lessor = self._replica.machine.lessor
        with_few_keys: list[int] = []
        with_many_keys: list[int] = []
        for position, lease in enumerate(map(lessor.get, progress.ids)):
            if lease is not None and len(lease.keys) > _FEW_KEYS:
                with_many_keys.append(position)
            else:
                with_few_keys.append(position)

        def fail_batch(call: CallbackCall) -> None:
            batch.complete((), call.error)

        if with_few_keys:
            # The scheduler runs the jobs of one client in order. A ``CallbackCall`` is a client of its own,
            # so this job does not wait behind the stream's leases with many keys.
            call = CallbackCall(b"", batch.metadata, fail_batch)
            self._read_scheduler.start(call, self._authorize(progress, with_few_keys, user), lambda _: None)
        if with_many_keys:
            self._read_scheduler.enqueue(
                batch, self._authorize(progress, with_many_keys, user), lambda _: None
            )

    def _authorize(self, progress: _Progress, positions: list[int], user: Identity) -> Steps[None]:
        """Check each lease, and queue the permitted ones at the end of each step.

        The first denial also fails all later ``positions``, because the stream ends at its first error.
        """
        permitted: list[int] = []
        checked_in_step = 0  # leases and keys
        for index, position in enumerate(positions):
            if progress.batch.responded:
                return
            machine = self._replica.machine
            lease_id = progress.ids[position]
            try:
                identity = self._authenticator.renew(user, progress.batch)
                groups = machine.guarded_groups
                yield from require_leases(machine.auth, identity, (lease_id,), machine.lessor, groups)
            except RpcError as error:
                self._fail(progress, positions[index:], error)
                break
            permitted.append(position)
            # A snapshot may have replaced and closed ``machine`` between the steps of that check.
            lease = self._replica.machine.lessor.get(lease_id)
            checked_in_step += 1 + (0 if lease is None else len(lease.keys))
            if checked_in_step >= PAGE_KEYS:
                self._enqueue(progress, permitted)
                permitted = []
                checked_in_step = 0
                yield
        if permitted:
            self._enqueue(progress, permitted)

    def _enqueue(self, progress: _Progress, positions: Sequence[int]) -> None:
        """Queue authorized renewals for the leader, or fail them if their connection has too many pending."""
        if not self._pending.admits(progress.party, self._pending_max):
            self._fail(progress, positions, rpc_errors.TOO_MANY_REQUESTS)
            return
        self._pending.add(progress.party, len(positions))
        self._queue.append(progress.party, (progress, positions))
        self._wake_if_ready()

    def _can_forward_batch(self) -> bool:
        return bool(self._queue) and self._calls[self._replica.leader_id] < self._window

    def _can_forward_single(self) -> bool:
        return bool(self._singles) and self._single_calls[self._replica.leader_id] < self._window

    def _wake_if_ready(self) -> None:
        if self._can_forward_batch() or self._can_forward_single():
            self._waker.wake()

    async def run(self) -> None:
        """Forward the queued renewals, with one batched call per scheduler iteration, until cancelled."""
        while True:
            if self._can_forward_batch() or self._can_forward_single():
                await trio.lowlevel.checkpoint()
            else:
                await self._waker.sleep()
            self._forward_singles()
            if self._can_forward_batch():
                self._forward_batch()
                # With many calls in flight, let renewals accumulate, so that the next call carries more.
                if self._calls.total() >= _CALLS_BEFORE_COLLECTING and not self._queue:
                    await self._world.clock.sleep(_COLLECT_SECONDS)

    def _forward_batch(self) -> None:
        """Send up to ``RENEWALS_PER_BATCH`` queued renewals to the leader in one call."""
        parts: list[_Part] = []
        ids: list[int] = []
        while self._queue and len(ids) < lease_expiry.RENEWALS_PER_BATCH:
            room = lease_expiry.RENEWALS_PER_BATCH - len(ids)
            progress, positions = self._queue.popleft()
            if len(positions) > room:  # the rest goes into a later call
                self._queue.appendleft(progress.party, (progress, positions[room:]))
                positions = positions[:room]
            parts.append((progress, positions))
            for position in positions:
                ids.append(progress.ids[position])
        leader_id = self._replica.leader_id
        self._calls[leader_id] += 1
        done = partial(self._on_batch_response, leader_id, parts)
        self._leader.forward("lease/renew-batch", msgspec.msgpack.encode(ids), done)

    def _on_batch_response(self, leader_id: int, parts: list[_Part], response: bytes | RpcError) -> None:
        """Handle the leader's response to ``_forward_batch``."""
        self._calls[leader_id] -= 1
        if isinstance(response, bytes):
            self._record_ttls(parts, msgspec.msgpack.decode(response, type=list[int | None]))
        else:
            for progress, positions in parts:
                self._pending.add(progress.party, -len(positions))
                self._fail(progress, positions, response)
        self._wake_if_ready()

    def _record_ttls(self, parts: list[_Part], results: list[int | None]) -> None:
        """Store the TTLs, one per renewal of ``parts``. None means that it must be repeated alone."""
        ttls = iter(results)
        for progress, positions in parts:
            renewed = len(positions)
            for position in positions:
                ttl = next(ttls)
                if ttl is None:
                    self._singles.append(progress.party, (progress, position))
                    renewed -= 1
                else:
                    progress.ttls[position] = ttl
            self._pending.add(progress.party, -renewed)
            self._count_results(progress, renewed)

    def _forward_singles(self) -> None:
        """Send the renewals that need a call of their own, as many as their window allows."""
        leader_id = self._replica.leader_id
        room = self._window - self._single_calls[leader_id]
        for _ in range(min(len(self._singles), room)):
            progress, position = self._singles.popleft()
            # The stream has ended, or will end at an earlier request that has failed.
            is_response_unneeded = progress.batch.responded or position > progress.failed_at
            if is_response_unneeded:
                self._pending.add(progress.party, -1)
                self._count_results(progress, 1)
                continue
            self._single_calls[leader_id] += 1
            done = partial(self._on_single_response, leader_id, progress, position)
            self._leader.forward("lease/renew", progress.batch.messages[position], done)

    def _on_single_response(
        self, leader_id: int, progress: _Progress, position: int, response: bytes | RpcError
    ) -> None:
        """Handle the leader's response to a renewal that was sent alone."""
        self._single_calls[leader_id] -= 1
        self._pending.add(progress.party, -1)
        if isinstance(response, RpcError):
            progress.record_error(position, response)
        else:
            progress.ttls[position] = rpc.LeaseKeepAliveResponse.FromString(response).TTL
        self._count_results(progress, 1)
        self._wake_if_ready()

    def _fail(self, progress: _Progress, positions: Sequence[int], error: RpcError) -> None:
        progress.record_error(positions[0], error)
        self._count_results(progress, len(positions))

    def _count_results(self, progress: _Progress, count: int) -> None:
        """Record that ``count`` more requests have a result. After the last one, complete the batch."""
        progress.unsettled -= count
        if progress.unsettled or progress.batch.responded:
            return
        header = self._responses.header(self._replica.machine.revision)
        response = self._reused_response
        responses = []
        for position in range(progress.failed_at):
            response.ID = progress.ids[position]
            response.TTL = progress.ttls[position]
            responses.append(header + response.SerializeToString())
        progress.batch.complete(responses, progress.error)

    def report_work(self, report: WorkReport) -> None:
        """Report the renewals on their way to the leader."""
        for queue, calls in ((self._queue, self._calls), (self._singles, self._single_calls)):
            if queue and calls[self._replica.leader_id] < self._window:
                report.queue(self, "renewals are queued", queue, self._waker.task)
        if report.is_audit:
            batches = self._calls.total()
            singles = self._single_calls.total()
            report.counter(self, "_calls + _single_calls", batches + singles, report.tasks_of(self._leader))
            if not batches:
                queued = sum(len(positions) for _, positions in self._queue) + len(self._singles)
                report.counter(self, "_pending", self._pending.total, queued + singles)
