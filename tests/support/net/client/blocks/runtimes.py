"""The event loops, and the ways in which each of them cancels a block."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import Any

import anyio
import outcome
import pytest
import trio

from tercet.net.client.bridges import trio_thread
from tercet.net.client.bridges.asyncio_cancellation import IGNORES_ANYIO

from .trial import Trial

#: Runs the block. Its argument is the function that cancels it.
Program = Callable[[Callable[[], object]], Coroutine[Any, Any, None]]

#: A timeout in seconds that expires only through ``_Loop.expire_timeout``.
_FOREVER = 1e6
#: The iterations of an asyncio loop in which a cancellation reaches the caller, even through a task group.
_REACTION_ITERATIONS = 6


# Each of these functions runs a program, and absorbs only the exception that its own cancellation causes.


async def _cancel_scope(program: Program) -> None:
    with trio.CancelScope() as scope:
        await program(scope.cancel)


async def _anyio_cancel_scope(program: Program) -> None:
    with anyio.CancelScope() as scope:
        await program(scope.cancel)


async def _task_cancel(program: Program) -> None:
    task: asyncio.Task[None] = asyncio.create_task(program(lambda: task.cancel()))
    with suppress(asyncio.CancelledError):
        await task


async def _timeout(program: Program) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(_FOREVER):
            await program(_Loop.expire_timeout)


async def _wait_for(program: Program) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(program(_Loop.expire_timeout), _FOREVER)


async def _task_group(program: Program) -> None:
    failure = asyncio.Event()

    async def sibling() -> None:
        await failure.wait()
        raise ZeroDivisionError

    async def parent() -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(sibling())
                group.create_task(program(failure.set)).add_done_callback(lambda _: failure.set())
        except* ZeroDivisionError:
            pass

    await asyncio.create_task(parent())  # before Python 3.13, the group leaves its task as "cancelling"


@dataclass(frozen=True)
class Runtime:
    """An event loop and a way to cancel.

    Attributes:
        library: "trio", "asyncio", or "blocking" for the blocking client.
        cancellable: Runs a program. None: the blocking client, which gets ``KeyboardInterrupt``.
        is_repeated: Cancel again at every later point. A cancel scope does that by itself.
        is_anyio: AnyIO starts the loop. Otherwise the client acts as in a program without AnyIO.
    """

    library: str
    cancellable: Callable[[Program], Awaitable[None]] | None
    is_repeated: bool = False
    is_anyio: bool = False

    def run(self, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run ``main`` on a new event loop."""
        if self.is_anyio:
            anyio.run(main, backend=self.library)
        elif self.library == "trio":
            trio.run(main)
        else:
            context = copy_context()
            context.run(IGNORES_ANYIO.set, True)
            with asyncio.Runner(loop_factory=_Loop) as runner:
                runner.run(main(), context=context)


RUNTIMES = {
    "trio": Runtime("trio", _cancel_scope),
    "cancel": Runtime("asyncio", _task_cancel),
    "cancel_repeatedly": Runtime("asyncio", _task_cancel, is_repeated=True),
    "timeout": Runtime("asyncio", _timeout),
    "wait_for": Runtime("asyncio", _wait_for),
    "task_group": Runtime("asyncio", _task_group),
    "anyio_on_asyncio": Runtime("asyncio", _anyio_cancel_scope, is_anyio=True),
    "anyio_on_trio": Runtime("trio", _anyio_cancel_scope, is_anyio=True),
    "interrupt": Runtime("blocking", None),
    "interrupt_repeatedly": Runtime("blocking", None, is_repeated=True),
}


class _Loop(asyncio.SelectorEventLoop):
    """An asyncio loop on which the test decides when the timeout of ``_FOREVER`` expires."""

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:
        if when > self.time() + _FOREVER / 2:
            self._expire = partial(callback, *args)
        return super().call_at(when, callback, *args, context=context)

    @staticmethod
    def expire_timeout() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, _Loop)
        loop._expire()


