"""The ``machine-client`` workload: concurrent calls of the public client, next to its subscriptions.

The calls share batches. Some are cancelled, fail, or make the cluster reject their batch, and some responses
are lost or never arrive. Each caller must get its own outcome, and the count of its runs must agree with it.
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
from .requests import auth_status, call, expect, unique_number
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
#: The ways to make a call, with their weights.
_WAYS: Final = {
    "credit": 10, "debit": 5, "refuse": 2, "removed": 0.5, "missing": 1,
    "by name": 1, "with a key": 1, "fenced": 1,
}  # fmt: skip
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
    host = feature.context.number % feature.context.count
    if feature.recorder.shared.setdefault("g/machine-client/subscriber", host) == host:
        await check_named_subscription(feature)
        await check_subscription(feature)
    else:
        async with open_group(feature, 1, request_timeout=_TIMEOUT_SECONDS) as group:
            await _CallModel(group).run()


class _CallModel:
    def __init__(self, group: ClientGroup) -> None:
        self.group = group
        self.feature = group.feature
        self.rng = group.feature.rng
        self.client = group.participants[0].client
        self.proxy = group.participants[0].proxy
        self.db = group.participants[0].db
        self.runs: dict[int, tuple[int, ...]] = {}  # the possible numbers of runs, by token
        self.in_flight: set[int] = set()  # the tokens of the calls that have not ended
        self.has_expired = False  # a call has raised ``SessionExpired``
        self.released: LockHandle  # of a lock that is certainly no longer held

    async def run(self) -> None:
        feature = self.feature
        await self._check_usage_errors()
        auth = await auth_status(feature)
        began = await call(feature, Journal.time)
        async with feature.db.lock(feature.name()) as self.released:
            pass
        await feature.expect_ok("delete", partial(feature.db.delete, self.released.key))
        feature.deferred_check = self._check_runs
        self.group.start(self._detect_delays)
        for _ in range(_BURSTS):
            await self._burst()
            await self.group.pause()
        self.proxy.ignored_method = self.rng.choice(("", "", "Call"))
        await self._check_runs(by_name=True)
        await self._check_outdated_class()
        if self.has_expired and min(sessions.SESSIONS_MAX, sessions.COMMANDS_PER_SESSION_MAX) > UNREACHED:
            if min(sessions.ROW_BYTES_MAX, sessions.RESULT_BYTES_MAX) > UNREACHED:
                elapsed = await call(feature, Journal.time) - began
                is_idle = has_elapsed(feature, elapsed, sessions.IDLE_SECONDS)
                await check_for_user(feature, auth, is_idle, "a call got SessionExpired below all limits")

    async def _burst(self) -> None:
        """Run concurrent callers under one kind of fault."""
        self.group.begin_step("the outcome of a state machine call")
        fault = self.rng.choice(("none", "lost responses", "no response", "outage"))
        self.proxy.losses_left = 3 if fault == "lost responses" else 0
        self.proxy.ignored_method = "CallMany" if fault == "no response" else ""
        # Without a response, the interesting callers are those that leave after their batch was sent.
        cancellations = (None, 0.05) if fault == "no response" else _CANCEL_SECONDS
        actions = [partial(self._call_twice, cancellations)] * self.rng.choice((3, 4, 6, 8))
        outages = [self._interrupt] if fault == "outage" else []
        await self.feature.concurrently(*actions, *outages)

    async def _interrupt(self) -> None:
        """Go offline before the responses arrive. If the limit on sessions is small, evict this one."""
        self.proxy.ignored_method = "CallMany"
        await self.feature.clock.sleep(self.rng.choice((0.002, 0.03, 0.03)))
        with self.proxy.offline():
            self.proxy.ignored_method = ""
            if sessions.SESSIONS_MAX < UNREACHED:
                for _ in range(sessions.SESSIONS_MAX):
                    await expect(
                        self.feature, "OpenSession", rpc.CallRequest(machine="journal", method="time")
                    )

    async def _detect_delays(self) -> None:
        """Check that no call waits for its batch while the connection is idle."""
        while True:
            await self.feature.clock.sleep(_TICK_SECONDS)
            waiting = set(self.in_flight)
            sent = len(self.proxy.requests)
            for _ in range(_IDLE_TICKS):  # one sleep would not do, because this host can be paused
                if not (waiting and self._is_idle() and sent == len(self.proxy.requests)):
                    break
                await self.feature.clock.sleep(_TICK_SECONDS)
                waiting &= self.in_flight
            else:
                unsent = [token for token in sorted(waiting) if not self._was_sent(token)]
                is_stuck = bool(unsent) and self._is_idle() and sent == len(self.proxy.requests)
                self.feature.check(not is_stuck, f"the calls {unsent} wait although no request is in flight")

    def _is_idle(self) -> bool:
        return self.client.current_connection is not None and self.proxy.is_idle

    def _was_sent(self, token: int) -> bool:
        return any(b"%d" % token in request for request in self.proxy.requests)

    async def _call_twice(self, cancellations: Sequence[float | None]) -> None:
        """Make two calls, each with a timeout from ``cancellations``. The second joins the next batch."""
        await self.feature.clock.sleep(self.rng.choice(_DELAYS))
        for _ in range(2):
            token = unique_number(self.feature)
            self.runs[token] = (0, 1)
            seconds = self.rng.choice(cancellations)
            self.in_flight.add(token)
            with trio.CancelScope() if seconds is None else self.feature.clock.timeout(seconds) as scope:
                await self._call(token)
            self.in_flight.remove(token)
            # The call may be in the part of a batch that waits for flow-control credit.
            if scope.cancelled_caught and not (self.proxy.is_sending or self._was_sent(token)):
                self.runs[token] = (0,)  # a cancelled call must not be sent later

    async def _call(self, token: int) -> None:
        way = self.rng.choices(list(_WAYS), list(_WAYS.values()))[0]
        padding = "x" * self.rng.choice((0, 0, 0, 0, 150, 600))
        what = f"call {token} ({way})"
        try:
            receipt = await self._send(way, token, padding)
        except OutcomeUnknown as error:
            self.has_expired |= isinstance(error, SessionExpired)
            if way in _FAILING_WAYS:
                self.runs[token] = (0,)
            self.feature.record("unknown", key=way, value=token)
        except Rejected as error:
            self.runs[token] = (0,)
            self.feature.record("rejected", key=way, value=token)
            self.feature.check(_is_justified(way, token, error), f"{what} raised {error!r}")
        else:
            self.runs[token] = (1,)
            self.feature.record("applied", key=way, value=token)
            self.feature.check(way not in _FAILING_WAYS, f"{what} returned {receipt}")
            self.feature.check(receipt.runs == 1, f"{what} ran {receipt.runs} times", violates="exactly-once")
            expected = Receipt("debit" if way == "debit" else "credit", token, 1, padding)
            self.feature.check_equal(f"the result of {what}", receipt, expected)

    async def _send(self, way: str, token: int, padding: str) -> Receipt:
        db = self.db
        match way:
            case "by name" if self.rng.random() < 0.5:
                return Receipt(**await db.call("journal.credit", token, padding))
            case "by name":
                return Receipt(**await db.call("journal.credit", padding=padding, token=token))
            case "with a key":
                return await db.call(Journal.credit, token, padding, idempotency_key=str(token))
            case "fenced":
                return await db.call(Journal.credit, token, padding, held=self.released)
            case "missing":
                return await db.call(MissingJournal.credit, token, padding)
            case "removed":
                return await db.call(OutdatedJournal.removed, token, padding)
            case _:
                receipt: Receipt = await db.call(getattr(Journal, way), token, padding=padding)
                return receipt

    async def _check_runs(self, *, by_name: bool = False) -> None:
        tokens = list(self.runs)
        is_stale = by_name and self.rng.random() < 0.3
        if by_name:
            method: Any = self.rng.choice((Journal.count, "journal.count"))
            counts = await self.db.call(method, tokens, serializable=is_stale)
        else:
            counts = await call(self.feature, Journal.count, tokens)
        for token, count in zip(tokens, counts, strict=True):
            text = f"call {token} ran {count} times, but its outcome allows only {self.runs[token]}"
            self.feature.check(
                count in self.runs[token] or (is_stale and not count), text, violates="exactly-once"
            )

    async def _check_outdated_class(self) -> None:
        """Check that a result of another type is an error, which is definite only for a query."""
        with suppress(Rejected, OutcomeUnknown):
            result = await self.db.call(OutdatedJournal.count, [0])
            raise Anomaly(f"a query returned {result!r} instead of a str")
        try:
            result = await self.db.call(OutdatedJournal.time)
        except TercetError as error:  # the rejections of a member or a connection have subclasses
            self.feature.check(type(error) is not Rejected, f"an applied command raised {error!r}")
        else:
            raise Anomaly(f"a command returned {result!r} instead of a str")

    async def _check_usage_errors(self) -> None:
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
    if isinstance(error, Refused):
        return way == "refuse" and error.args == (token,)
    if isinstance(error, Conflict):
        return way == "fenced"
    if isinstance(error, RpcError) and error.code == Status.NOT_FOUND:
        return way in ("removed", "missing")
    return is_inconclusive(error)
