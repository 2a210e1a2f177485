"""The callee's side of an endpoint: its instances, and a task for each call."""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from contextvars import Context, copy_context
from functools import lru_cache, partial
from math import inf
from typing import Any, Final, NamedTuple

import msgspec
from trio.lowlevel import disable_ki_protection

from tercet.core.remote.callee import Task
from tercet.core.remote.circuit import Waitable
from tercet.core.remote.endpoint import Endpoint
from tercet.core.remote.frames import Outcome
from tercet.core.remote.send_queue import Unencoded
from tercet.net.common.task_events import CURRENT_TASK, REMOTE_TASKS, RemoteTaskEvent
from tercet.net.common.tasks import BUSY_SECONDS_MAX
from tercet.net.common.turns import Party, Place
from tercet.net.common.user_errors import exc_info_of

from ...values.signatures import Mismatch, OtherCaller
from ..holding.handle import LockHandle
from ..recipes.task_errors import class_names, describe_error, is_bug
from .driver import LOGGER, EndpointDriver
from .failure import Failure, Kind, failure_of, refusal, withheld
from .loop import TaskGroup
from .method import RemoteMethod, remote_methods, served_class, service_of
from .signature import read_declaration

#: The tasks that are cancelled in one iteration of the loop, as after the loss of a caller with thousands.
CANCELS_MAX: Final = 256
#: A generator whose timeouts end this many waits for its reader in a row then waits regardless of them.
_OVERRUNS_MAX: Final = 4
#: Of the equal errors of one method, one is logged in this many seconds.
_LOG_INTERVAL_SECONDS: Final = 10.0
_GRACE_POLL_SECONDS: Final = 0.02


class Instance(Waitable):
    """An object and the calls that run on it. Raises ``TypeError`` if its class cannot be served.

    Attributes:
        held: What its methods get as ``held``; None if it has no key.
        is_open: It takes new calls.
        is_lost: It has lost its key.
    """

    __slots__ = (
        "_are_results_buffered",
        "context",
        "group",
        "held",
        "is_lost",
        "is_open",
        "key",
        "kind",
        "service",
        "target",
        "tasks",
    )

    def __init__(self, target: object) -> None:
        if isinstance(target, type):
            raise TypeError(f"serve needs an instance, got the class {target.__name__}")
        self.waiters = []
        self.target = target
        kind: Any = type(target)
        self.kind = kind
        self.service = _checked_service(kind)
        self.key = ""
        self.held: LockHandle | None = None
        self.is_open = False
        self.is_lost = False
        self.tasks: dict[Task, None] = {}
        self.context: Context
        self.group: TaskGroup
        self._are_results_buffered: Callable[[], bool] | None = None

    def is_busy(self, endpoint: Endpoint) -> bool:
        """Once it takes no new calls: return whether one runs, or a close of the client may drop a result."""
        if self.tasks or endpoint.has_unsent_results:
            self._are_results_buffered = None
            return True
        # Later results are those of other instances, which may always have some in flight.
        are_buffered = self._are_results_buffered or endpoint.track_sent_results()
        self._are_results_buffered = are_buffered
        return are_buffered()


@lru_cache(1024)
def _checked_service(kind: type) -> str:
    """Like ``service_of``, but also raise now for a type that a call would fail to send."""
    for method in remote_methods(kind).values():
        _ = method.declaration
    return service_of(kind)


class _Binding(NamedTuple):
    """A method of this process, as one caller has declared it."""

    method: RemoteMethod[..., Any, Any]
    caller: OtherCaller | None


@lru_cache(256)
def _bind(kind: type, declaration: bytes) -> _Binding | Failure:
    try:
        declared = read_declaration(declaration)
        method = remote_methods(kind).get(declared.name)
        if method is None:
            raise Mismatch("its class has no such method")
        return _Binding(method, method.signature.compare(declared, served_class(kind)))
    except Mismatch as problem:
        return refusal(str(problem))
    except Exception as problem:  # the description comes from another process, and must not end this one
        return refusal(f"the types cannot be compared: {describe_error(problem)}")


