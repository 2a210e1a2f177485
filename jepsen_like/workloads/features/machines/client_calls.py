"""The ``machine-client`` workload: concurrent calls of the public client, next to its subscriptions.

The calls share batches. Some are cancelled, fail, or make the cluster reject their batch, and some responses
are lost or never arrive. Each caller must get its own outcome, and the count of its runs must agree with it.

The client under test reaches the cluster through a proxy, which records its requests and injects the faults:

- ``losses_left`` is the number of responses that the proxy may still lose.
- ``ignored_method`` names an RPC whose next response the proxy drops; "" is none. The client sends a batch
  of commands as "CallMany", and a single call as "Call".
- ``offline()`` cuts the client off for the duration of a ``with`` block.

``feature`` has the workload's own client, which bypasses the proxy. A run may lower the limits in
``sessions``, such as ``SESSIONS_MAX``, so that its few calls reach them.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import trio

from tercet.core.errors import OutcomeUnknown, Rejected, TercetError
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.holding.conflict import Conflict
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.rpc.errors import SessionExpired
from tercet.net.common.tasks import in_background
from tercet.net.statemachine.calls import sessions
from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.common.objects import ObjectId

from ...accepted_errors import is_inconclusive
from ...workload import feature_workload
from ..auth.model import AuthStatus
from ..base import FeatureClient
from ..client_group import ClientGroup, open_group
from .client_subscriptions import check_named_subscription, check_subscription
from .journal import Journal, MissingJournal, OutdatedJournal, Receipt, Refused
from .requests import auth_status, call, expect_ok, unique_number, weighted_choice
from .retry_limits import check_unless_user_changed, is_lowered_in_this_run, may_have_expired

_REQUEST_TIMEOUT_SECONDS: Final = 1.0
_BURSTS_PER_ITERATION: Final = 4
_CONCURRENT_QUERIES: Final = 4  # all but the first share a batch
#: Calls without a delay share a batch. The others wait for a request that is in flight.
_START_DELAYS_SECONDS: Final = (0.0, 0.0, 0.0, 0.0005, 0.002)
#: The times after which a call is cancelled; None: never.
_CANCEL_AFTER_SECONDS: Final = (0.0, 0.0002, 0.001, 0.003, 0.008, *[None] * 10)
#: A call may wait 5 ms for its batch, or 50 ms for a retry. Together, the idle intervals are longer.
_MONITOR_INTERVAL_SECONDS: Final = 0.04
_IDLE_INTERVALS: Final = 3
#: The numbers of runs that the outcome of a call allows.
_NEVER_RAN: Final = (0,)
_RAN_ONCE: Final = (1,)
_MAY_HAVE_RUN: Final = (0, 1)
#: The variants of a call, each with its relative probability.
_VARIANT_WEIGHTS: Final = {
    "credit": 10,
    "debit": 5,
    "refuse": 2,  # the command raises a declared error
    "removed": 0.5,  # the state machine lacks the method
    "missing": 1,  # the cluster lacks the state machine
    "by name": 1,  # without the class
    "with a key": 1,  # with an idempotency key
    "fenced": 1,  # with a lock that has been released
}
#: The variants that the cluster must reject without applying them.
_REJECTED_VARIANTS: Final = ("refuse", "removed", "missing", "fenced")


@feature_workload(
    "machine-client",
    checks="state machine client guarantee",
    gateway=False,
    pause_ms=600,
    summary=(
        "While the client loses responses and connections, each batched, cancelled or retried call has its "
        "own outcome and runs at most once. Subscriptions resume without a gap, and named ones redeliver "
        "exactly the unacknowledged events."
    ),
    hosts=2,
    weight=2,
    options={"machines": (definition_of(Journal),)},
    # Each run draws one of the listed values for each of these limits. A repeated value is more likely.
    knobs={
        "client.bytes_max": (500, 64 << 10, 64 << 10),
        "client.batch_calls_max": (3, 5, 256),
        "calls.partial_bytes_max": (500,),
        "evaluator.entry_bytes": (300, 256 << 10),
        "machines.events_max": (24,),
        "sessions.row_bytes_max": (500, *[sessions.ROW_BYTES_MAX] * 3),
        "sessions.max": (3, sessions.SESSIONS_MAX),
    },
)
async def run_machine_client(feature: FeatureClient) -> None:
    """Check calls on one host, and subscriptions on another."""
    feature.involve(ObjectId.machine(Journal.machine_name))
    host_count = feature.context.count
    host = feature.context.number % host_count  # each restart adds ``host_count`` to a client's number
    # The workload runs on two hosts, which see the same dict ``shared``. The first host to get here stores
    # its number there, and checks subscriptions for the whole run.
    subscribing_host = feature.recorder.shared.setdefault("g/machine-client/subscriber", host)
    if host == subscribing_host:
        await check_named_subscription(feature)
        await check_subscription(feature)
    else:
        async with open_group(feature, size=1, request_timeout=_REQUEST_TIMEOUT_SECONDS) as group:
            await _CallModel(group).run()


class _CallModel:
    """Makes the calls of one iteration, and tracks how often each may have run.

    Each call has a unique number, its token, under which ``Journal`` counts its runs. A call that has
    returned must have run once, a rejected call never, and any other call at most once.
    """

    def __init__(self, group: ClientGroup) -> None:
        """Use the group's only participant as the client under test."""
        self.group = group
        self.feature = group.feature
        self.rng = group.feature.rng
        self.client = group.participants[0].client  # the client under test
        self.proxy = group.participants[0].proxy  # sees its requests, and injects its faults
        self.db = group.participants[0].db  # its public interface
        self.possible_run_counts: dict[int, tuple[int, ...]] = {}  # by token
        self.unfinished_tokens: set[int] = set()
        self.invoked_at: dict[int, int] = {}  # of the calls that have ended, by token
        self.has_session_expired = False  # a call has raised ``SessionExpired``
        self.released_lock: LockHandle  # a lock with which fenced calls must fail; ``run`` sets it

    async def run(self) -> None:
        """Make bursts of calls under faults, and check that each has run as often as its outcome says.

        Meanwhile, a background task checks that no call is stuck in the client.
        """
        feature = self.feature

        # Note the user and the time, which may later explain why a session has expired.
        auth_before = await auth_status(feature)
        began_at = await call(feature, Journal.time)
        self.released_lock = await self._create_released_lock()
        # The next iteration begins by checking the counts again, even if this one ends early.
        feature.deferred_check = self._check_run_counts
        self.group.start(self._monitor_for_stuck_calls)

        for _ in range(_BURSTS_PER_ITERATION):
            await self._run_burst_of_calls()
            await self.group.pause()

        await self._check_run_counts_through_proxy()
        if self.has_session_expired:
            await self._check_expiry_is_justified(auth_before, began_at)

    async def _create_released_lock(self) -> LockHandle:
        """Take and release a new lock, and return its handle, with which a fenced call must fail."""
        feature = self.feature
        async with feature.db.lock(feature.name()) as handle:
            pass
        # A fault may have lost the release, so make sure that the key is gone.
        await feature.expect_ok("delete", partial(feature.db.delete, handle.key))
        return handle

    async def _check_expiry_is_justified(self, auth_before: AuthStatus, began_at: float) -> None:
        """Check that the cluster had a reason to make a call raise ``SessionExpired``.

        The valid reasons are a limit on sessions, a long idle time, and a change of the user.

        Args:
            auth_before: The state of authentication before the first call.
            began_at: The replicated time before the first call.
        """
        limits = (
            sessions.SESSIONS_MAX,
            sessions.COMMANDS_PER_SESSION_MAX,
            sessions.ROW_BYTES_MAX,
            sessions.RESULT_BYTES_MAX,
        )
        if any(is_lowered_in_this_run(limit) for limit in limits):
            return  # the calls may have reached that limit, so any expiry is legal
        now = await call(self.feature, Journal.time)
        was_idle = may_have_expired(self.feature, age=now - began_at, lifetime=sessions.IDLE_SECONDS)
        text = "a call got SessionExpired below all limits"
        await check_unless_user_changed(self.feature, was_idle, text, auth_before=auth_before)

    async def _run_burst_of_calls(self) -> None:
        """Let several callers make two calls each, while the proxy injects one random kind of fault.

        This tests that calls that share a batch each get their own outcome, and run at most once.
        """
        self.group.begin_step("the outcome of a state machine call")  # restarts the deadline for progress
        fault = self.rng.choice(("none", "lost responses", "no response", "outage"))
        caller_count = self.rng.choice((3, 4, 6, 8))
        self._configure_proxy(fault)

        timeouts: Sequence[float | None] = _CANCEL_AFTER_SECONDS
        if fault == "no response":
            # Each call either waits without a limit, or is cancelled well after its batch was sent.
            timeouts = (None, 0.05)
        callers = [partial(self._make_two_calls, timeouts) for _ in range(caller_count)]
        if fault == "outage":
            await self.feature.concurrently(*callers, self._go_offline_briefly)
        else:
            await self.feature.concurrently(*callers)

    def _configure_proxy(self, fault: str) -> None:
        """End the proxy's earlier faults, and start this one if it affects responses."""
        self.proxy.losses_left = 0
        self.proxy.ignored_method = ""
        # If its hedge gets no response either, only the deadline of a batch ends its calls.
        self.proxy.keeps_ignoring = fault == "no response" and self.rng.random() < 0.5
        if fault == "lost responses":
            self.proxy.losses_left = 3
        elif fault == "no response":
            self.proxy.ignored_method = "CallMany"

    async def _go_offline_briefly(self) -> None:
        """Cut the client off while a batch of calls waits for its response, so that it must retry them.

        This tests that a retry does not run a call again. If this run has a low limit on sessions, the
        client's session also expires while it is offline.
        """
        # Drop the response to the next batch, and give the concurrent callers time to send one.
        self.proxy.ignored_method = "CallMany"
        await self.feature.clock.sleep(self.rng.choice((0.002, 0.03, 0.03)))
        with self.proxy.offline():
            # If no batch was sent in time, the proxy must not drop the response to a later one.
            self.proxy.ignored_method = ""
            if is_lowered_in_this_run(sessions.SESSIONS_MAX):
                # The cluster keeps only the most recently used sessions, so opening enough new ones expires
                # that of the client under test. Its retries must then fail, and not run the calls again.
                await self._evict_all_sessions()

    async def _evict_all_sessions(self) -> None:
        """Expire the session of the client under test, by opening as many others as the cluster keeps."""
        request = rpc.CallRequest(machine="journal", method="time")
        for _ in range(sessions.SESSIONS_MAX):
            await expect_ok(self.feature, "OpenSession", request)

    async def _monitor_for_stuck_calls(self) -> None:
        """Check periodically that no call waits for its batch while the connection is idle."""
        while True:
            await self.feature.clock.sleep(_MONITOR_INTERVAL_SECONDS)
            await self._check_no_call_is_stuck()

    async def _check_no_call_is_stuck(self) -> None:
        """Check that no call is stuck in the client, waiting for a batch that is never sent.

        A call may wait for an earlier request. So it is stuck only if it has not been sent although the
        connection has been idle for longer than any legal wait.
        """
        waiting_tokens = set(self.unfinished_tokens)
        request_count = len(self.proxy.requests)
        # Observe the connection for longer than any legal wait. Use several short sleeps, because a fault
        # can pause this host. One long sleep could then end before the client's tasks have run at all.
        for _ in range(_IDLE_INTERVALS):
            if not waiting_tokens or not self._has_stayed_idle(request_count):
                return
            await self.feature.clock.sleep(_MONITOR_INTERVAL_SECONDS)
            waiting_tokens &= self.unfinished_tokens  # forgets the calls that have ended

        unsent = [token for token in sorted(waiting_tokens) if not self._was_sent(token)]
        is_stuck = bool(unsent) and self._has_stayed_idle(request_count)
        self.feature.check(not is_stuck, f"the calls {unsent} wait although no request is in flight")

    def _has_stayed_idle(self, request_count: int) -> bool:
        """Return whether the client is connected and idle, and has sent only ``request_count`` requests."""
        is_connected = self.client.current_connection is not None
        return is_connected and self.proxy.is_idle and len(self.proxy.requests) == request_count

    def _was_sent(self, token: int) -> bool:
        """Return whether the token of a call occurs in any request that the proxy has seen."""
        return any(b"%d" % token in request for request in self.proxy.requests)

    async def _make_two_calls(self, timeouts: Sequence[float | None]) -> None:
        """After a random delay, make two calls in sequence, each with a random one of the ``timeouts``."""
        await self.feature.clock.sleep(self.rng.choice(_START_DELAYS_SECONDS))
        for _ in range(2):
            await self._call_with_timeout(timeouts)

    async def _call_with_timeout(self, timeouts: Sequence[float | None]) -> None:
        """Make a new call, and cancel it after a random time unless it has ended by then.

        This tests that a call runs at most once, and never if it is cancelled before it is sent.

        Args:
            timeouts: The choices for that time, in seconds. With None, the call is never cancelled.
        """
        token = unique_number(self.feature)
        self.possible_run_counts[token] = _MAY_HAVE_RUN
        seconds = self.rng.choice(timeouts)
        self.unfinished_tokens.add(token)
        # Only calls with equal deadlines share a batch, so most are cancelled by another task instead.
        clock = self.feature.clock
        has_deadline = self.rng.random() < 0.25

        async def cancel_later() -> None:
            if seconds is not None:
                await clock.sleep(seconds)
                scope.cancel()

        with clock.timeout(seconds) if has_deadline and seconds is not None else trio.CancelScope() as scope:
            async with in_background(cancel_later):
                await self._call_and_check_outcome(token)
        self.unfinished_tokens.remove(token)
        if scope.cancelled_caught and self._is_certainly_unsent(token):
            # The call was cancelled while it still waited for its batch. The client must drop such a call,
            # and not send it later with the rest of the batch, so it may never run.
            self.possible_run_counts[token] = _NEVER_RAN

    def _is_certainly_unsent(self, token: int) -> bool:
        """Return whether the client has certainly not sent the call with this token.

        While the proxy is in the middle of a request, the rest of that request could contain the call.
        """
        return not self.proxy.is_sending and not self._was_sent(token)

    async def _call_and_check_outcome(self, token: int) -> None:
        """Make a call of a random variant, check its outcome, and record how often it can have run."""
        variant = weighted_choice(self.rng, _VARIANT_WEIGHTS)
        # The padding makes some calls and results exceed the size limits that a run may have lowered.
        padding = "x" * self.rng.choice((0, 0, 0, 0, 150, 600))
        try:
            send = partial(self._send_variant, variant, token, padding)
            receipt = await self.feature.observe("call", send, value=token)
        except OutcomeUnknown as error:
            self._on_unknown_outcome(variant, token, error)
        except Rejected as error:
            self._on_rejection(variant, token, error)
        else:
            self._on_result(variant, token, padding, receipt)

    def _on_unknown_outcome(self, variant: str, token: int, error: OutcomeUnknown) -> None:
        """Record a call that has ended without a result or a rejection."""
        self.invoked_at[token] = self.feature.last_call
        if isinstance(error, SessionExpired):
            self.has_session_expired = True
        if variant in _REJECTED_VARIANTS:  # it cannot have run, even if its rejection was lost
            self.possible_run_counts[token] = _NEVER_RAN
        self.feature.record("unknown", key=variant, value=token)

    def _on_rejection(self, variant: str, token: int, error: Rejected) -> None:
        """Record that a call has not run, and check that a call of this kind may get this error."""
        self.invoked_at[token] = self.feature.last_call
        self.possible_run_counts[token] = _NEVER_RAN
        self.feature.record("rejected", key=variant, value=token)
        is_justified = _is_rejection_justified(variant, token, error)
        self.feature.check(is_justified, f"call {token} ({variant}) raised {error!r}", self.feature.last_call)

    def _on_result(self, variant: str, token: int, padding: str, receipt: Receipt) -> None:
        """Record that a call has run. Check that it got its own result, not another one of its batch."""
        feature = self.feature
        self.invoked_at[token] = feature.last_call
        self.possible_run_counts[token] = _RAN_ONCE
        feature.record("applied", key=variant, value=token)
        what = f"call {token} ({variant})"
        feature.check(variant not in _REJECTED_VARIANTS, f"{what} returned {receipt}", feature.last_call)
        text = f"{what} ran {receipt.runs} times"
        feature.check(receipt.runs == 1, text, feature.last_call, violates="exactly-once")
        method = "debit" if variant == "debit" else "credit"  # all other successful variants call ``credit``
        expected = Receipt(method, token, runs=1, padding=padding)
        feature.check_equal(f"the result of {what}", receipt, expected, feature.last_call)

    async def _send_variant(self, variant: str, token: int, padding: str) -> Receipt:
        """Call a command with the client under test, and return its result.

        Args:
            variant: A key of ``_VARIANT_WEIGHTS``, which selects the command and the form of the call.
            token: The first argument of every command, which identifies the call.
            padding: The second argument, which the result repeats.
        """
        db = self.db
        match variant:
            case "by name":
                if self.rng.random() < 0.5:
                    fields = await db.call("journal.credit", token, padding)
                else:
                    fields = await db.call("journal.credit", padding=padding, token=token)
                # Without the class, the client does not know the result's type, and returns a dict.
                return Receipt(**fields)
            case "with a key":
                return await db.call(Journal.credit, token, padding, idempotency_key=str(token))
            case "fenced":
                # The lock is no longer held, so the cluster must reject the call.
                return await db.call(Journal.credit, token, padding, held=self.released_lock)
            case "missing":
                # No member runs this state machine.
                return await db.call(MissingJournal.credit, token, padding)
            case "removed":
                # This class has the name of ``Journal``, and a method that ``Journal`` lacks.
                return await db.call(OutdatedJournal.removed, token, padding)
            case _:  # "credit", "debit" and "refuse" are the names of commands
                receipt: Receipt = await db.call(getattr(Journal, variant), token, padding=padding)
                return receipt

    async def _check_run_counts(self) -> None:
        """Query the numbers of runs with the workload's own client, and check them."""
        tokens = list(self.possible_run_counts)
        counts = await call(self.feature, Journal.count, tokens)
        self._compare_run_counts(tokens, counts, may_be_stale=False)

    async def _check_run_counts_through_proxy(self) -> None:
        """Query how often each call has run, using the client under test, and check the counts.

        The queries randomly name their method by object or by string, and are sometimes only serializable.
        """
        # In a third of the cases, the proxy may lose the response, so that the client must retry the query.
        # It also closes the connection, because the client does not repeat a query that may only be slow.
        self.proxy.ignored_method = ""
        self.proxy.losses_left = self.rng.choice((0, 0, 1))
        tokens = list(self.possible_run_counts)
        is_serializable = self.rng.random() < 0.3
        method_or_name: Any = self.rng.choice((Journal.count, "journal.count"))

        async def check_part(start: int) -> None:
            part = tokens[start::_CONCURRENT_QUERIES]
            query = partial(self.db.call, method_or_name, part, serializable=is_serializable)
            counts = await self.feature.observe("query", query)
            self._compare_run_counts(part, counts, may_be_stale=is_serializable)

        await self.feature.concurrently(*[partial(check_part, start) for start in range(_CONCURRENT_QUERIES)])

    def _compare_run_counts(self, tokens: list[int], counts: list[int], *, may_be_stale: bool) -> None:
        """Check that each call has run as often as its outcome allows.

        Args:
            may_be_stale: The counts may come from a member that has not applied the calls yet.
        """
        for token, count in zip(tokens, counts, strict=True):
            possible = self.possible_run_counts[token]
            is_allowed = count in possible or (may_be_stale and count == 0)
            text = f"call {token} ran {count} times, but its outcome allows only {possible}"
            self.feature.check(is_allowed, text, self.invoked_at.get(token, 0), violates="exactly-once")


def _is_rejection_justified(variant: str, token: int, error: TercetError) -> bool:
    """Return whether the call with this variant and token may be rejected with this error."""
    if isinstance(error, Refused):  # only the command ``refuse`` raises it, with the token of its own call
        return variant == "refuse" and error.args == (token,)
    if isinstance(error, Conflict):  # the call's lock is not held
        return variant == "fenced"
    if isinstance(error, RpcError) and error.code == Status.NOT_FOUND:  # no such method or state machine
        return variant in ("removed", "missing")
    # Any call may get an error that is caused by the cluster's condition, not by the call.
    return is_inconclusive(error)
