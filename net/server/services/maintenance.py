"""The Maintenance service: status, alarms, hashes, snapshots, leadership transfer."""

from __future__ import annotations

import errno
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from tercet.core import rpc_errors
from tercet.core.auth.authorize import check_admin
from tercet.core.machine import Command, Machine
from tercet.core.members import NO_CLIENT_PORT
from tercet.core.mvcc.hashing import hash_in_pages
from tercet.core.mvcc.incremental import Steps
from tercet.core.mvcc.validate import check_compaction
from tercet.core.rpc_errors import RpcError, RpcRejected, RpcUnknown, Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import FORWARD_TRANSFER
from tercet.net.common.wakeup import Waker
from tercet.net.common.work import WorkReport
from tercet.net.replica.future import Future
from tercet.net.server.parts import MemberParts

from ...config.member_config import MemberConfig
from ...storage.defrag_schedule import DefragSchedule
from ...storage.defrag_turns import DefragTurns
from ...storage.quota import DEFAULT_QUOTA_BYTES, Quota
from ...world import World
from .caller import Caller, Reply
from .declare import Access, unary

_SERVICE = "/etcdserverpb.Maintenance/"
_EXHAUSTED: Final = (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE)
TRANSFER_POLL_SECONDS: Final = 0.01
TRANSFER_TOO_LONG: Final = RpcUnknown(
    Status.UNKNOWN, "etcdserver: request timed out, leader transfer took too long"
)


