"""Base for feature workloads: clients that exercise one feature on private keys and check every response.

A workload runs in iterations. An iteration generates calls, updates a simple model, and compares each entire
response with that model. No other client touches its keys, so no search is needed. An indeterminate outcome
ends the iteration, and the next one uses new keys. The state that an iteration leaves is verified at the
start of the next one (``deferred_check``), when members may have crashed or installed a snapshot. After
healing, one more iteration must complete, so every workload checks something. That iteration meets no
fault, so a campaign lets most workloads skip it once they have completed one (``Pacing.brief``).

Calls are recorded in the history as ``kind.call``. An anomaly is the ``error`` of the note ``kind.wrong``,
which has the time at which the check failed. A report marks only the calls that the check has named.

A report tells the story of an anomaly's objects: the ``objects`` of its check, the keys that differ, and
those of the enclosing ``about`` blocks. An anomaly that names no object and no call is about its whole
iteration: the keys from ``name``, and whatever the iteration has passed to ``involve``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar

import trio

from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.rpc_errors import RpcError
from tercet.jepsen_like.history.format import Operation, Value
from tercet.net.client.client import Client
from tercet.net.client.rpc.errors import is_caused_by_full_database
from tercet.net.common.request_memory import HOLD_SECONDS
from tercet.sim.cluster import Cluster
from tercet.sim.common.objects import Component, ObjectId, ObjectKind
from tercet.sim.common.violation import Discrepancy
from tercet.sim.faults.operator import LOGIN, with_login
from tercet.sim.world.host import CURRENT_PROCESS

from ..accepted_errors import ErrorCause, cause_of, is_inconclusive
from ..clients.gateway import via_gateway
from ..pacing import Pacer
from ..quota_recovery import recover_from_quota
from ..recorder import Recorder
from .call_text import describe_call, describe_response, request_that_raised
from .mismatch import ModelEvent, describe_mismatch, describe_wrong_event

if TYPE_CHECKING:
    from tercet.net.client.rpc.client import RpcClient
    from tercet.sim.run import ClientContext

T = TypeVar("T")

_CALL_SECONDS: Final = 2.0
_FINAL_ATTEMPTS: Final = 3
_ATTEMPTS_MAX: Final = 3  # of ``retry_if_unknown``
#: A write that was lost in the last fault holds its memory until it times out, and others wait behind it.
_PROGRESS_SECONDS: Final = HOLD_SECONDS + 2
_RETRY_SECONDS: Final = 1.0
_NAMES_MAX: Final = 3  # of an iteration that become the objects of an anomaly
_JUSTIFIED: Final = "justified rejection"  # the property that an unexpected error violates
_GATEWAY_FRACTION: Final = 0.25  # fraction of eligible clients that use the JSON gateway
#: The workload to which the current task belongs.
_CURRENT_FEATURE: Final[ContextVar[FeatureClient | None]] = ContextVar("feature", default=None)
#: The objects of the ``about`` blocks that enclose the current task, the innermost first.
_CURRENT_OBJECTS: Final[ContextVar[tuple[ObjectId, ...]]] = ContextVar("objects", default=())


class Indeterminate(Exception):
    """A call's outcome is unknown or inconclusive. Ends the iteration.

    Raise it from the call's error: a ``DatabaseFull`` among its causes excuses the final iteration.
    """


class Anomaly(Exception):
    """A response that violates the model.

    It gets its time when it is created, because it may take seconds to reach ``FeatureClient.run``: other
    tasks finish first, and clients release their leases.

    Attributes:
        calls: The invocation times of the calls that show it (``FeatureClient.last_call``). May be empty.
        discrepancy: Its text, its objects, and what was expected and seen.
        seen_at: When the check failed, on the history's clock. None outside of the workload's tasks.
        violates: The name of the property (``sim.common.violation.Violation``); "" for ``Workload.checks``.
    """

    def __init__(
        self,
        text: str,
        *calls: int,
        violates: str = "",
        objects: Sequence[ObjectId] = (),
        expected: str = "",
        seen: str = "",
    ) -> None:
        """Note the time and the objects, and register the anomaly with the current task's workload."""
        super().__init__(text)
        self.calls = calls
        self.violates = violates
        self.seen_at: int | None = None
        feature = _CURRENT_FEATURE.get()
        objects = (*objects, *_CURRENT_OBJECTS.get())
        if feature is not None:
            names_nothing = not objects and not any(calls)
            if names_nothing:  # it is then about the whole iteration
                objects = feature.involved()
            self.seen_at = feature.timestamp()
            process = CURRENT_PROCESS.get(None)
            if process is not None and process.alive:  # a killed client still unwinds, and may fail checks
                feature.anomalies.append(self)
        self.discrepancy = Discrepancy(text, tuple(dict.fromkeys(objects)), expected, seen)


