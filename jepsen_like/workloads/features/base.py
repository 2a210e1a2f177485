"""Base for feature workloads: clients that exercise one feature on private keys and check every response.

A workload runs in iterations. An iteration generates calls, updates a simple model, and compares each entire
response with that model. No other client touches its keys, so no search is needed. An indeterminate outcome
ends the iteration, and the next one uses new keys. The state that an iteration leaves is verified at the
start of the next one (``deferred_check``), when members may have crashed or installed a snapshot. After
healing, one more iteration must complete, so every workload checks something. That iteration meets no
fault, so a campaign lets most workloads skip it once they have checked something (``Pacing.brief``).

Calls are recorded in the history as ``kind.call``. An anomaly is the ``error`` of an ok operation.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar

import trio

from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.rpc_errors import RpcError
from tercet.jepsen_like.history.format import Operation, Value
from tercet.net.client.client import Client
from tercet.net.request_memory import HOLD_SECONDS
from tercet.sim.cluster import Cluster
from tercet.sim.faults.operator import LOGIN, with_login

from ..accepted_errors import ErrorCause, cause_of, is_inconclusive
from ..clients.gateway import via_gateway
from ..pacing import Pacer
from ..quota_recovery import recover_from_quota
from ..recorder import Recorder
from .call_text import describe_call, describe_response
from .mismatch import ModelEvent, describe_mismatch, describe_wrong_event

if TYPE_CHECKING:
    from tercet.net.client.rpc import RpcClient
    from tercet.sim.run import ClientContext

__all__ = ["Anomaly", "FeatureClient", "Indeterminate", "Iteration", "OpenClient", "run_feature"]

T = TypeVar("T")

_CALL_SECONDS: Final = 2.0
_FINAL_ATTEMPTS: Final = 3
#: A write that was lost in the last fault holds its memory until it times out, and others wait behind it.
_PROGRESS_SECONDS: Final = HOLD_SECONDS + 2
_RETRY_SECONDS: Final = 1.0
_JUSTIFIED: Final = "justified rejection"  # the property that an unexpected error violates
_GATEWAY_FRACTION: Final = 0.25  # fraction of eligible clients that use the JSON gateway


class Indeterminate(Exception):
    """A call's outcome is unknown or inconclusive. Ends the iteration."""


class Anomaly(Exception):
    """A response that violates the model.

    Attributes:
        calls: The invocation times of the calls that show it.
        violates: The name of the property (``sim.violation.Violation``); "" for ``Workload.checks``.
    """

    def __init__(self, text: str, *calls: int, violates: str = "") -> None:
        super().__init__(text)
        self.calls, self.violates = calls, violates


class OpenClient(Client):
    """The public client on an ``RpcClient`` that the caller enters. It logs in when a call needs it."""

    @property
    def _client(self) -> RpcClient:
        return self._rpc


