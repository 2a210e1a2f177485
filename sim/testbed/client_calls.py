"""Report the calls that a test's programs make to ``Client``, with their arguments and results.

The methods are wrapped for the duration of a run, like the standard library in ``sim.host_os``, so the
client has no tracing code. The wrappers add no checkpoint and so do not affect the run. Only the outermost
call is reported: ``get`` is not also reported as the ``range`` that implements it.
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from contextvars import ContextVar
from functools import wraps
from inspect import isclass, iscoroutinefunction
from types import FunctionType
from typing import Any, Final

import trio

from tercet.net.client.bridges.trio_thread import Operation
from tercet.net.client.client import Client
from tercet.net.client.holding.handle import LockHandle
from tercet.net.common.task_events import CURRENT_TASK
from tercet.net.statemachine.declare import Method

from ..common.characters import readable
from ..common.objects import ObjectId, key_text
from ..recording.timeline import CallEvent, LockState, LockUse, SourceLine, current_timeline
from ..story.wrapping import wrapped
from ..world.host import CURRENT_PROCESS, ProcessDied
from .own_code import own_frame, source_line

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: Memory addresses in reprs, which are nondeterministic and uninformative.
ADDRESS: Final = re.compile(r" at 0x[0-9a-fA-F]+")
VALUE_CHARACTERS_MAX: Final = 120
_SCOPES: Final = ("lock", "semaphore")
_READS: Final = ("get", "entry", "range", "members", "status", "health", "served")
#: The latest call that the current task, or the one that has started it, has begun. It may have ended.
CURRENT_CALL: ContextVar[CallEvent] = ContextVar("current call")
_IN_CALL: ContextVar[bool] = ContextVar("in a client call", default=False)
#: The line of an asyncio task or a thread for which the current Trio task makes a call.
_BRIDGED_LINE: ContextVar[SourceLine | None] = ContextVar("bridged line", default=None)
_BRIDGED_TASK: ContextVar[tuple[ObjectId, ...]] = ContextVar("bridged task", default=())


def format_value(value: object, limit: int = VALUE_CHARACTERS_MAX) -> str:
    """Return the first ``limit`` characters of a value's repr, without memory addresses."""
    text = value.__name__ if type(value) is FunctionType or isclass(value) else _text_of(value, repr)
    start = readable(text[:limit])
    return start if len(text) <= limit else f"{start}..."


def describe_error(error: BaseException) -> str:
    """Return the type and the message of an exception, without memory addresses."""
    return f"{type(error).__name__}: {_text_of(error, str)}"


def _text_of(value: object, convert: Callable[[object], str]) -> str:
    try:
        return ADDRESS.sub("", convert(value))
    except Exception:  # a report must not fail the test, as for an integer with 5,000 digits
        return f"<{type(value).__name__}>"