class MethodRunner:
    """The instances of one endpoint."""

    def __init__(self, driver: EndpointDriver) -> None:
        self.instances: dict[int, Instance] = {}  # by number
        self._driver = driver
        self._loop = driver.loop
        self._starting: dict[Task, Instance] = {}  # spawned, and not yet running
        self._running: dict[Task, tuple[Instance, Place]] = {}  # some may still wait for their first turn
        self._postponed: list[Task] = []  # running, and to be cancelled in the next iterations
        self._logged: dict[tuple[str, tuple[str, ...]], tuple[float, int]] = {}  # the time, and errors since

    @asynccontextmanager
    async def hosting(self, number: int, instance: Instance, grace: float) -> AsyncIterator[None]:
        """Run the calls of an instance during the body, with its context variables. The exit awaits them."""
        async with self._loop.open_group() as instance.group:
            instance.context = copy_context()
            instance.context.run(CURRENT_TASK.set, (instance.service, instance.key))
            instance.is_open = True
            self.instances[number] = instance
            try:
                yield
                instance.is_open = False
                await self._let_finish(instance, grace)
            finally:
                del self.instances[number]
                self._end_calls(instance)
                await self._loop.wait_shielded(instance, lambda: not instance.tasks)

    async def _let_finish(self, instance: Instance, grace: float) -> None:
        driver = self._driver
        deadline = driver.now() + grace
        while instance.is_busy(driver.endpoint) and driver.now() < deadline:
            await self._loop.sleep(_GRACE_POLL_SECONDS)

    def on_loss(self, instance: Instance) -> None:
        """End the calls of an instance that has lost its key."""
        instance.is_lost = True
        self._end_calls(instance)

    def _end_calls(self, instance: Instance) -> None:
        """Cancel the calls of an instance, and start no further one."""
        instance.is_open = False
        if instance.tasks:
            for task in list(instance.tasks):
                task.circuit.cancel(task)
            self._driver.flush()

    # What the driver calls.

    def start_tasks(self) -> None:
        """Spawn a task for each call that has arrived. The callers' credit limits their number."""
        while task := self._driver.endpoint.next_task():
            instance = self.instances.get(task.instance)
            # The permission of a circuit covers only its own class.
            if instance is None or not instance.is_open or instance.service != task.circuit.service:
                task.circuit.end(task, Outcome.ABSENT)
                continue
            self._starting[task] = instance
            instance.tasks[task] = None
            task.runner = instance.group.spawn(partial(self._run, task), instance.context, instance.service)

    def cancel_tasks(self, tasks: Sequence[Task]) -> None:
        """Cancel tasks, or keep them from beginning."""
        for number, task in enumerate(tasks):
            self._cancel(task, is_one_of_many=number >= CANCELS_MAX)

    def _cancel(self, task: Task, *, is_one_of_many: bool) -> None:
        if instance := self._starting.pop(task, None):
            self._end(task, instance, Outcome.ABSENT, b"")
        elif task in self._running:
            instance, place = self._running[task]
            self._loop.turns.hurry(place)  # its caller waits for its end only for a while
            # A generator that waits for its reader is woken anyway, and must then get the cancellation.
            if is_one_of_many and instance.is_open and not task.waiters:
                self._postponed.append(task)
                if len(self._postponed) == 1:
                    self._loop.call_soon(self._cancel_postponed)
            else:
                self._cancel_running(task)

    def _cancel_postponed(self) -> None:
        for task in self._postponed[:CANCELS_MAX]:
            self._cancel_running(task)
        del self._postponed[:CANCELS_MAX]
        if self._postponed:
            self._loop.call_soon(self._cancel_postponed)

    def _cancel_running(self, task: Task) -> None:
        if task in self._running:
            instance, _ = self._running[task]
            is_lost = instance.is_lost or (instance.held is not None and instance.held.lease.lost)
            instance.group.cancel(task.runner, is_urgent=is_lost)

    # One task.

    async def _run(self, task: Task) -> None:
        """Run a call to its end. Only a cancellation, or an exception that stops a program, escapes."""
        instance = self._starting.pop(task, None)
        if instance is None:
            return
        circuit = task.circuit
        if circuit.party is None:
            circuit.party = Party()
        place = Place(circuit.party)
        self._running[task] = (instance, place)
        outcome: Outcome | None = None
        value: bytes | Unencoded = b""
        try:
            outcome, value = await self._loop.turns.pace(self._begin_and_call(task, instance), place)
        finally:
            del self._running[task]
            if outcome is None:
                outcome = Outcome.INTERRUPTED if task.has_begun else Outcome.ABSENT
            self._end(task, instance, outcome, value)

    @disable_ki_protection
    async def _begin_and_call(self, task: Task, instance: Instance) -> tuple[Outcome, bytes | Unencoded]:
        """Wait for room, and then run the method, unless its instance or its caller has gone."""
        circuit = task.circuit
        while not (task.is_cancelled or circuit.ask_for_room(task)):
            await self._loop.wait(task)
        await self._loop.check_start()
        is_lost = instance.held is not None and instance.held.lost
        if not instance.is_open or is_lost or not circuit.may_start(task, self._driver.now()):
            return Outcome.ABSENT, b""
        circuit.begin(task)
        if self._driver.endpoint.next_work():  # credit for the caller, or the turn of the next task in line
            self._loop.flush_soon()
        return await self._call(task, instance)

    def _end(self, task: Task, instance: Instance, outcome: Outcome, value: bytes | Unencoded) -> None:
        task.circuit.end(task, outcome, value)
        task.runner = None
        del instance.tasks[task]
        if not instance.tasks and instance.waiters:
            self._loop.wake(instance)
        # Other tasks that have begun in this iteration may be about to add their results to the batch.
        if self._starting or self._loop.turns.is_contended:
            self._loop.flush_soon()
        else:
            self._driver.flush()

    async def _call(self, task: Task, instance: Instance) -> tuple[Outcome, bytes | Unencoded]:
        """Decode the arguments, and run the method."""
        binding = _bind(instance.kind, task.signature)
        if isinstance(binding, Failure):
            return Outcome.FAILED, binding.encode()
        method, caller = binding
        try:
            arguments = method.signature.decode_arguments(task.arguments, caller)
        except Exception as error:
            return Outcome.FAILED, _refusal_of_arguments(error, task).encode()
        task.arguments = b""
        metrics = self._driver.metrics[method]
        metrics.open_tasks += 1
        label = "cancelled"
        failure: BaseException | None = None
        if REMOTE_TASKS.is_active:
            REMOTE_TASKS.send(RemoteTaskEvent(task, repr(method), instance.service, instance.key, arguments))
        try:
            function = getattr(instance.target, method.name)  # a subclass may override it
            running = function(instance.held, **arguments) if method.takes_held else function(**arguments)
            if method.is_stream:
                await self._stream(task, running, method)
                # If the generator has caught a cancellation, its reader must not see a normal end.
                await self._loop.check_start()
                if task.is_cancelled:
                    return Outcome.INTERRUPTED, b""
                value: bytes | Unencoded = b""
            else:
                value = _sendable(await running, method, task)
            label = "returned"
            if caller is not None and caller.result_problem:
                return Outcome.FAILED, refusal(caller.result_problem, Kind.UNREADABLE).encode()
            return Outcome.RETURNED, value
        except BaseException as error:
            failure, interruption = self._split(error)
            if failure is None:
                raise
            if interruption is not None:  # a cleanup has failed during a cancellation
                self._report(failure, method, instance)
                raise interruption from None
            described = failure_of(error, instance.service, may_read=task.circuit.may_read)
            label = "rejected" if described.kind is Kind.REJECTED else "failed"
            if described.kind is not Kind.REJECTED:
                self._report(error, method, instance)
            return Outcome.FAILED, described.encode()
        finally:
            metrics.open_tasks -= 1
            metrics.tasks[label] += 1
            if REMOTE_TASKS.is_active:
                REMOTE_TASKS.send(
                    RemoteTaskEvent(
                        task, repr(method), instance.service, instance.key, arguments, label, failure
                    )
                )
            failure = None  # its traceback refers to this frame

    def _split(self, error: BaseException) -> tuple[BaseException | None, BaseException | None]:
        """Return the part of an exception that fails only its call, and the part that must propagate."""
        if isinstance(error, BaseExceptionGroup):
            return error.split(lambda part: self._is_failure(part))  # Python 3.11 takes no method
        return (error, None) if self._is_failure(error) else (None, error)

    def _is_failure(self, error: BaseException) -> bool:
        if isinstance(error, GeneratorExit):
            return self._loop.is_running_here()  # otherwise, the garbage collector closes the task
        asyncio = sys.modules.get("asyncio")
        if asyncio is not None and isinstance(error, asyncio.CancelledError):
            return not self._loop.is_cancellation(error)  # the method may have awaited a cancelled future
        return isinstance(error, Exception)

    async def _stream(
        self, task: Task, generator: AsyncGenerator[Any, None], method: RemoteMethod[..., Any, Any]
    ) -> None:
        """Send the items of a generator.

        Like ``asynccontextmanager``, this throws an interruption in at the ``yield``. The generator's own
        nurseries and timeouts enclose the waits here, so they must see what they have caused.

        An item that cannot be sent closes the generator instead. It could catch that error, and the stream
        would then end normally without the item.
        """
        circuit = task.circuit
        encode = method.signature.encode_result
        flush_soon = self._loop.flush_soon
        circuit.begin_stream(task)
        flush_soon()
        thrown: BaseException | None = None
        overruns = 0
        now = self._driver.now
        busy_until = inf
        try:
            while True:
                try:
                    item = await (generator.asend(None) if thrown is None else generator.athrow(thrown))
                except StopAsyncIteration:
                    return
                finally:
                    has_caught = thrown is not None
                    thrown = None
                if has_caught and task.is_cancelled:
                    return
                data = encode(item)
                try:
                    must_pause = circuit.put(task, data)
                    if len(task.items) <= 1:
                        flush_soon()
                        busy_until = now() + BUSY_SECONDS_MAX
                    elif now() > busy_until:  # it computes, and has let no flush happen since that item
                        must_pause = True
                    if must_pause or task.is_cancelled:
                        overruns += 1
                        await self._wait_for_reader(task, is_shielded=overruns > _OVERRUNS_MAX)
                        overruns = 0
                        if task.is_cancelled:  # it has caught an earlier cancellation, or is shielded
                            return
                except GeneratorExit:
                    raise
                except BaseException as error:
                    thrown = error
        finally:
            try:
                await generator.aclose()
            except* GeneratorExit:  # a nursery of the generator has wrapped it
                pass

    async def _wait_for_reader(self, task: Task, *, is_shielded: bool) -> None:
        def may_continue() -> bool:
            return task.is_cancelled or (task.credit > 0 and task.circuit.ask_for_room(task))

        try:
            if is_shielded:
                await self._loop.wait_shielded(task, may_continue)
            await self._loop.checkpoint()
            while not may_continue():  # last, so that no other generator takes the room before the next item
                await self._loop.wait(task)
        finally:
            task.circuit.leave_line(task)
            self._loop.flush_soon()
        if task.is_cancelled:
            await self._loop.checkpoint()

    def _report(self, error: BaseException, method: RemoteMethod[..., Any, Any], instance: Instance) -> None:
        """Log an unexpected exception. The caller may be gone, or may take it for a fault."""
        if is_bug(error):
            self._driver.client.world.report_bug(f"{method} at {instance.key!r}", error)
        source = (repr(method), class_names(error))
        logged_at, omitted = self._logged.get(source, (-inf, 0))
        now = self._driver.now()
        if now < logged_at + _LOG_INTERVAL_SECONDS:
            self._logged[source] = (logged_at, omitted + 1)
            return
        self._logged[source] = (now, 0)
        others = f", like {omitted} calls since the last such record" if omitted else ""
        LOGGER.error("%s at %r has failed%s", method, instance.key, others, exc_info=exc_info_of(error))


def _sendable(result: object, method: RemoteMethod[..., Any, Any], task: Task) -> bytes | Unencoded:
    """Check and encode a result. Without room, keep no copy of one that cannot change before it is sent."""
    data = method.signature.encode_result(result)
    if type(result) in (bytes, str) and not task.circuit.has_room():
        return Unencoded(len(data), partial(msgspec.msgpack.encode, result))
    return data


def _refusal_of_arguments(error: Exception, task: Task) -> Failure:
    """A validator is the callee's code, so its text obeys the same permission as that of the method."""
    if isinstance(error, Mismatch):
        return refusal(str(error))
    if task.circuit.may_read:
        return refusal(f"an argument is invalid: {describe_error(error)}")
    return refusal(withheld("an argument is invalid", task.circuit.service))