class FeatureClient:
    """One feature workload on one client host.

    Args:
        kind: The workload's name in histories.
        client: An open client that has all permissions when authentication is enabled.
    """

    def __init__(self, kind: str, recorder: Recorder, context: ClientContext, client: RpcClient) -> None:
        self.kind, self.recorder, self.context, self.client = kind, recorder, context, client
        self.rng = context.world.rng.stream(f"features/{kind}")
        self.clock = context.world.clock
        self.db: Client = OpenClient(client)  # shares the connection and the session of ``client``
        self.checked = 0
        self.iterations = 0  # the number of iterations that have ended
        self.last_call = 0  # the invocation time of the call that ``request`` has just completed
        self.timeout_scale = context.timeout_factor
        self.known_until = inf  # true time in seconds; later responses are inconclusive
        # verifies the state that the last iteration left
        self.deferred_check: Callable[[], Awaitable[None]] | None = None
        self.is_final = False  # this is the final iteration, and all faults have healed
        self._pacer = Pacer(recorder.pacing, context)
        self._task: trio.lowlevel.Task | None = None  # the one that runs the iterations
        self._last_error = ""  # why the last iteration did not complete

    def name(self) -> str:
        """Return a unique key prefix."""
        return f"g/{self.kind}/{self.recorder.time(self.context.now()):x}"

    @property
    def now(self) -> float:
        """The true virtual time in seconds."""
        return self.context.now() / 1e9

    @property
    def clocks_jump(self) -> bool:
        """Whether clocks may jump, so that leases may expire at any time."""
        return self.fast_clocks >= 1

    @property
    def fast_clocks(self) -> float:
        """See ``history.Header``."""
        return self.recorder.header.fast_clocks

    # -- calls ------------------------------------------------------------------------------------

    def count_call(self) -> None:
        """Count a call that does not use ``request`` toward the workload's rate."""
        self._pacer.count_call()

    async def expect_ok(
        self, f: str, call: Callable[[], Awaitable[T]], *, key: str = "", value: str | int | None = None
    ) -> T:
        """Make a call that must succeed, and return its response.

        Raises:
            Indeterminate: There was no conclusive response.
            Anomaly: The call was rejected.
        """
        response = await self.request(f, call, key=key, value=value)
        if isinstance(response, RpcError):
            raise Anomaly(f"{f} {key} was rejected: {response}", violates=_JUSTIFIED)
        return response

    async def expect_error(
        self,
        f: str,
        call: Callable[[], Awaitable[object]],
        expected: RpcError,
        *,
        key: str = "",
        value: str | int | None = None,
    ) -> None:
        """Make a call that must be rejected with the ``expected`` error. Raises like ``expect_ok``."""
        response = await self.request(f, call, key=key, value=value)
        if not isinstance(response, RpcError):
            raise Anomaly(f"{f} {key} should fail with {expected.message!r}, but returned {response}")
        self.check_equal(f"the error of {f} {key}", response.message, expected.message)

    async def request(
        self,
        f: str,
        call: Callable[[], Awaitable[T]],
        *,
        key: str = "",
        value: str | int | None = None,
        client: RpcClient | None = None,
    ) -> T | RpcError:
        """Make a call and return its response or error. Pass ``client`` if the call uses another client.

        Raises:
            Indeterminate: The outcome is unknown, or the error is transient.
        """
        await self.pace()
        found: list[T | RpcError] = []
        times = invoked = 0

        def describe() -> str:
            response = describe_response(found[0]) if found else "unknown"
            return f"{describe_call(f, call, key, value)} -> {response}"

        async def act() -> int:
            nonlocal times, invoked
            times, invoked = times + 1, self.recorder.latest
            self.recorder.descriptions[invoked] = describe
            try:
                found.append(request := await with_login(client or self.client, call))
                return _revision_in(request)
            except RpcError as error:
                if not is_inconclusive(error):
                    found.append(error)
                raise

        endpoint, *others = (client or self.client).endpoints
        member = "" if others else Cluster.host_at(endpoint)
        operation = Operation(self.context.number, f"{self.kind}.{f}", 0, key=key, value=value, member=member)
        await self.recorder.call_once(operation, act, self.context.now)  # a retry would change the response
        self.last_call = invoked
        if not found:
            raise Indeterminate(self.recorder.last_error)
        if times > 1:
            raise Indeterminate("the call was retried, and the first attempt may also have taken effect")
        if self.now > self.known_until:
            raise Indeterminate("the response arrived too late to be checked")
        return found[0]

    async def attempt(self, f: str, call: Callable[[], Awaitable[T]]) -> T | TercetError:
        """Make a call once, without a pause before it. Return its result or its error, of any kind."""
        outcomes: list[T | TercetError] = []

        def describe() -> str:
            response = describe_response(outcomes[0]) if outcomes else "unknown"
            return f"{describe_call(f, call)} -> {response}"

        async def act() -> int:
            self.recorder.descriptions[self.recorder.latest] = describe
            try:
                outcomes.append(await call())
            except TercetError as error:
                outcomes.append(error)
                raise
            return 0

        operation = Operation(self.context.number, f"{self.kind}.{f}", 0)
        await self.recorder.call_once(operation, act, self.context.now)
        return outcomes[0]

    async def pace(self) -> None:
        """Count a call toward the workload's rate, and pause if the workload is ahead of it."""
        self.count_call()
        if trio.lowlevel.current_task() is self._task:  # the calls of other tasks are meant to race
            await self._pacer.before_step()

    async def compact(self, revision: int, *, physical: bool = False) -> None:
        """Compact, except in the final iteration, when other workloads need the history to finish."""
        if self.is_final:
            return
        self.recorder.add_compactions([(self.recorder.time(self.context.now()), revision)])
        call = partial(self.client.compact, revision, physical=physical)
        response = await self.request("compact", call, value=revision)
        if isinstance(response, RpcError) and response != rpc_errors.COMPACTED:
            raise Anomaly(f"the compaction at {revision} was rejected: {response}", violates=_JUSTIFIED)

    async def concurrently(self, *actions: Callable[[], Awaitable[object]]) -> None:
        """Run the actions concurrently to completion, then raise one of their errors, preferring an
        anomaly.
        """
        problems: list[Exception] = []

        async def act(action: Callable[[], Awaitable[object]]) -> None:
            try:
                await action()
            except (Indeterminate, Anomaly, TercetError) as problem:
                problems.append(problem)

        async with trio.open_nursery() as nursery:
            for action in actions:
                nursery.start_soon(act, action)
        if problems:
            raise next((problem for problem in problems if isinstance(problem, Anomaly)), problems[0])

    # -- checks -----------------------------------------------------------------------------------

    def check_equal(self, what: str, found: object, expected: object) -> None:
        """Raise ``Anomaly`` with the first difference, if the values differ."""
        self.checked += 1
        if found != expected:
            raise Anomaly(describe_mismatch(what, found, expected))

    def check_events(
        self, watch: str, received: Sequence[ModelEvent], expected: Sequence[ModelEvent]
    ) -> None:
        """Raise ``Anomaly`` with the first wrong event, if there is one. ``watch`` describes the watch."""
        self.checked += 1
        if list(received) != list(expected):
            raise Anomaly(describe_wrong_event(watch, received, expected))

    def check(self, holds: bool, what: str, *calls: int, violates: str = "") -> None:
        """Raise ``Anomaly`` with these arguments unless the condition holds."""
        self.checked += 1
        if not holds:
            raise Anomaly(what, *calls, violates=violates)

    # -- iterations -------------------------------------------------------------------------------

    async def run(self, iteration: Iteration, pause_ms: int, checks: str) -> None:
        """Run iterations until ``context.stop``, then one more without faults. Stop at the first anomaly.

        Args:
            pause_ms: The maximum pause between two iterations.
            checks: The property of an anomaly that names none.
        """
        self._task = trio.lowlevel.current_task()
        try:
            while not self.context.stop.is_set():
                if self.recorder.admit(self.kind, self.context.number, self.context.now()):
                    await self._run_iteration(iteration)
                await self._pacer.between_iterations(self.rng.randrange(1, pause_ms + 1) / 1000)
            if self.checked and self.kind in self.recorder.pacing.brief:
                await self._run_iteration(FeatureClient._run_deferred_check)
            else:
                await self._run_final_iteration(iteration)
        except Anomaly as anomaly:
            self.recorder.has_anomaly = True
            self.record("wrong", key=anomaly.violates or checks, value=anomaly.calls, error=str(anomaly))
        finally:  # also if the client is killed or the run stops early
            self.record("checked", value=self.checked)

    async def _run_final_iteration(self, iteration: Iteration) -> None:
        """Complete an iteration, unless clock jumps, a full database or slow real hosts prevent it."""
        self.is_final, deadline, attempts = True, self.now + _PROGRESS_SECONDS, 0
        while not await self._run_iteration(iteration):
            attempts += 1
            is_full = rpc_errors.NO_SPACE.message in self._last_error  # the v2 API wraps it
            if is_full and not self.checked:
                await recover_from_quota(self.context, self.recorder)  # or the run would be inconclusive
            if attempts < _FINAL_ATTEMPTS:
                continue
            if self.clocks_jump or is_full or self.timeout_scale > 1:
                return
            if self.now >= deadline:
                text = f"no iteration completed after all faults had healed: {self._last_error}"
                raise Anomaly(text, violates="progress")
            await self.clock.sleep(_RETRY_SECONDS)

    async def _run_iteration(self, iteration: Iteration) -> bool:
        """Run one iteration and return whether it completed."""
        try:
            await self._run_deferred_check()
            await iteration(self)
            if self.is_final:
                await self._run_deferred_check()
        except (Indeterminate, OutcomeUnknown) as unknown:
            self._last_error = str(unknown)
            return False
        except TercetError as error:
            self._last_error = str(error)
            if is_inconclusive(error):
                return False
            if self.clocks_jump and cause_of(error) is ErrorCause.LEASE_EXPIRED:
                return False
            raise Anomaly(str(error), violates=_JUSTIFIED) from error
        finally:
            self.iterations += 1
        return True

    async def _run_deferred_check(self) -> None:
        self.known_until = inf
        deferred_check, self.deferred_check = self.deferred_check, None
        if deferred_check is not None:
            await deferred_check()
            self.known_until = inf

    def record(self, f: str, *, key: str = "", value: Value = None, error: str = "") -> None:
        """Record an event in the history at the current time. ``error`` marks it as an anomaly."""
        begin, end = (self.recorder.time(self.context.now()) for _ in range(2))
        number, unique_name = self.context.number, f"{self.kind}.{f}"
        self.recorder.note(
            Operation(number, unique_name, begin, end, "ok", key=key, value=value, error=error)
        )


Iteration: TypeAlias = Callable[[FeatureClient], Awaitable[None]]


async def run_feature(
    kind: str,
    iteration: Iteration,
    recorder: Recorder,
    context: ClientContext,
    pause_ms: int,
    *,
    gateway: bool,
    checks: str,
) -> None:
    """Run one feature workload until a few seconds after ``context.stop``."""
    if gateway and context.world.rng.stream(f"features/{kind}/way").random() < _GATEWAY_FRACTION:
        context = via_gateway(context)
    async with context.client(request_timeout=_CALL_SECONDS, login=LOGIN) as client:
        await FeatureClient(kind, recorder, context, client).run(iteration, pause_ms, checks)


def _revision_in(response: object) -> int:
    """Return the revision in a response's header, or 0 if it has none."""
    return getattr(getattr(response, "header", None), "revision", 0)
