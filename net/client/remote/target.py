"""``Target`` and ``Stream``: the calls to one key."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from types import TracebackType
from typing import Any, NoReturn, ParamSpec, Self, TypeVar

from trio.lowlevel import enable_ki_protection

from tercet.core.errors import OutcomeUnknown
from tercet.core.remote.caller import Call
from tercet.core.remote.frames import Outcome

from ...statemachine.declare import Method
from ...values.passed_on import FILLED, types_to_describe
from ..recipes.task_errors import describe_error
from ..rpc.batches import BatchedIterator
from .calls import AnyMethod, CallSender, outcome_label, raise_error_of
from .method import RemoteMethod

P = ParamSpec("P")
R = TypeVar("R")


class Target:
    """The instances with one key, of whichever class. ``Client.at`` returns it.

    It holds no resource, and each call looks the key up again. Any number of tasks may share it.

    Example::

        class Clock:
            @tercet.remote
            async def zone(self) -> str:
                return "UTC"

        async with db.serve(Clock(), "lobby"):
            lobby = db.at("lobby")
            assert await lobby.call(Clock.zone) == "UTC"

    Attributes:
        key: The key.
    """

    def __init__(self, calls: Callable[[], CallSender], key: str) -> None:
        self.key = key
        self._calls = calls

    def __repr__(self) -> str:
        return f"<at {self.key!r}>"

    async def call(
        self, method: RemoteMethod[P, Coroutine[Any, Any, R], Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run a remote method as a child of the current task, at most once, and return its result.

        The call waits up to the client's timeout until the key has an instance that takes it. It then has no
        time limit: put a timeout around it. A cancellation cancels the remote task, and waits up to 5.5 s
        for its end. If this process is lost, the remote task is cancelled within 5 s.

        Args:
            method: The method, taken from its class and not from an instance.

        Raises:
            Unavailable: It has not started, and never will. The key has no instance that responds, that
                process runs 10,000 calls, or the instance has a class or a release that cannot take this one.
            Rejected: The method has raised it, or the user lacks a permission.
            RemoteError: The method has raised anything else, and may have had effects.
            OutcomeUnknown: The contact was lost, the instance has ended, or the result cannot be read.
            TypeError: The arguments do not fit the method. Nothing was sent.
            ValueError: They have more than 1.5 MiB. Nothing was sent.
        """
        if type(method) is not RemoteMethod or method.is_stream:
            _raise_for_wrong_method(method)
        arguments = method.signature.encode_arguments(args, kwargs)
        declaration = _declaration(method, args, kwargs)
        calls = self._calls()
        driver = calls.driver
        metrics = driver.metrics[method]
        metrics.open_calls += 1
        started_at = driver.now()
        label = "returned"
        try:
            call = await calls.begin(self.key, method, declaration, arguments)
            if call.outcome is not Outcome.RETURNED:
                raise_error_of(call, self.key, method)
            try:
                result: R = method.signature.decode_result(call.value)
            except Exception as problem:
                raise _unreadable(method, self.key, problem) from None
            return result
        except BaseException as error:
            label = outcome_label(error)
            raise
        finally:
            metrics.open_calls -= 1
            metrics.calls[label] += 1
            metrics.observe(driver.now() - started_at)

    def stream(
        self, method: RemoteMethod[P, AsyncIterator[R], Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> Stream[R]:
        """Return the items of a remote generator, for ``async with``.

        The entry waits until the generator has started. The exit cancels it, and waits for it as a cancelled
        ``call`` does. The entry raises the errors of ``call`` that mean that nothing has started, or
        ``OutcomeUnknown``. A step raises those that follow the start.

        Args:
            method: The async generator, taken from its class.
        """
        if type(method) is not RemoteMethod or not method.is_stream:
            _raise_for_wrong_method(method)
        arguments = method.signature.encode_arguments(args, kwargs)
        return self._stream(method, _declaration(method, args, kwargs), arguments)

    def _stream(self, method: AnyMethod, declaration: bytes, arguments: bytes) -> Stream[Any]:
        return Stream(self._calls, self.key, method, declaration, arguments)


class TimedTarget(Target):
    """A target of blocking code, whose waits raise ``TimeoutError`` after ``seconds``. It runs on Trio."""

    def __init__(self, target: Target, seconds: float) -> None:
        super().__init__(target._calls, target.key)
        self._seconds = seconds

    async def call(
        self, method: RemoteMethod[P, Coroutine[Any, Any, R], Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        with self._calls().driver.client.world.clock.timeout(self._seconds):
            return await super().call(method, *args, **kwargs)
        raise TimeoutError(
            f"{method} at {self.key!r} was cancelled after {self._seconds:g} s, and may have run"
        )

    def _stream(self, method: AnyMethod, declaration: bytes, arguments: bytes) -> Stream[Any]:
        return _TimedStream(self._calls, self.key, method, declaration, arguments, seconds=self._seconds)


class Stream(BatchedIterator[R]):
    """The items of a remote generator, each once and in order. ``Target.stream`` returns it.

    If the generator fails, its error follows the items before it. Each step is a checkpoint, as for the other
    iterators of a ``Client``. A stream is not resumed: after ``OutcomeUnknown``, open a new one.

    Example::

        from collections.abc import AsyncIterator

        class Countdown:
            @tercet.remote
            async def start(self, first: int) -> AsyncIterator[int]:
                for number in range(first, 0, -1):
                    yield number

        async with db.serve(Countdown(), "pad"), db.at("pad").stream(Countdown.start, 3) as numbers:
            assert [number async for number in numbers] == [3, 2, 1]
    """

    def __init__(
        self,
        calls: Callable[[], CallSender],
        key: str,
        method: AnyMethod,
        declaration: bytes,
        arguments: bytes,
    ) -> None:
        super().__init__()
        self.key = key
        self.method = method
        self._get_calls = calls
        self._declaration = declaration
        self._arguments: bytes | None = arguments  # None once it was entered
        self._calls: CallSender
        self._call: Call | None = None  # None outside its block
        self._reading: Any = None  # the batch whose items are in ``_batch``
        self._unreadable: Exception | None = None
        self._label = "cancelled"

    def __repr__(self) -> str:
        return f"<stream of {self.method} at {self.key!r}>"

    async def __aenter__(self) -> Self:
        if self._arguments is None:
            raise RuntimeError(f"{self} was already entered: call `stream` again")
        arguments = self._arguments
        self._arguments = None
        self._calls = self._get_calls()
        self._calls.driver.metrics[self.method].open_calls += 1
        try:
            call = await self._calls.begin(self.key, self.method, self._declaration, arguments)
            if not call.has_started:
                raise_error_of(call, self.key, self.method)
        except BaseException as error:
            self._count_end(outcome_label(error))
            raise
        self._call = call
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        call = self._call
        assert call is not None
        self._call = None
        self._batch.clear()
        try:
            await self._calls.cancel(call, error)
        finally:
            self._count_end(self._label)

    def _count_end(self, label: str) -> None:
        metrics = self._calls.driver.metrics[self.method]
        metrics.open_calls -= 1
        metrics.calls[label] += 1

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> R:
        """Return the next item. A cancelled step loses none."""
        batch = self._batch
        if self._call is not None:
            await self._calls.loop.before_item(len(batch))
        while not batch:
            await self._refill()
        return batch.popleft()

    @enable_ki_protection
    async def _refill(self) -> None:
        """Decode the next batch, or wait for one, or raise the end of the stream."""
        call = self._call
        if call is None:
            raise RuntimeError(f"{self} is not open: iterate inside `async with ... as items:`")
        if self._reading is not None:
            call.circuit.consume(call, self._reading)
            self._reading = None
            self._calls.loop.flush_soon()
        if self._unreadable is not None:
            self._label = "unknown"
            raise _unreadable(self.method, self.key, self._unreadable)
        if call.batches:
            self._reading = call.batches.popleft()
            try:
                self.method.signature.decode_items(self._reading.count, self._reading.value, self._batch)
            except Exception as problem:
                self._unreadable = problem
        elif call.outcome is None:
            await self._calls.loop.wait(call)
        elif call.outcome is Outcome.RETURNED:
            self._label = "returned"
            raise StopAsyncIteration
        else:
            try:
                raise_error_of(call, self.key, self.method)
            except Exception as error:
                self._label = outcome_label(error)
                raise


class _TimedStream(Stream[R]):
    """A stream of a ``TimedTarget``. Its entry and each wait for an item take at most ``seconds``."""

    def __init__(self, *stream_arguments: Any, seconds: float) -> None:
        super().__init__(*stream_arguments)
        self._seconds = seconds

    async def __aenter__(self) -> Self:
        with self._get_calls().driver.client.world.clock.timeout(self._seconds):
            return await super().__aenter__()
        raise TimeoutError(f"{self} was cancelled after {self._seconds:g} s, and may have started")

    async def _refill(self) -> None:
        with self._get_calls().driver.client.world.clock.timeout(self._seconds):
            while not self._batch:
                await super()._refill()
            return
        raise TimeoutError(f"no item of {self} has arrived within {self._seconds:g} s")


def _declaration(method: AnyMethod, args: Sequence[Any], named: Mapping[str, Any]) -> bytes:
    if FILLED.get() is None:
        return method.declaration
    return method.declaration_with(types_to_describe(method.signature.types, args, named))


def _unreadable(method: AnyMethod, key: str, problem: Exception) -> OutcomeUnknown:
    what = "an item" if method.is_stream else "its result"
    return OutcomeUnknown(
        f"{method} at {key!r} has run, but {what} cannot be read: {describe_error(problem)}"
    )


def _raise_for_wrong_method(method: object) -> NoReturn:
    if isinstance(method, Method):
        raise TypeError(f"{method.name} belongs to a state machine: write `await db.call(...)`, without `at`")
    if not isinstance(method, RemoteMethod):
        raise TypeError(
            f"expected a method with @tercet.remote, taken from its class, got {method!r:.100}. If it is an"
            " override, decorate it too, or name the method of the base class"
        )
    if method.is_stream:
        raise TypeError(f"{method} is a generator: write `async with db.at(key).stream({method}) as items:`")
    raise TypeError(f"{method} is no generator: write `await db.at(key).call({method})`")
