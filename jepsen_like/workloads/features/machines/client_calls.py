"""The ``machine-client`` workload: concurrent calls of the public client, next to its subscriptions.

The calls share batches. Some are cancelled, fail, or make the cluster reject their batch, and some responses
are lost or never arrive. Each caller must get its own outcome, and the count of its runs must agree with it.

The client under test reaches the cluster through a proxy, which records its requests and injects the faults:

- ``losses_left`` is the number of responses that the proxy may still lose.
- ``ignored_method`` names an RPC whose next response the proxy drops; "" is none. The client sends a batch
  of commands as "CallMany", and a single call as "Call".
- ``offline()`` cuts the client off for the duration of a ``with`` block.

``feature`` has the workload's own client, which bypasses the proxy. A run may lower the limits in
``sessions``, such as ``SESSIONS_MAX``. A limit above ``UNREACHED`` is too high for any run to reach.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio

from tercet.core.errors import OutcomeUnknown, Rejected, TercetError
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.conflict import Conflict
from tercet.net.client.recipes.mutex import LockHandle
from tercet.net.client.rpc.errors import SessionExpired
from tercet.net.statemachine import sessions
from tercet.net.statemachine.definition import definition_of

from ...accepted_errors import is_inconclusive
from ...workload import feature_workload
from ..base import Anomaly, FeatureClient
from ..client_group import ClientGroup, expect_usage_error, open_group
from .client_subscriptions import check_named_subscription, check_subscription
from .journal import Journal, MissingJournal, OutdatedJournal, Receipt, Refused
from .requests import AuthStatus, auth_status, call, expect, unique_number, weighted_choice
from .retries import UNREACHED, check_for_user, has_elapsed

__all__ = ["run_machine_client"]

_TIMEOUT_SECONDS: Final = 1.0
_BURSTS: Final = 4
#: Calls without a delay share a batch. The others wait for a request that is in flight.
_DELAYS: Final = (0.0, 0.0, 0.0, 0.0005, 0.002)
#: The times after which a call is cancelled; None: never.
_CANCEL_SECONDS: Final = (0.0, 0.0002, 0.001, 0.003, 0.008, *[None] * 10)
#: A batch waits 5 ms and a retry 50 ms. These ticks together are longer.
_TICK_SECONDS: Final = 0.04
_IDLE_TICKS: Final = 3
#: The numbers of runs that the outcome of a call allows.
_NEVER_RAN: Final = (0,)
_RAN_ONCE: Final = (1,)
_MAY_HAVE_RUN: Final = (0, 1)
#: The ways to make a call, with their weights.
_WAYS: Final = {
    "credit": 10,
    "debit": 5,
    "refuse": 2,  # the command raises a declared error
    "removed": 0.5,  # the state machine lacks the method
    "missing": 1,  # the cluster lacks the state machine
    "by name": 1,  # without the class
    "with a key": 1,  # with an idempotency key
    "fenced": 1,  # with a lock that has been released
}
#: The ways in which a call must be rejected without running.
_FAILING_WAYS: Final = ("refuse", "removed", "missing", "fenced")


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
    options={"machines": (definition_of(Journal),)},
    knobs={
        "net.client.rpc.batcher.BYTES_MAX": (500, 64 << 10, 64 << 10),
        "net.client.rpc.batcher.BATCH_CALLS_MAX": (3, 5, 256),
        "net.server.machines.leader.PARTIAL_BYTES_MAX": (500,),
        "net.statemachine.evaluator.ENTRY_BYTES": (300, 256 << 10),
        "net.statemachine.layout.EVENTS_MAX": (24,),
        "net.statemachine.sessions.ROW_BYTES_MAX": (500, *[sessions.ROW_BYTES_MAX] * 3),
        "net.statemachine.sessions.SESSIONS_MAX": (3, sessions.SESSIONS_MAX),
    },
)
async def run_machine_client(feature: FeatureClient) -> None:
    """Check calls on one host, and subscriptions on another."""
    # The workload runs on two hosts. The first one to get here checks subscriptions for the whole run.
    host = feature.context.number % feature.context.count
    subscribing_host = feature.recorder.shared.setdefault("g/machine-client/subscriber", host)
    if host == subscribing_host:
        await check_named_subscription(feature)
        await check_subscription(feature)
    else:
        async with open_group(feature, 1, request_timeout=_TIMEOUT_SECONDS) as group:
            await _CallModel(group).run()


class _CallModel:
    """Makes the calls of one iteration, and tracks how often each may have run.

    Each call has a unique number, its token, under which ``Journal`` counts its runs.
    """

    def __init__(self, group: ClientGroup) -> None:
        self.group = group
        self.feature = group.feature
        self.rng = group.feature.rng
        self.client = group.participants[0].client  # the client under test
        self.proxy = group.participants[0].proxy  # sees its requests, and injects its faults
        self.db = group.participants[0].db  # its public interface
        self.possible_runs: dict[int, tuple[int, ...]] = {}  # the possible numbers of runs, by token
        self.in_flight: set[int] = set()  # the tokens of the calls that have not ended
        self.has_expired = False  # a call has raised ``SessionExpired``
        self.released: LockHandle  # of a lock that is certainly no longer held

    async def run(self) -> None:
        """Run bursts of calls, and compare their outcomes with the state machine's counts."""
        feature = self.feature
        await self._check_usage_errors()
        # If a session expires, these two show whether a change of the user or the idle time can explain it.
        auth = await auth_status(feature)
        began_at = await call(feature, Journal.time)
        await self._create_released_lock()
        # The next iteration begins by checking the counts again, even if this one ends early.
        feature.deferred_check = self._check_runs
        self.group.start(self._detect_delays)
        for _ in range(_BURSTS):
            await self._burst()
            await self.group.pause()
        self.proxy.ignored_method = self.rng.choice(("", "", "Call"))  # the next query may get no response
        await self._check_runs_through_proxy()
        await self._check_outdated_class()
        if self.has_expired:
            await self._check_expiry_is_justified(auth, began_at)

    async def _create_released_lock(self) -> None:
        """Set ``released``. The key is deleted explicitly, because the release may have been lost."""
        feature = self.feature
        async with feature.db.lock(feature.name()) as handle:
            self.released = handle
        await feature.expect_ok("delete", partial(feature.db.delete, self.released.key))

    async def _check_expiry_is_justified(self, auth: AuthStatus, began_at: float) -> None:
        """Check that a session has expired only at a limit, after its idle time, or for another user."""
        smallest_limit = min(
            sessions.SESSIONS_MAX,
            sessions.COMMANDS_PER_SESSION_MAX,
            sessions.ROW_BYTES_MAX,
            sessions.RESULT_BYTES_MAX,
        )
        if smallest_limit <= UNREACHED:
            # This run has lowered a limit so far that the cluster may have evicted the session.
            return
        now = await call(self.feature, Journal.time)
        is_idle = has_elapsed(self.feature, now - began_at, sessions.IDLE_SECONDS)
        # A session belongs to a user, so this reports nothing if authentication has changed since ``auth``.
        await check_for_user(self.feature, auth, is_idle, "a call got SessionExpired below all limits")

    async def _burst(self) -> None:
        """Run concurrent callers under one kind of fault."""
        # Restart the deadline for progress. The text names what the clients wait for if it passes.
        self.group.begin_step("the outcome of a state machine call")
        fault = self.rng.choice(("none", "lost responses", "no response", "outage"))
        self.proxy.losses_left = 3 if fault == "lost responses" else 0
        self.proxy.ignored_method = "CallMany" if fault == "no response" else ""
        # Without a response, the interesting callers are those that leave after their batch was sent.
        cancellations = (None, 0.05) if fault == "no response" else _CANCEL_SECONDS
        caller_count = self.rng.choice((3, 4, 6, 8))
        callers = [partial(self._call_twice, cancellations) for _ in range(caller_count)]
        if fault == "outage":
            await self.feature.concurrently(*callers, self._interrupt)
        else:
            await self.feature.concurrently(*callers)

    async def _interrupt(self) -> None:
        """Take the client offline while its calls wait for their responses.

        If the limit on sessions is small, open enough other sessions meanwhile to evict the client's.
        """
        # Drop the response to the next batch, and give the callers some time to send it.
        self.proxy.ignored_method = "CallMany"
        await self.feature.clock.sleep(self.rng.choice((0.002, 0.03, 0.03)))
        with self.proxy.offline():
            # If no batch was sent in time, the proxy must not drop the response to a later one.
            self.proxy.ignored_method = ""
            if sessions.SESSIONS_MAX < UNREACHED:
                # This run has lowered the limit, so a few new sessions push out the client's. Its retries
                # then find their session expired, and must not run the calls again.
                request = rpc.CallRequest(machine="journal", method="time")
                for _ in range(sessions.SESSIONS_MAX):
                    await expect(self.feature, "OpenSession", request)

    async def _detect_delays(self) -> None:
        """Check periodically that no call waits for its batch while the connection is idle."""
        while True:
            await self.feature.clock.sleep(_TICK_SECONDS)
            await self._check_waiting_calls()

    async def _check_waiting_calls(self) -> None:
        """Watch the current calls. If the connection stays idle for some ticks, all must have been sent."""
        waiting = set(self.in_flight)
        request_count = len(self.proxy.requests)
        for _ in range(_IDLE_TICKS):  # one sleep would not do, because this host can be paused
            if not waiting or not self._has_stayed_idle(request_count):
                return
            await self.feature.clock.sleep(_TICK_SECONDS)
            # Keep only the calls that have been in flight the whole time.
            waiting &= self.in_flight
        unsent = [token for token in sorted(waiting) if not self._was_sent(token)]
        is_stuck = bool(unsent) and self._has_stayed_idle(request_count)
        self.feature.check(not is_stuck, f"the calls {unsent} wait although no request is in flight")

    def _has_stayed_idle(self, request_count: int) -> bool:
        """Return whether the client is connected and idle, and has still sent ``request_count`` requests."""
        is_connected = self.client.current_connection is not None
        return is_connected and self.proxy.is_idle and len(self.proxy.requests) == request_count

    def _was_sent(self, token: int) -> bool:
        """Return whether the token of a call occurs in any request that the proxy has seen."""
        return any(b"%d" % token in request for request in self.proxy.requests)

    async def _call_twice(self, cancellations: Sequence[float | None]) -> None:
        """Make two calls, each with a timeout from ``cancellations``. The second joins the next batch."""
        await self.feature.clock.sleep(self.rng.choice(_DELAYS))
        for _ in range(2):
            await self._call_with_timeout(cancellations)

    async def _call_with_timeout(self, cancellations: Sequence[float | None]) -> None:
        """Make a call, and cancel it after a random number of seconds from ``cancellations``; None: never."""
        token = unique_number(self.feature)
        # Until its outcome is known, the call may have run once or not at all.
        self.possible_runs[token] = _MAY_HAVE_RUN
        seconds = self.rng.choice(cancellations)
        self.in_flight.add(token)
        # A scope without a deadline never cancels the call.
        timeout = trio.CancelScope() if seconds is None else self.feature.clock.timeout(seconds)
        with timeout as scope:
            await self._call(token)
        self.in_flight.remove(token)
        # A call that was cancelled before the proxy saw it must never run. That is certain only if the
        # client is not sending: the call may be in a part of a batch that waits for flow-control credit.
        if scope.cancelled_caught and not self.proxy.is_sending and not self._was_sent(token):
            self.possible_runs[token] = _NEVER_RAN

    async def _call(self, token: int) -> None:
        """Make a call in a random way, check its outcome, and narrow its possible numbers of runs."""
        way = weighted_choice(self.rng, _WAYS)
        # The padding makes some calls and results exceed the size limits that a run may have lowered.
        padding = "x" * self.rng.choice((0, 0, 0, 0, 150, 600))
        what = f"call {token} ({way})"
        try:
            receipt = await self._send(way, token, padding)
        except OutcomeUnknown as error:
            if isinstance(error, SessionExpired):
                self.has_expired = True
            # Such a call never counts as a run, even if its rejection was lost.
            if way in _FAILING_WAYS:
                self.possible_runs[token] = _NEVER_RAN
            self.feature.record("unknown", key=way, value=token)
        except Rejected as error:
            self.possible_runs[token] = _NEVER_RAN
            self.feature.record("rejected", key=way, value=token)
            self.feature.check(_is_justified(way, token, error), f"{what} raised {error!r}")
        else:
            self.possible_runs[token] = _RAN_ONCE
            self.feature.record("applied", key=way, value=token)
            self.feature.check(way not in _FAILING_WAYS, f"{what} returned {receipt}")
            self.feature.check(receipt.runs == 1, f"{what} ran {receipt.runs} times", violates="exactly-once")
            method = "debit" if way == "debit" else "credit"
            expected = Receipt(method, token, runs=1, padding=padding)
            self.feature.check_equal(f"the result of {what}", receipt, expected)

    async def _send(self, way: str, token: int, padding: str) -> Receipt:
        """Make a call in one of the ``_WAYS``, and return its result.

        The comments in ``_WAYS`` explain each way. ``padding`` is an argument that the result repeats.
        """
        db = self.db
        match way:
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
                return await db.call(Journal.credit, token, padding, held=self.released)
            case "missing":
                # No member runs this state machine.
                return await db.call(MissingJournal.credit, token, padding)
            case "removed":
                # This class has the name of ``Journal``, and a method that ``Journal`` lacks.
                return await db.call(OutdatedJournal.removed, token, padding)
            case _:  # the way is the name of a command
                receipt: Receipt = await db.call(getattr(Journal, way), token, padding=padding)
                return receipt

    async def _check_runs(self) -> None:
        """Query the numbers of runs with the workload's own client, and check them."""
        tokens = list(self.possible_runs)
        counts = await call(self.feature, Journal.count, tokens)
        self._compare_runs(tokens, counts, may_be_stale=False)

    async def _check_runs_through_proxy(self) -> None:
        """Query the numbers of runs with the client under test, and check them."""
        tokens = list(self.possible_runs)
        is_serializable = self.rng.random() < 0.3
        method_or_name: Any = self.rng.choice((Journal.count, "journal.count"))
        counts = await self.db.call(method_or_name, tokens, serializable=is_serializable)
        self._compare_runs(tokens, counts, may_be_stale=is_serializable)

    def _compare_runs(self, tokens: list[int], counts: list[int], *, may_be_stale: bool) -> None:
        """Check that each call has run as often as its outcome allows.

        Args:
            may_be_stale: The counts may come from a member that has not applied the calls yet.
        """
        for token, count in zip(tokens, counts, strict=True):
            is_allowed = count in self.possible_runs[token] or (may_be_stale and count == 0)
            text = f"call {token} ran {count} times, but its outcome allows only {self.possible_runs[token]}"
            self.feature.check(is_allowed, text, violates="exactly-once")

    async def _check_outdated_class(self) -> None:
        """Check that the client raises an error for a result that has another type than its class declares.

        For a query, that may be ``Rejected``. For a command it must not, because the command has run.
        """
        # ``OutdatedJournal`` declares a str as the result of both methods, but the cluster returns other
        # types. The query passes the check by raising one of these errors.
        with suppress(Rejected, OutcomeUnknown):
            result = await self.db.call(OutdatedJournal.count, [0])
            raise Anomaly(f"a query returned {result!r} instead of a str")
        # ``Rejected`` itself would tell the caller that the command had no effect.
        try:
            result = await self.db.call(OutdatedJournal.time)
        except TercetError as error:  # the rejections of a member or a connection have subclasses
            self.feature.check(type(error) is not Rejected, f"an applied command raised {error!r}")
        else:
            raise Anomaly(f"a command returned {result!r} instead of a str")

    async def _check_usage_errors(self) -> None:
        """Check that each misuse of the client raises the documented exception."""
        db: Any = self.db
        misuses: dict[str, tuple[type[Exception], Any]] = {
            "a name without a method": (TypeError, partial(db.call, "journal")),
            "mixed arguments by name": (TypeError, partial(db.call, "journal.credit", 1, padding="")),
            "a key that is no str": (TypeError, partial(db.call, Journal.time, idempotency_key=1)),
            "an empty key": (ValueError, partial(db.call, Journal.time, idempotency_key="")),
            "held without a handle": (TypeError, partial(db.call, Journal.time, held="lock")),
            "leadership() without a member": (RuntimeError, db.leadership),
        }
        for what, (expected, misuse) in misuses.items():
            await expect_usage_error(self.feature, expected, what, misuse)


def _is_justified(way: str, token: int, error: TercetError) -> bool:
    """Return whether this call may get the rejection."""
    # The command ``refuse`` raises ``Refused`` with its token, and a lock that is not held causes
    # ``Conflict``.
    if isinstance(error, Refused):
        return way == "refuse" and error.args == (token,)
    if isinstance(error, Conflict):
        return way == "fenced"
    if isinstance(error, RpcError) and error.code == Status.NOT_FOUND:
        return way in ("removed", "missing")
    # Any call may get an error that is caused by the cluster's condition, not by the call.
    return is_inconclusive(error)