def unjustified(text: str, error: TercetError) -> Anomaly:
    """Return the anomaly for an error that nothing justifies. It names the call that has got the error."""
    feature = _CURRENT_FEATURE.get()
    failed_calls = () if feature is None else feature.failed_calls
    # Several calls can raise the same error object, so name only the latest.
    calls = [invoked for failure, invoked in failed_calls if failure is error][-1:]
    request, objects = request_that_raised(error)
    return Anomaly(
        text,
        *calls,
        violates=_JUSTIFIED,
        objects=objects,
        expected=f"{request or 'the call'} succeeds, or fails because of a fault",
        seen=f"{type(error).__name__}: {error}",
    )


async def retry_if_unknown(attempt: Callable[[], Awaitable[T]]) -> T:
    """Run an idempotent action and return its result. Retry while it raises ``Indeterminate``.

    The error of the last attempt reaches the caller.
    """
    for _ in range(_ATTEMPTS_MAX - 1):
        with suppress(Indeterminate):
            return await attempt()
    return await attempt()


@contextmanager
def about(*objects: ObjectId) -> Iterator[None]:
    """Add objects to every anomaly of the body, and of the tasks that it starts."""
    token = _CURRENT_OBJECTS.set((*objects, *_CURRENT_OBJECTS.get()))
    try:
        yield
    finally:
        _CURRENT_OBJECTS.reset(token)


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
        """Prepare the workload; ``run`` starts its iterations."""
        self.kind = kind
        self.recorder = recorder
        self.context = context
        self.client = client
        self.rng = context.world.rng.stream(f"features/{kind}")
        self.clock = context.world.clock
        self.db: Client = OpenClient(client)  # shares the connection and the session of ``client``
        self.checked = 0  # the number of checks so far
        self.iterations = 0  # the number of iterations that have ended
        #: The invocation time of the call that has just ended. All tasks of the workload share it, so read it
        #: before the next ``await``.
        self.last_call = 0
        self.pending_calls: set[int] = set()  # the invocation times of the calls that have not ended
        #: Those that a simulated client has seen in the current iteration, the earliest first.
        self.anomalies: list[Anomaly] = []
        #: The errors of the current iteration, each with the invocation time of its call.
        self.failed_calls: list[tuple[TercetError, int]] = []
        self.timeout_scale = context.timeout_factor  # lengthens waits on slow real hosts
        self.known_until = inf  # true time in seconds; later responses are inconclusive
        #: Verifies the state that the last iteration left.
        self.deferred_check: Callable[[], Awaitable[None]] | None = None
        self.is_final = False  # this is the final iteration, and all faults have healed
        self._pacer = Pacer(recorder.pacing, context)
        self._task: trio.lowlevel.Task | None = None  # the one that runs the iterations
        self._last_error = ""  # why the last iteration did not complete
        self._was_database_full = False  # whether a full database has caused that error
        self._unanswered_call = 0  # the invocation time of this iteration's last call without a result, or 0
        # What the current iteration is about. During a deferred check, it is still the previous iteration.
        self._names: list[str] = []
        self._involved: list[ObjectId] = []
        #: The errors that ``concurrently`` has held back in this iteration, each with the time it was raised.
        self._held_errors: list[tuple[Exception, int]] = []
        self._turns: dict[str, list[int]] = {}  # see ``in_turn``: the positions that are left, by topic

    def in_turn(self, topic: str, choices: Sequence[T]) -> T:
        """Return a random choice. Repeat one only after all choices of this topic have had their turn."""
        if not self._turns.get(topic):
            self._turns[topic] = self.rng.sample(range(len(choices)), len(choices))
        return choices[self._turns[topic].pop()]

    def name(self) -> str:
        """Return a unique key prefix."""
        name = f"g/{self.kind}/{self.recorder.unique_number(self.context.now()):x}"
        self._names.append(name)
        return name

    def involve(self, *objects: ObjectId) -> None:
        """State what the rest of the iteration and its deferred check are about.

        They become the objects of an anomaly that names nothing itself. Keys replace the results of ``name``.
        """
        self._involved += objects

    def involve_library(self) -> None:
        """State that the iteration tests the client library on this host."""
        process = CURRENT_PROCESS.get(None)
        self.involve(ObjectId.component(Component.CLIENT, "" if process is None else process.host.name))

    def involved(self) -> tuple[ObjectId, ...]:
        """Return what the current iteration is about: its objects, the latest first, and then components."""
        components = [item for item in self._involved if item.kind == ObjectKind.COMPONENT]
        specific = [item for item in self._involved if item.kind != ObjectKind.COMPONENT]
        if not any(item.kind == ObjectKind.KEY for item in specific):
            prefixes = [ObjectId.prefix(name) for name in self._names[-_NAMES_MAX:]]
            specific = prefixes + specific
        return (*reversed(specific), *components)

    def timestamp(self) -> int:
        """Return the current time on the history's clock, in ns."""
        return self.recorder.time(self.context.now(), is_passive=True)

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
            raise unjustified(f"{f} {key} was rejected: {response}", response)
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
            text = f"{f} {key} should fail with {expected.message!r}, but returned {response}"
            raise Anomaly(text, self.last_call, expected=expected.message, seen=describe_response(response))
        self.check_equal(f"the error of {f} {key}", response.message, expected.message, self.last_call)

    async def request(
        self,
        f: str,
        call: Callable[[], Awaitable[T]],
        *,
        key: str = "",
        value: str | int | None = None,
        client: RpcClient | None = None,
    ) -> T | RpcError:
        """Make and record a call, and return its response or its rejection.

        Args:
            f: The name of the call in the history. ``key`` and ``value`` are recorded with it.
            client: The client that the call uses, if that is not ``self.client``. It logs in if necessary.

        Raises:
            Indeterminate: The outcome is unknown, or the error is transient.
        """
        await self.pace()
        outcomes: list[T | RpcError] = []  # stays empty unless the call has a conclusive outcome
        invoked = 0

        def describe() -> str:
            response = describe_response(outcomes[0]) if outcomes else "unknown"
            return f"{describe_call(f, call, key, value)} -> {response}"

        async def act() -> int:
            """Make the call and store its outcome. Return its revision, for the history."""
            nonlocal invoked
            invoked = self._begin_call(describe)
            try:
                response = await with_login(client or self.client, call)
                outcomes.append(response)
                return _revision_in(response)
            except RpcError as error:
                if not is_inconclusive(error):
                    outcomes.append(error)
                    self.failed_calls.append((error, invoked))
                raise
            finally:
                self.pending_calls.discard(invoked)

        member = _member_of(client or self.client)
        operation = Operation(self.context.number, f"{self.kind}.{f}", 0, key=key, value=value, member=member)
        await self.recorder.call_once(operation, act, self.context.now)  # a retry would change the response
        self.last_call = invoked
        if not outcomes:
            self._unanswered_call = invoked
            cause = rpc_errors.NO_SPACE.fresh() if self.recorder.was_database_full else None
            raise Indeterminate(self.recorder.last_error) from cause
        if self.now > self.known_until:
            raise Indeterminate("the response arrived too late to be checked")
        return outcomes[0]

    def _begin_call(self, describe: Callable[[], str]) -> int:
        """Register the call that the recorder has just begun, and return its invocation time."""
        invoked = self.recorder.latest
        self.recorder.descriptions[invoked] = describe
        self.pending_calls.add(invoked)
        return invoked

    async def attempt(self, f: str, call: Callable[[], Awaitable[T]]) -> T | TercetError:
        """Make a call once, without a pause before it. Return its result or its error, of any kind."""
        return await self._attempt(f, call)

    async def observe(
        self,
        f: str,
        call: Callable[[], Awaitable[T]],
        *,
        value: str | int | None = None,
        client: RpcClient | None = None,
    ) -> T:
        """Return ``await call()``, and record it for reports. This has no effect on the run.

        Args:
            client: The client that the call uses. If it has only one endpoint, the report names the member.
        """
        member = "" if client is None else _member_of(client)
        outcome = await self._attempt(f, call, value=value, member=member, is_passive=True)
        if isinstance(outcome, TercetError):
            raise outcome
        return outcome

    async def _attempt(
        self,
        f: str,
        call: Callable[[], Awaitable[T]],
        *,
        value: str | int | None = None,
        member: str = "",
        is_passive: bool = False,
    ) -> T | TercetError:
        """Make and record a call. Return its result or error. See ``Recorder.time`` for ``is_passive``."""
        outcomes: list[T | TercetError] = []
        invoked = 0

        def describe() -> str:
            response = describe_response(outcomes[0]) if outcomes else "unknown"
            return f"{describe_call(f, call, value)} -> {response}"

        async def act() -> int:
            """Make the call and store its outcome. The history gets 0 in place of a revision."""
            nonlocal invoked
            invoked = self._begin_call(describe)
            try:
                outcomes.append(await call())
            except TercetError as error:
                outcomes.append(error)
                self.failed_calls.append((error, invoked))
                raise
            finally:
                self.pending_calls.discard(invoked)
            return 0

        operation = Operation(self.context.number, f"{self.kind}.{f}", 0, value=value, member=member)
        await self.recorder.call_once(operation, act, self.context.now, is_passive=is_passive)
        self.last_call = invoked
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
            text = f"the compaction at {revision} was rejected: {response}"
            raise unjustified(text, response)

    async def concurrently(self, *actions: Callable[[], Awaitable[object]]) -> None:
        """Run all actions concurrently to their end. Then raise the first anomaly, or the first error."""
        problems: list[Exception] = []

        async def act(action: Callable[[], Awaitable[object]]) -> None:
            try:
                await action()
            except (Indeterminate, Anomaly, TercetError) as problem:
                problems.append(problem)
                self._held_errors.append((problem, self.timestamp()))

        async with trio.open_nursery() as nursery:
            for action in actions:
                nursery.start_soon(act, action)
        if problems:
            anomalies = [problem for problem in problems if isinstance(problem, Anomaly)]
            raise anomalies[0] if anomalies else problems[0]

    # -- checks -----------------------------------------------------------------------------------

    def check_equal(
        self, what: str, actual: object, expected: object, *calls: int, objects: Sequence[ObjectId] = ()
    ) -> None:
        """Raise ``Anomaly`` with the first difference, ``calls`` and ``objects``, if the values differ."""
        self.checked += 1
        if actual != expected:
            raise _anomaly_of(describe_mismatch(what, actual, expected), calls, objects)

    def check_events(
        self, what: str, received: Sequence[ModelEvent], expected: Sequence[ModelEvent], watch: ObjectId
    ) -> None:
        """Raise ``Anomaly`` with the first wrong event, if there is one. ``what`` describes the watch."""
        self.checked += 1
        if list(received) != list(expected):
            raise _anomaly_of(describe_wrong_event(what, received, expected), (), [watch])

    def check(
        self,
        holds: bool,
        what: str,
        *calls: int,
        violates: str = "",
        objects: Sequence[ObjectId] = (),
        expected: str = "",
        seen: str = "",
    ) -> None:
        """Raise ``Anomaly`` with these arguments unless the condition holds."""
        self.checked += 1
        if not holds:
            raise Anomaly(what, *calls, violates=violates, objects=objects, expected=expected, seen=seen)

    # -- iterations -------------------------------------------------------------------------------

    async def run(self, iteration: Iteration, pause_ms: int, checks: str) -> None:
        """Run iterations until ``context.stop``, then one more without faults. Stop at the first anomaly.

        Args:
            pause_ms: The maximum pause between two iterations.
            checks: The property of an anomaly that names none.
        """
        self._task = trio.lowlevel.current_task()
        token = _CURRENT_FEATURE.set(self)
        try:
            while not self.context.stop.is_set():
                if self.recorder.admit(self.kind, self.context.number, self.context.now()):
                    await self._run_iteration(iteration)
                await self._pacer.between_iterations(self.rng.randrange(1, pause_ms + 1) / 1000)
            has_completed = self.checked > 0 and self.kind in self.recorder.completed_features
            if has_completed and self.kind in self.recorder.pacing.brief:
                await self._run_iteration(FeatureClient._run_deferred_check)
            else:
                await self._run_final_iteration(iteration)
        except Anomaly as anomaly:
            self._report(anomaly, checks)
        except BaseException:  # the client is killed, or the run stops
            self._report_interrupted_anomaly(checks)
            raise
        finally:  # also if the client is killed or the run stops early
            _CURRENT_FEATURE.reset(token)
            self.record("checked", value=self.checked)

    def _report_interrupted_anomaly(self, checks: str) -> None:
        """Report an anomaly that had not reached ``run`` when the workload was cancelled.

        A shrunk run stops right after its violation, while ``concurrently`` may still hold the anomaly.
        Ignore a check that fails only at the time of the cancellation, because it may be a result of that.
        """
        if self.anomalies and (self.anomalies[0].seen_at or inf) < self.context.now():
            self._report(self.anomalies[0], checks)

    def _report(self, anomaly: Anomaly, checks: str) -> None:
        """Add an anomaly to the history, at the time when its check failed."""
        self.recorder.has_anomaly = True
        seen_at = anomaly.seen_at or self.timestamp()
        note = Operation(
            self.context.number,
            f"{self.kind}.wrong",
            seen_at,
            self.timestamp(),
            "ok",
            key=anomaly.violates or checks,
            value=anomaly.calls,
            error=str(anomaly),
        )
        self.recorder.note(note)
        self.recorder.discrepancies[seen_at] = anomaly.discrepancy

    async def _run_final_iteration(self, iteration: Iteration) -> None:
        """Complete an iteration, unless clock jumps, a full database or slow real hosts prevent it.

        With one of those excuses, give up after ``_FINAL_ATTEMPTS`` attempts. Otherwise keep trying for
        ``_PROGRESS_SECONDS``, and then raise ``Anomaly``, unless an attempt has exceeded a limit that the run
        has lowered. Healing does not raise such a limit, and an iteration may need more than it allows.
        """
        self.is_final = True
        deadline = self.now + _PROGRESS_SECONDS
        attempts = 0
        has_exceeded_limit = False
        while not await self._run_iteration(iteration):
            attempts += 1
            has_exceeded_limit |= rpc_errors.TOO_MANY_REQUESTS.message in self._last_error
            if self._was_database_full and not self.checked:
                # A workload that has checked nothing would make the run inconclusive, so free some space.
                await recover_from_quota(self.context, self.recorder)
            if attempts < _FINAL_ATTEMPTS:
                continue
            has_slow_hosts = self.timeout_scale > 1
            if self.clocks_jump or self._was_database_full or has_slow_hosts:
                return
            if self.now >= deadline:
                if has_exceeded_limit and self.recorder.has_small_limits:
                    return
                text = f"no iteration completed after all faults had healed: {self._last_error}"
                calls = [self._unanswered_call] if self._unanswered_call else []
                raise Anomaly(text, *calls, violates="progress", objects=self.involved())
            await self.clock.sleep(_RETRY_SECONDS)

    async def _run_iteration(self, iteration: Iteration) -> bool:
        """Run one iteration and return whether it completed."""
        is_complete = await self._try_iteration(iteration)
        self.anomalies.clear()
        self._held_errors.clear()
        self.failed_calls.clear()
        return is_complete

    async def _try_iteration(self, iteration: Iteration) -> bool:
        """Run the deferred check and an iteration. Return False if a fault can explain why they ended early.

        Raises:
            Anomaly: A check has failed, or a call has raised an error that no fault justifies.
        """
        self._unanswered_call = 0
        try:
            await self._run_deferred_check()
            self._names.clear()
            self._involved.clear()
            await iteration(self)
            if iteration is not FeatureClient._run_deferred_check:
                self.recorder.completed_features.add(self.kind)
            if self.is_final:  # no later iteration would run it
                await self._run_deferred_check()
        except (Indeterminate, OutcomeUnknown) as unknown:
            self._last_error = str(unknown)
            self._was_database_full = is_caused_by_full_database(unknown)
            return False
        except TercetError as error:
            self._last_error = str(error)
            self._was_database_full = is_caused_by_full_database(error)
            if self._can_fault_explain(error):
                return False
            raise self._anomaly_of_error(error) from error
        finally:
            self.iterations += 1
        return True

    def _can_fault_explain(self, error: TercetError) -> bool:
        return is_inconclusive(error) or (self.clocks_jump and cause_of(error) is ErrorCause.LEASE_EXPIRED)

    def _anomaly_of_error(self, error: TercetError) -> Anomaly:
        """Return the anomaly for an unjustified error, with the time at which the error was first raised."""
        anomaly = unjustified(str(error), error)
        # ``concurrently`` may have held the error back while other tasks finished.
        raised_at = (time for held, time in self._held_errors if held is error)
        anomaly.seen_at = min(raised_at, default=anomaly.seen_at)
        return anomaly

    async def _run_deferred_check(self) -> None:
        """Run the check that the last iteration has left, if any, at most once.

        The limit ``known_until`` applies only to the iteration or the check that has set it.
        """
        self.known_until = inf
        deferred_check = self.deferred_check
        self.deferred_check = None
        if deferred_check is not None:
            await deferred_check()
            self.known_until = inf

    def record(self, f: str, *, key: str = "", value: Value = None) -> None:
        """Add a note to the history: an observation at the current time, which is not a call."""
        begin = self.recorder.time(self.context.now())
        end = self.recorder.time(self.context.now())
        number = self.context.number
        qualified_name = f"{self.kind}.{f}"
        self.recorder.note(Operation(number, qualified_name, begin, end, "ok", key=key, value=value))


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


def _anomaly_of(mismatch: Discrepancy, calls: Sequence[int], objects: Sequence[ObjectId]) -> Anomaly:
    objects = (*mismatch.objects, *objects)
    return Anomaly(mismatch.detail, *calls, objects=objects, expected=mismatch.expected, seen=mismatch.seen)


def _member_of(client: RpcClient) -> str:
    """Return the only member that a client uses, or "" if it has several."""
    endpoint, *others = client.endpoints
    return "" if others else Cluster.host_at(endpoint)


def _revision_in(response: object) -> int:
    """Return the revision in a response's header, or 0 if it has none."""
    return getattr(getattr(response, "header", None), "revision", 0)
