"""The KV service: linearizable or serializable reads, and writes through the log.

Stateless validation happens here, as in etcd before authentication; the rest happens when the entry is
applied. The client's request bytes enter the log unchanged. Except for Compact, the handlers are callbacks
(``declare.CALLBACKS``).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import TypeAlias

from tercet.core.auth.authorize import check_delete as check_delete_permission
from tercet.core.auth.authorize import check_keys, check_user, end_to_check, narrow_empty_ranges, require_txn
from tercet.core.auth.values import READ
from tercet.core.machine import ApplyResult, Command, Machine
from tercet.core.mvcc.incremental import Pace, Steps, run_first_step
from tercet.core.mvcc.validate import check_delete, check_put, check_range, check_txn
from tercet.core.rpc_errors import AUTH_OLD_REVISION, RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.auth.authenticator import Authenticator, as_user
from tercet.net.node.future import wait_for
from tercet.net.parts import MemberParts

from ...call import UnaryCall
from ...storage.quota import Quota, put_cost, txn_cost
from ...telemetry.metrics import histogram_of
from ...world import World
from ..read_scheduler import ReadScheduler
from .base import ResponseWriter
from .caller import Caller, Reply
from .declare import Access, callback, unary
from .write_queue import KEPT_VALUE_BYTES, WriteQueue
from .write_responses import WriteResponses

__all__ = ["KvService"]

#: Of a read-only transaction, which can repeat a range and so be thousands of times larger than the store.
TXN_RESPONSE_BYTES_MAX = 64 << 20

#: A valid transaction, its estimated cost in bytes if it can write (else None), its number of puts with
#: ``ignore_value``, and whether it has empty ranges that must be authorized first
#: (``authorize.end_to_check``).
_CheckedTxn: TypeAlias = tuple[rpc.TxnRequest, int | None, int, bool]

_parse_range = rpc.RangeRequest.FromString
_parse_put = rpc.PutRequest.FromString
_PUT, _TXN = int(Command.PUT), int(Command.TXN)  # an Enum member lookup costs 0.1 µs


class KvService:
    """``etcdserverpb.KV`` of one member. ``max_txn_ops`` limits each list in a transaction."""

    def __init__(
        self,
        parts: MemberParts,
        responses: ResponseWriter,
        authenticator: Authenticator,
        quota: Quota,
        read_scheduler: ReadScheduler,
        write_queue: WriteQueue,
        write_responses: WriteResponses,
        *,
        max_txn_ops: int,
        world: World,
    ) -> None:
        self._now = world.clock.monotonic
        self._range_seconds = {
            success: histogram_of(
                world.probe, "etcd_server_range_duration_seconds", success=str(success).lower()
            )
            for success in (True, False)
        }
        self._read_scheduler = read_scheduler
        self._write_queue = write_queue
        self._quota = quota
        self._node = parts.node
        self._committer = parts.committer
        self._responses = responses
        self._authenticator = authenticator
        #: etcd 3.4 rejects an invalid token also while auth is disabled.
        self._always_authenticates = not authenticator.behavior.ignores_unneeded_token
        self._max_txn_ops = max_txn_ops
        self._finish = write_responses.finish
        self._resume = responses.resume

    @callback("/etcdserverpb.KV/Range", access=Access.BY_REQUEST, on_learner=True)
    def range(self, call: UnaryCall) -> None:
        """Read a range from local state, after ReadIndex unless the request is serializable."""
        request = _parse_range(call.message)
        if error := check_range(request):
            raise error.with_traceback(None)
        if request.serializable:
            self._read(call, request)
        elif self._node.is_learner:
            raise self._authenticator.behavior.learner_error.with_traceback(None)
        else:
            self._node.read_index(partial(self._resume, call, self._read, (request,)), call.deadline)

    @callback("/etcdserverpb.KV/Put", access=Access.BY_REQUEST)
    def put(self, call: UnaryCall) -> None:
        """Write one key."""
        request = _parse_put(call.message)
        if error := check_put(request):
            raise error.with_traceback(None)
        self._write(call, _PUT, put_cost(request) if self._quota.near_limit else 0, request.ignore_value)

    @callback("/etcdserverpb.KV/DeleteRange", access=Access.BY_REQUEST)
    def delete_range(self, call: UnaryCall) -> None:
        """Delete a key or a range."""
        request = rpc.DeleteRangeRequest.FromString(call.message)
        if error := check_delete(request):
            raise error.with_traceback(None)
        if end_to_check(request.key, request.range_end) != request.range_end:
            request.range_end = b""
            user = self._authenticator.identify(call)
            self._authenticator.require(user, partial(check_delete_permission, request=request))
        self._write(call, Command.DELETE_RANGE, 0, 0)

    @callback("/etcdserverpb.KV/Txn", access=Access.BY_REQUEST)
    def txn(self, call: UnaryCall) -> None:
        """Run a transaction. A large one is validated in steps, and only for an authenticated caller."""
        checked = run_first_step(self._check_txn(call))
        if isinstance(checked, tuple):
            self._run_txn(call, checked)
        else:  # start again later, because a parsed request takes many times the memory of its bytes
            self._authenticator.require(self._authenticator.identify(call), check_user)
            self._read_scheduler.enqueue(call, self._check_txn(call), partial(self._run_txn, call))

    @unary("/etcdserverpb.KV/Compact", access=Access.ADMIN)
    async def compact(self, request: rpc.CompactionRequest, caller: Caller) -> Reply:
        """Respond once the compaction is applied or, if ``physical`` is set, once the rows are deleted."""
        reply = await caller.propose_as_user(Command.COMPACTION, caller.call.message)
        if request.physical:
            await wait_for(self._committer.when_compacted)
        return reply

    def _check_txn(self, call: UnaryCall) -> Steps[_CheckedTxn]:
        request = rpc.TxnRequest.FromString(call.message)
        cost = None
        summary = yield from check_txn(request, self._max_txn_ops)
        if summary.can_write:
            cost = (yield from txn_cost(request, Pace())) if self._quota.near_limit else 0
        narrowed = self._node.machine.auth.enabled and (yield from narrow_empty_ranges(request, Pace()))
        return request, cost, summary.kept_values, narrowed

    def _run_txn(self, call: UnaryCall, checked: _CheckedTxn) -> None:
        """Propose a transaction. A read-only one bypasses the log."""
        request, cost, kept_values, narrowed = checked
        if narrowed:
            machine = self._node.machine
            steps = require_txn(machine.auth, self._authenticator.identify(call), request, machine.lessor)
            self._read_scheduler.enqueue(
                call, steps, lambda _: self._run_txn(call, (request, cost, kept_values, False))
            )
        elif cost is not None:
            self._write(call, _TXN, cost, kept_values)
        elif _is_serializable(request):
            self._reply_incrementally(call, partial(self._read_txn, call), TXN_RESPONSE_BYTES_MAX)
        else:
            read = (partial(self._read_txn, call), TXN_RESPONSE_BYTES_MAX)
            self._node.read_index(partial(self._resume, call, self._reply_incrementally, read), call.deadline)

    def _write(self, call: UnaryCall, kind: int, cost: int, kept_values: int) -> None:
        """Propose a write now, or when it is its turn.

        Args:
            cost: For the quota; 0 skips that check.
            kept_values: Its number of puts with ``ignore_value``.
        """
        queue = self._write_queue
        size = len(call.message) + kept_values * KEPT_VALUE_BYTES
        queue.credit -= size
        if queue.credit >= 0 or queue.admits(size):
            self._propose(kind, cost, kept_values, call, call.deadline)
        else:
            self._authenticator.require(self._authenticator.identify(call), check_user)
            queue.enqueue(call, partial(self._propose, kind, cost, kept_values))

    def _propose(
        self, kind: int, cost: int, kept_values: int, call: UnaryCall, deadline: float | None
    ) -> None:
        if cost and self._quota.reject_if_full(cost, partial(self._finish, call)):
            return
        payload = call.message
        if self._node.machine.auth.enabled or self._always_authenticates:
            kind, payload = as_user(self._authenticator.identify(call), kind, payload)
        if kept_values:
            done = partial(self._release_and_finish, self._write_queue.reserve(kept_values), call)
        else:
            done = partial(self._finish, call)
        self._node.propose(kind, payload, done, deadline, call.client)

    def _release_and_finish(
        self, release: Callable[[], None], call: UnaryCall, outcome: ApplyResult | RpcError
    ) -> None:
        release()
        self._finish(call, outcome)

    def _read_txn(self, call: UnaryCall, machine: Machine) -> Steps[tuple[int, list[bytes]]]:
        request = rpc.TxnRequest.FromString(call.message)
        if (version := machine.auth.active_revision) or self._always_authenticates:
            yield from require_txn(machine.auth, self._authenticator.identify(call), request, machine.lessor)
            if machine.auth.active_revision != version:  # the check ended with a pause
                raise AUTH_OLD_REVISION.with_traceback(None)
        return (yield from machine.read_txn(request))

    def _authorize_range(self, call: UnaryCall, request: rpc.RangeRequest) -> None:
        end = end_to_check(request.key, request.range_end)
        if error := check_keys(
            self._node.machine.auth, self._authenticator.identify(call), request.key, end, READ
        ):
            raise error.with_traceback(None)

    def _read(self, call: UnaryCall, request: rpc.RangeRequest) -> None:
        """Respond from the current state: inline for a small range, otherwise through the scheduler."""
        machine = self._node.machine
        if machine.auth.enabled or self._always_authenticates:
            self._authorize_range(call, request)
        if (request.range_end and machine.range_is_long(request)) or self._read_scheduler.is_full(call):
            self._reply_incrementally(call, partial(self._timed_range, call, request))
        else:
            started = self._now()
            try:
                revision, body = machine.range(request)
            except RpcError as error:
                self._range_seconds[False].observe(self._now() - started)
                call.fail(error.code, error.message)
            else:
                self._range_seconds[True].observe(self._read_scheduler.charge(started, len(body)))
                self._responses.reply(call, revision, body)

    def _timed_range(
        self, call: UnaryCall, request: rpc.RangeRequest, machine: Machine
    ) -> Steps[tuple[int, list[bytes]]]:
        """Read a range, in pages if it is long. Its duration includes the pauses between them."""
        # A client that reads slowly can delay this step until long after it has lost its permission.
        if machine.auth.enabled:
            self._authorize_range(call, request)
        started = self._now()
        try:
            if machine.range_is_long(request):
                revision, parts = yield from machine.range_in_pages(request)
            else:
                revision, body = machine.range(request)
                parts = [body]
        except RpcError:
            self._range_seconds[False].observe(self._now() - started)
            raise
        self._range_seconds[True].observe(self._now() - started)
        return revision, parts

    def _reply_incrementally(
        self,
        call: UnaryCall,
        begin: Callable[[Machine], Steps[tuple[int, list[bytes]]]],
        bytes_max: float = inf,
    ) -> None:
        self._read_scheduler.start_read(
            call, lambda: self._node.machine, begin, self._responses.reply_in_parts, bytes_max
        )


def _is_serializable(request: rpc.TxnRequest) -> bool:
    """Return whether all operations are serializable ranges. Any other operation has an empty range."""
    return all(each.request_range.serializable for each in request.success[:] + request.failure[:])