def format_call(name: str, args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """Format a call as source code. A state machine call is shown as ``counter.add(1)``."""
    if name == "call" and args and isinstance(args[0], Method | str):
        method = args[0]
        name = method if isinstance(method, str) else f"{method.machine}.{method.name}"
        args = args[1:]
    return f"{name}({', '.join(format_arguments(args, kwargs))})"


def format_arguments(
    args: Sequence[object], kwargs: Mapping[str, object], limit: int = VALUE_CHARACTERS_MAX
) -> list[str]:
    """Format each argument of a call as source code. ``limit`` is as for ``format_value``."""
    texts = [format_value(value, limit) for value in args]
    for key, value in kwargs.items():
        text = f"<token {value.revision}>" if isinstance(value, LockHandle) else format_value(value, limit)
        texts.append(f"{key}={text}")
    return texts


@contextmanager
def report_client_calls() -> Iterator[None]:
    """Report each request, and each acquisition and release of a lock, that a host makes in the body."""
    originals = {
        (part, name): method
        for part in Client.__mro__
        for name, method in vars(part).items()
        if name in _SCOPES or (iscoroutinefunction(method) and not name.startswith("_"))
    }
    for (part, name), method in originals.items():
        wrap = _wrap_scope if name in _SCOPES else _wrap_request
        setattr(part, name, wrap(method))
    try:
        with wrapped(Operation, "__init__", _bridge_caller):
            yield
    finally:
        for (part, name), method in originals.items():
            setattr(part, name, method)


def calling_line() -> SourceLine | None:
    """Return the line of the user's own code that is calling the client, on any thread; or None."""
    frame = own_frame(sys._getframe())
    return _BRIDGED_LINE.get() if frame is None else source_line(frame)


def calling_task() -> tuple[ObjectId, ...]:
    """Return the caller's task of ``spread``, ``work`` or ``serve`` as the objects of an event, or ()."""
    task = CURRENT_TASK.get()
    return _BRIDGED_TASK.get() if task is None else (ObjectId.task(*task),)


def _bridge_caller(
    original: Callable[..., None], operation: Operation, thread: object, function: Callable[[], object]
) -> None:
    """Stand in for ``Operation.__init__``, and pass the caller's line and task on to Trio."""
    line = calling_line()
    task = calling_task()

    def call() -> object:
        _BRIDGED_LINE.set(line)
        _BRIDGED_TASK.set(task)
        return function()

    original(operation, thread, call)


@contextmanager
def reported_call(text: str) -> Iterator[tuple[CallEvent | None, Callable[[str], None]]]:
    """Report the start of a call and any error. Yield its event, and the function that reports a success.

    Outside a simulated test, and inside another call of the client, the event is None and the function does
    nothing.
    """
    timeline = current_timeline()
    if timeline is None or _IN_CALL.get():
        yield None, lambda _: None
        return
    event, finish = timeline.begin_call(CURRENT_PROCESS.get().host.name, text)
    event.objects = calling_task()
    CURRENT_CALL.set(event)
    try:
        yield event, finish
    except (trio.Cancelled, asyncio.CancelledError, GeneratorExit, ProcessDied):
        finish("was interrupted")
        raise
    except Exception as error:
        finish(f"raised {type(error).__name__}: {ADDRESS.sub('', str(error))}".removesuffix(": "))
        raise


@contextmanager
def report_call(
    function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
) -> Iterator[tuple[CallEvent | None, Callable[[str], None]]]:
    """Add the call that the body makes to the timeline, and any error that it raises.

    Yield its event, or None outside a simulated test, and a function that takes the text of a success.
    """
    name = getattr(function, "__name__", None) or format_value(function)
    with reported_call(format_call(name, args, kwargs)) as reported:
        was_in_call = _IN_CALL.get()
        # Only a method of the client hides the calls that it makes. Those of any other function are reported
        # too.
        is_client_method = getattr(function, "__module__", None) == Client.__module__
        _IN_CALL.set(was_in_call or is_client_method)
        try:
            yield reported
        finally:
            _IN_CALL.set(was_in_call)


def _wrap_request(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return an async method of ``Client`` that also reports each call and its result."""

    @wraps(method)
    async def request(self: Client, *args: Any, **kwargs: Any) -> Any:
        """Make the call, and give its event the fields that a story needs."""
        with report_call(method, args, kwargs) as (event, finish):
            if event is None:
                return await method(self, *args, **kwargs)
            event.line = calling_line()
            event.is_read = method.__name__ in _READS
            if method.__name__ == "call" and args:
                event.is_read = isinstance(args[0], Method) and args[0].is_query
                event.is_of_machine = True
            result = await method(self, *args, **kwargs)
            event.has_returned = True
            if method.__name__ == "put":
                event.revision = result
            finish(f"-> {format_value(result)}")
            return result

    return request


def _wrap_scope(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def scope(self: Client, *args: Any, **kwargs: Any) -> _Scope:
        inner = method(self, *args, **kwargs)
        lock = ObjectId.lock(key_text(args[0] if args else kwargs["name"]))
        return _Scope(inner, format_call(method.__name__, args, kwargs), lock)

    return scope


class _Scope:
    """Wraps the context manager of a lock or semaphore, and reports its acquisition and release."""

    def __init__(self, inner: AbstractAsyncContextManager[Any], text: str, lock: ObjectId) -> None:
        self._inner = inner
        self._text = text
        self._lock = lock

    def _set_lock_state(self, event: CallEvent | None, state: LockState) -> None:
        if event is not None:
            event.lock_use = LockUse(self._lock, state)
            event.line = calling_line()

    async def __aenter__(self) -> Any:
        with reported_call(self._text) as (event, finish):
            self._set_lock_state(event, LockState.AWAITED)
            handle = await self._inner.__aenter__()
            self._set_lock_state(event, LockState.TAKEN)
            finish("acquired")
            return handle

    async def __aexit__(self, *error: Any) -> bool | None:
        with reported_call(f"end of {self._text}") as (event, finish):
            self._set_lock_state(event, LockState.RELEASED)
            suppress = await self._inner.__aexit__(*error)
            finish("released")
            return suppress
