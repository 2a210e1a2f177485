"""The Machines service: calls to user-defined state machines.

Stateless validation happens here, which keeps invalid calls out of the log; the state machine checks the rest
at apply time. A call waits briefly if some member has not yet registered the state machine, as during
startup.

Concurrent ``CallMany`` requests share a log entry, even if they come from different clients.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import islice

import trio

from tercet.core.auth.authorize import check_call
from tercet.core.auth.store import AuthStore
from tercet.core.auth.values import READ, Identity
from tercet.core.machine import ApplyResult, Command
from tercet.core.mvcc.incremental import Steps
from tercet.core.rpc_errors import MACHINE_CHANGED, RpcError, RpcRejected, Status
from tercet.core.statemachine.batch import CALLS_MAX, count_calls
from tercet.core.statemachine.registry import UnsupportedByMembers
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.core.wire.varint import encode_varint
from tercet.net.auth.authenticator import Authenticator
from tercet.net.background.state_machines import log_incidents
from tercet.net.storage.quota import Quota
from tercet.net.world import World

from ..call import UnaryCall, UnaryHandler
from ..read_scheduler import ReadScheduler
from .base import Member, ResponseWriter

__all__ = ["MachineService"]

#: How long a call waits for all members to support the state machine, and the polling interval.
WAIT_SECONDS = 2.0
_POLL_SECONDS = 0.05
#: Limit on the expected response size of a shared entry, because every member computes all of it at once.
RESPONSE_BYTES = 256 << 10
_VERSION_FIELD = b"\x78"  # tag in ``CallRequest``; appended last, so it overrides the client's value
_NO_TIME = b"\x60\x00"  # likewise: only the leader assigns the time
_NO_SESSIONS = RpcRejected(
    Status.UNIMPLEMENTED, "client sessions require apply version 3: upgrade all members"
)


class _Batch:
    """Requests that share one log entry."""

    def __init__(self, finish: Callable[[_Batch, ApplyResult | RpcError], None]) -> None:
        self.requests: list[tuple[UnaryCall, int]] = []  # each with its number of ``Calls`` messages
        self.calls = 0
        self._finish = finish

    def __call__(self, outcome: ApplyResult | RpcError) -> None:
        """Complete the requests with the entry's result."""
        self._finish(self, outcome)

    def join(self, call: UnaryCall, groups: int, calls: int) -> None:
        self.requests.append((call, groups))
        self.calls += calls