@contextmanager
def following_the_bridge(trial: Trial) -> Iterator[None]:
    """Let ``trial`` observe the Trio loops that bridges start."""
    main = trio_thread.TrioThread._main

    async def observed_main(thread: trio_thread.TrioThread, *arguments: Any) -> None:
        trial.thread = thread
        trial.follow_current_task("bridge")
        await main(thread, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trio_thread.TrioThread, "_main", observed_main)
        # A trial identifies an operation by its task, and checks that the task ends.
        patch.setattr(trio_thread, "IDLE_WORKERS_MAX", 0)
        yield


# Trio.


def cancel_on_trio(trial: Trial, cancel: Callable[[], object]) -> None:
    """Cancel the caller, which runs on the loop that has reached the point."""
    trial.record_disturbance()
    cancel()


# asyncio.


class FollowedCoroutine:
    """An awaitable that makes the suspensions of a coroutine on asyncio points."""

    def __init__(self, trial: Trial, coroutine: Coroutine[Any, Any, None]) -> None:
        self._trial = trial
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, None]:
        received: outcome.Outcome[None] = outcome.Value(None)
        while True:
            try:
                future = received.send(self._coroutine)
            except StopIteration:
                return
            asyncio.get_running_loop().call_soon(self._trial.reach, "caller", "suspends")
            if future is not None:  # this callback precedes the task's: the result is ready, but not taken
                future.add_done_callback(lambda _: self._trial.reach("caller", "resumes"))
            try:
                received = outcome.Value((yield future))
            except BaseException as error:
                received = outcome.Error(error)


def cancel_on_asyncio(trial: Trial, loop: asyncio.AbstractEventLoop, cancel: Callable[[], object]) -> None:
    """Cancel the caller, from its own thread or from that of the bridge."""

    def cancel_block() -> None:
        if trial.phase:
            trial.record_disturbance()
            cancel()

    def wait_for_reaction(iterations: int) -> None:
        if iterations:
            loop.call_soon(wait_for_reaction, iterations - 1)
        else:
            trial.caller_has_reacted()

    def tell_caller() -> None:
        loop.call_soon_threadsafe(cancel_block)
        loop.call_soon_threadsafe(wait_for_reaction, _REACTION_ITERATIONS)

    if trio.lowlevel.in_trio_run():
        trial.hold_trio_thread(tell_caller)
    else:
        cancel_block()


# The blocking client.


class Interrupter:
    """Raises ``KeyboardInterrupt`` where the blocking client waits, as Python's handler of SIGINT does.

    ``tests/e2e/clients/test_bridge_protocol.py`` covers real signals, which can arrive at any instruction.
    """

    def __init__(self, trial: Trial) -> None:
        self._trial = trial
        self._caller = threading.current_thread()
        self._queue: SimpleQueue[Callable[[], object]] = SimpleQueue()  # of the caller's last wait
        self._is_pending = False
        self._has_raised = False

    def interrupt(self) -> None:
        """Interrupt the caller, from its own thread or from that of the bridge."""
        if threading.current_thread() is self._caller:
            self._is_pending = True
        else:
            self._trial.hold_trio_thread(self._tell_caller)

    @contextmanager
    def following_the_caller(self) -> Iterator[None]:
        """Make the waits of the blocking client points."""
        interrupter = self

        class FollowedQueue(SimpleQueue[Callable[[], object]]):
            def get(self, block: bool = True, timeout: float | None = None) -> Callable[[], object]:
                interrupter._queue = self
                if interrupter._has_raised:
                    interrupter._has_raised = False
                    interrupter._trial.caller_has_reacted()
                interrupter._reach("suspends")
                function = super().get(block, timeout)
                interrupter._reach("resumes")
                return function

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(trio_thread, "SimpleQueue", FollowedQueue)
            yield

    def _tell_caller(self) -> None:
        self._is_pending = True
        self._queue.put(lambda: None)

    def _reach(self, edge: str) -> None:
        self._trial.reach("caller", edge)
        if self._is_pending and self._trial.phase:
            self._is_pending = False
            self._has_raised = True
            self._trial.record_disturbance()
            raise KeyboardInterrupt