class MaintenanceService:
    """``etcdserverpb.Maintenance`` of one member. See also ``downgrade`` and ``snapshots``."""

    COMPONENTS = ("_turns",)
    PENDING_WORK = ("_defragmented",)

    def __init__(
        self,
        world: World,
        parts: MemberParts,
        config: MemberConfig,
        quota: Quota,
        on_defragment: Callable[[bool], None],
    ) -> None:
        """Create the service, and update the schedule of defragmentations after each backend commit.

        Args:
            on_defragment: Gets True when a requested defragmentation starts, and False when it ends.
        """
        self._world = world
        self._replica = parts.replica
        self._parts = parts
        self._config = config
        self._behavior = config.behavior
        self._on_defragment = on_defragment
        self._defragmented: Future[None] | None = None  # the calls that the next defragmentation serves
        self._waker = Waker()  # wakes ``run``
        self._schedule = DefragSchedule(world, parts.committer, quota, is_enabled=config.auto_defrag)
        self._turns = DefragTurns(world.clock, parts.replica, parts.peer_calls, self._schedule)
        self._turn_request_scope = trio.CancelScope()  # of the latest request for a turn
        parts.committer.on_commit.append(self._update_schedule)

    @unary(_SERVICE + "Status", access=Access.USER_SINCE_3_5, on_learner=True)
    async def status(self, request: rpc.StatusRequest, caller: Caller) -> rpc.StatusResponse:
        """Respond with this member's local status. No leader is required."""
        replica = self._replica
        machine = replica.machine
        errors = [] if replica.durable_leader_id else ["etcdserver: no leader"]
        # Older releases of etcd end the text of an alarm with a space.
        suffix = "" if self._behavior.trimmed_alarm_text else " "
        errors += [f"memberID:{alarm.member} alarm:{alarm.name}{suffix}" for alarm in machine.alarms]
        size, size_in_use = self._parts.database_size()
        response = rpc.StatusResponse(
            version=self._config.reported_version,
            dbSize=size,
            leader=replica.durable_leader_id,
            raftIndex=replica.commit_index,
            raftTerm=replica.durable_term,
            raftAppliedIndex=replica.applied_index,
            errors=errors,
            dbSizeInUse=size_in_use,
            isLearner=replica.is_learner,
        )
        if self._behavior.storage_fields:
            response.storageVersion = machine.cluster_version
            response.dbSizeQuota = self._config.quota_backend_bytes or DEFAULT_QUOTA_BYTES
            response.downgradeInfo.enabled = bool(machine.downgrade)
            response.downgradeInfo.targetVersion = machine.downgrade
        return response

    @unary(_SERVICE + "Alarm", access=Access.USER)
    async def alarm(self, request: rpc.AlarmRequest, caller: Caller) -> Reply:
        """List alarms, or raise or disarm one, which needs the root role. Reads also go through the log."""
        if request.action != rpc.AlarmRequest.GET:
            await caller.require(check_admin)
        applied = await caller.propose(Command.ALARM, caller.call.message)
        return applied if self._behavior.alarm_header else Reply(None, applied.parts)

    @unary(_SERVICE + "Defragment", access=Access.ADMIN_PLAIN_ERRORS, on_learner=True, may_block=True)
    async def defragment(self, request: rpc.DefragmentRequest, caller: Caller) -> Reply:
        """Reclaim free space in this member's database without blocking reads or writes."""
        if self._defragmented is None:  # otherwise this call shares the next defragmentation
            self._defragmented = Future()
        finished = self._defragmented
        # Do not wait for an automatic defragmentation's turn. That takes seconds while a member is down.
        self._turn_request_scope.cancel()
        self._waker.wake()
        await finished.wait()
        return Reply(None)

    async def run(self) -> None:
        """Defragment on request and on schedule, until cancelled.

        The work runs in this task, because a client that gives up must not interrupt a commit.
        """
        while True:
            if self._defragmented is not None:
                finished = self._defragmented
                self._defragmented = None
                finished.set(await self._defragment_on_request())
            elif await self._wait_until_due() and await self._request_turn():
                await self._defragment(is_automatic=True)

    def _update_schedule(self) -> None:
        if self._schedule.update():
            self._waker.wake()

    async def _wait_until_due(self) -> bool:
        """Sleep until woken or until an automatic defragmentation is due. Return whether it should start.

        The caller must still request a turn, because the members defragment one at a time.
        """
        clock = self._world.clock
        self._schedule.update()
        if self._schedule.due is None:
            await self._waker.sleep()
            return False
        with clock.timeout(max(0.0, self._schedule.due - clock.monotonic())) as timer:
            await self._waker.sleep()
        if not timer.cancelled_caught:  # woken before it was due
            return False
        return self._schedule.take()

    async def _request_turn(self) -> bool:
        """Return whether an automatic defragmentation may start. A requested one takes precedence."""
        if self._defragmented is not None:
            return False
        self._turn_request_scope = trio.CancelScope()
        with self._turn_request_scope:
            return await self._turns.is_next()
        return False  # cancelled by ``defragment``

    async def _defragment_on_request(self) -> RpcError | None:
        self._on_defragment(True)
        try:
            return await self._defragment(is_automatic=False)
        finally:
            self._on_defragment(False)

    async def _defragment(self, *, is_automatic: bool) -> RpcError | None:
        """Defragment the backend, with log lines and metrics. Return the error, or None on success."""
        clock = self._world.clock
        probe = self._world.probe
        started = clock.monotonic()
        size, size_in_use = self._parts.database_size()
        probe.log("info", "starting defragment", db_size_bytes=size, automatic=is_automatic)
        probe.gauge("etcd_disk_defrag_inflight", 1.0)
        # The log grows during the copy, and a full disk stops the member. An automatic defragmentation must
        # therefore leave room on the disk. An operator who requests one may take that risk.
        spare_bytes = 0
        if is_automatic:
            spare_bytes = self._config.wal_segment_bytes + size_in_use // 2
        try:
            with self._turns.busy():
                await self._parts.committer.defragment(spare_bytes=spare_bytes)
        except OSError as error:
            self._schedule.record(clock.monotonic() - started, has_failed=True)
            probe.log("warn", "failed to defragment", error=str(error))
            return _defragmentation_error(error)
        finally:
            probe.gauge("etcd_disk_defrag_inflight", 0.0)
        seconds = clock.monotonic() - started
        size, _ = self._parts.database_size()
        self._schedule.record(seconds, has_failed=False)
        probe.observe("etcd_disk_backend_defrag_duration_seconds", seconds)
        probe.log("info", "finished defragment", db_size_bytes=size, took=f"{seconds:.3f}s")
        return None

    @unary(_SERVICE + "HashKV", access=Access.ADMIN_PLAIN_ERRORS)
    async def hash_kv(self, request: rpc.HashKVRequest, caller: Caller) -> Reply:
        """Hash the key history up to a revision. The result equals etcd's."""
        clock = self._world.clock
        started = clock.monotonic()
        reply = await caller.read(partial(self._hash_history, request.revision))
        self._world.probe.observe("etcd_mvcc_hash_rev_duration_seconds", clock.monotonic() - started)
        return reply

    def _hash_history(self, revision: int, machine: Machine) -> Steps[Reply]:
        """Hash the history up to ``revision`` (0: the newest). Raises ``RpcError`` if it is not stored."""
        store = machine.store
        newest = store.revision
        compacted = store.compacted
        is_allowed_at_compaction = revision == compacted and self._behavior.hash_at_compaction
        if revision > 0 and not is_allowed_at_compaction:
            error = check_compaction(revision, compacted, newest)
            if error is not None:
                raise error.fresh()
        with self._parts.replica.integrity.failing_request_on_damage():
            hashed = yield from hash_in_pages(store, revision or newest)
        response = rpc.HashKVResponse(hash=hashed, compact_revision=compacted)
        if self._behavior.storage_fields:
            response.hash_revision = revision or newest
        return Reply(newest, [response.SerializeToString()])

    @unary(_SERVICE + "MoveLeader", access=Access.ADMIN_PLAIN_ERRORS, may_block=True)
    async def move_leader(self, request: rpc.MoveLeaderRequest, caller: Caller) -> Reply:
        """Transfer leadership to a voter. A transfer to the leader succeeds immediately.

        As in etcd, a follower rejects the request, unless the client sets ``FORWARD_TRANSFER`` or the leader
        has no client port.
        """
        replica = self._replica
        clock = self._world.clock
        target = request.targetID
        may_forward = caller.call.metadata.get(FORWARD_TRANSFER) == "true"
        if not replica.is_leader:
            leader = replica.machine.members.get(replica.leader_id)
            if not may_forward and (leader is None or leader.client_urls != NO_CLIENT_PORT):
                raise rpc_errors.NOT_LEADER.fresh()
        if may_forward or not replica.is_leader:
            await caller.read_index()  # an isolated member may take the target for the leader
        voters = {voter.id for voter in replica.machine.members.voters()}
        successors = voters - {replica.leader_id} if may_forward and not target else voters & {target}
        if not successors:
            raise rpc_errors.BAD_LEADER_TRANSFEREE.fresh()
        if replica.leader_id not in successors:
            replica.transfer_leadership(target)
            with clock.timeout(self._config.request_timeout):
                while replica.leader_id not in successors:
                    await clock.sleep(TRANSFER_POLL_SECONDS)
            if replica.leader_id not in successors:
                raise TRANSFER_TOO_LONG.fresh()
        return Reply(None)

    def report_work(self, report: WorkReport) -> None:
        """Report a requested defragmentation."""
        report.queue(self, "a defragmentation is requested", self._defragmented is not None, self._waker.task)


def _defragmentation_error(error: OSError) -> RpcError:
    code = Status.RESOURCE_EXHAUSTED if error.errno in _EXHAUSTED else Status.UNKNOWN
    return RpcRejected(code, f"etcdserver: defragmentation failed and changed nothing: {error.strerror}")