class MachineService:
    """``tercetpb.Machines`` of one member."""

    def __init__(
        self,
        world: World,
        member: Member,
        responses: ResponseWriter,
        authenticator: Authenticator,
        quota: Quota,
        read_scheduler: ReadScheduler,
    ) -> None:
        self._world = world
        self._clock = world.clock
        self._member = member
        self._responses = responses
        self._authenticator = authenticator
        self._quota = quota
        self._read_scheduler = read_scheduler
        self._waiting: list[tuple[UnaryCall, Callable[[], None]]] = []  # each with its next attempt
        self._queries: list[tuple[UnaryCall, rpc.CallRequest]] = []  # waiting for a partly applied entry
        self._wake = trio.lowlevel.ParkingLot()
        self._batch = _Batch(self._finish_many)  # the newest batch
        member.on_applied.append(self._on_applied)

    def unary(self) -> dict[str, UnaryHandler]:
        """Return the unary handlers by path."""
        return {
            "/tercetpb.Machines/Call": self.call,
            "/tercetpb.Machines/CallMany": self.call_many,
            "/tercetpb.Machines/List": self.list,
            "/tercetpb.Machines/OpenSession": self.open_session,
        }

    async def run(self) -> None:
        """Retry the waiting calls until cancelled."""
        while True:
            if not (self._waiting or self._queries):
                await self._wake.park()
            await self._clock.sleep(_POLL_SECONDS)
            waiting, self._waiting = self._waiting, []
            for call, attempt in waiting:
                if not call.responded:
                    attempt()
            self._retry_queries()  # a snapshot may have replaced the entry, or their callers may have left

    def call(self, call: UnaryCall) -> None:
        """Replicate a command, or run a query (linearizable unless the request is serializable)."""
        if not self._responses.reject_without_leader(call):
            self._try(call, 0.0)

    def _try(self, call: UnaryCall, until: float) -> None:
        request = rpc.CallRequest.FromString(call.message)
        custom = self._member.machine.custom
        try:
            version = custom.version_for(request)
            if request.session.id and not custom.has_sessions:  # this member lags, or was restored
                self._postpone(call, self._try, until, _NO_SESSIONS)
                return
        except UnsupportedByMembers as error:
            self._postpone(call, self._try, until, error)
            return
        except RpcError as error:
            call.fail(error.code, error.message)
            return
        if custom.definitions[request.machine].methods[request.method].is_query:
            if request.serializable:
                self._read(call, request, None)
            else:
                self._member.read_index(partial(self._read, call, request), call.deadline)
        elif not self._reject_over_quota(call):
            payload = (
                call.message
                + _VERSION_FIELD
                + encode_varint(version)
                + (_NO_TIME if request.time_us else b"")
            )
            retry = partial(self._try, call, 0.0)
            self._authenticator.propose(
                call, Command.MACHINE_CALL, payload, partial(self._finish, call, retry)
            )

    def _postpone(
        self, call: UnaryCall, attempt: Callable[[UnaryCall, float], None], until: float, error: RpcError
    ) -> None:
        """Repeat ``attempt`` soon, or fail with ``error`` after the monotonic time ``until`` (0: not set)."""
        now = self._clock.monotonic()
        until = until or now + WAIT_SECONDS
        if now < until:
            self._waiting.append((call, partial(attempt, call, until)))
            self._wake.unpark()
        else:
            call.fail(error.code, error.message)

    def open_session(self, call: UnaryCall, until: float = 0.0) -> None:
        """Open a client session, once the command that the request names can be called."""
        if self._responses.reject_without_leader(call):
            return
        request = rpc.CallRequest.FromString(call.message)
        machine = self._member.machine
        try:
            machine.custom.active_version(request.machine, request.method)
        except UnsupportedByMembers as error:
            self._postpone(call, self.open_session, until, error)
            return
        if machine.custom.definitions[request.machine].methods[request.method].is_query:
            self._responses.reply(call, machine.revision, b"")
        elif not machine.custom.has_sessions:
            call.fail(_NO_SESSIONS.code, _NO_SESSIONS.message)
        else:
            entry = rpc.MachineEntry(nonce=self._world.rng.stream("secret/sessions").getrandbits(64))
            finish = partial(self._responses.finish, call)
            self._authenticator.propose(call, Command.MACHINE_SESSION, entry.SerializeToString(), finish)

    def call_many(self, call: UnaryCall) -> None:
        """Replicate several commands in one entry. If any cannot be included, none is executed."""
        if self._responses.reject_without_leader(call):
            return
        request = rpc.CallManyRequest.FromString(call.message)
        try:
            payload = self._member.machine.custom.batch_request(request).SerializeToString()
        except RpcError as error:
            call.fail(error.code, error.message)
            return
        if self._reject_over_quota(call):
            return
        if (
            self._authenticator.needs_check(call) or call.deadline is not None
        ):  # identity and deadline are per entry
            retry = partial(self.call_many, call)
            self._authenticator.propose(
                call, Command.MACHINE_CALL, payload, partial(self._finish, call, retry)
            )
            return
        batch, count = self._batch, count_calls(request)
        calls = batch.calls + count
        is_short = calls <= CALLS_MAX and calls * self._member.machine.custom.result_bytes <= RESPONSE_BYTES
        if is_short and self._member.extend(batch, payload):
            batch.join(call, len(request.calls), count)
            return
        batch = self._batch = _Batch(self._finish_many)
        batch.join(call, len(request.calls), count)
        self._member.propose(Command.MACHINE_CALL, payload, batch)

    def _finish_many(self, batch: _Batch, outcome: ApplyResult | RpcError) -> None:
        if isinstance(outcome, RpcError) or outcome.error is not None or len(batch.requests) == 1:
            for call, _ in batch.requests:
                self._finish(call, partial(self.call_many, call), outcome)
            return
        groups = iter(rpc.CallManyResponse.FromString(outcome.body).groups[:])
        for call, commands in batch.requests:
            body = rpc.CallManyResponse(groups=islice(groups, commands)).SerializeToString()
            self._responses.reply(call, outcome.revision, body)

    def _reject_over_quota(self, call: UnaryCall) -> bool:
        quota = self._quota
        return quota.near_limit and quota.reject_if_full(
            len(call.message), lambda error: call.fail(error.code, error.message)
        )

    def _finish(self, call: UnaryCall, retry: Callable[[], None], outcome: ApplyResult | RpcError) -> None:
        if isinstance(outcome, ApplyResult) and outcome.error == MACHINE_CHANGED:
            retry()  # the version changed before apply, so the call had no effect
        else:
            self._responses.finish(call, outcome)

    def _read(self, call: UnaryCall, request: rpc.CallRequest, error: RpcError | None) -> None:
        if error is not None:
            call.fail(error.code, error.message)
        elif self._authenticator.needs_check(call):
            self._authenticator.check(
                call, partial(_permission, request), partial(self._reply, call, request)
            )
        else:
            self._reply(call, request)

    def _reply(self, call: UnaryCall, request: rpc.CallRequest) -> None:
        self._read_scheduler.start(call, self._query(request), partial(self._on_query, call, request))

    def _query(self, request: rpc.CallRequest) -> Steps[tuple[int, bytes] | None]:
        """Run a query in one step. Return None during an entry, because a batch must appear atomic."""
        yield from ()
        machine = self._member.machine
        if machine.is_mid_entry:
            return None
        try:
            return machine.revision, machine.query_custom(request)
        finally:
            log_incidents(self._world, machine.custom)

    def _on_query(self, call: UnaryCall, request: rpc.CallRequest, result: tuple[int, bytes] | None) -> None:
        if result is None:
            self._queries.append((call, request))
            self._wake.unpark()
        else:
            self._responses.reply(call, *result)

    def _on_applied(self) -> None:
        if self._queries and not self._member.machine.is_mid_entry:
            self._retry_queries()

    def _retry_queries(self) -> None:
        queries, self._queries = self._queries, []
        for call, request in queries:
            if not call.responded:
                self._reply(call, request)

    def list(self, call: UnaryCall) -> None:
        """List the state machines and methods known to this member."""
        machine = self._member.machine
        found = rpc.ListMachinesResponse(machines=machine.custom.describe())
        self._responses.reply(call, machine.revision, found.SerializeToString())


def _permission(request: rpc.CallRequest, auth: AuthStore, identity: Identity) -> RpcError | None:
    return check_call(auth, identity, request.machine, request.method, READ)
