"""Report the calls that a test's programs make to ``Client``, with their arguments and results.

The methods are wrapped for the duration of a run, like the standard library in ``stdlib_patches``, so the
client has no tracing code. The wrappers add no checkpoint and so do not affect the run. Only the outermost
call is reported: ``get`` is not also reported as the ``range`` that implements it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from contextvars import ContextVar
from functools import wraps
from inspect import iscoroutinefunction, isfunction
from typing import Any, Final, TypeAlias

import trio

from tercet.net.client.client import Client
from tercet.net.statemachine.declare import Method

from ..world.host import CURRENT_PROCESS, ProcessDied

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["ADDRESS", "format_call", "format_value", "report_client_calls"]

#: Called with the host and the text of a call when it starts. Returns a function that receives its outcome.
OnCall: TypeAlias = Callable[[str, str], Callable[[str], None]]

#: Memory addresses in reprs, which are nondeterministic and uninformative.
ADDRESS: Final = re.compile(r" at 0x[0-9a-fA-F]+")
_VALUE_CHARACTERS_MAX: Final = 120
_SCOPES: Final = ("lock", "semaphore")
_IN_CALL: ContextVar[bool] = ContextVar("in a client call", default=False)


def format_value(value: object) -> str:
    """Return a value's repr, abbreviated and without memory addresses."""
    text = value.__name__ if isfunction(value) else ADDRESS.sub("", repr(value))
    return text if len(text) <= _VALUE_CHARACTERS_MAX else f"{text[:_VALUE_CHARACTERS_MAX]}..."


def format_call(name: str, args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """Format a call as source code. A state machine call is shown as ``counter.add(1)``."""
    if name == "call" and args and isinstance(method := args[0], Method | str):
        name, args = method if isinstance(method, str) else f"{method.machine}.{method.name}", args[1:]
    named = (f"{key}={format_value(value)}" for key, value in kwargs.items())
    return f"{name}({', '.join([*map(format_value, args), *named])})"


@contextmanager
def report_client_calls(on_call: OnCall) -> Iterator[None]:
    """Report each request, and each acquisition and release of a lock, that a host makes in the body."""
    originals = {
        name: method
        for name, method in vars(Client).items()
        if name in _SCOPES or (iscoroutinefunction(method) and not name.startswith("_"))
    }
    for name, method in originals.items():
        setattr(Client, name, (_wrap_scope if name in _SCOPES else _wrap_request)(method, on_call))
    try:
        yield
    finally:
        for name, method in originals.items():
            setattr(Client, name, method)


@contextmanager
def _reported(on_call: OnCall, text: str) -> Iterator[Callable[[str], None]]:
    """Report the start of a call and any error. Yield the function that reports a success."""
    process = CURRENT_PROCESS.get(None)
    if process is None or _IN_CALL.get():
        yield lambda _: None
        return
    finish = on_call(process.host.name, text)
    try:
        yield finish
    except (trio.Cancelled, ProcessDied):
        finish("was interrupted")
        raise
    except Exception as error:
        finish(f"raised {type(error).__name__}: {error}")
        raise


def _wrap_request(method: Callable[..., Any], on_call: OnCall) -> Callable[..., Any]:
    @wraps(method)
    async def request(self: Client, *args: Any, **kwargs: Any) -> Any:
        with _reported(on_call, format_call(method.__name__, args, kwargs)) as finish:
            nested = _IN_CALL.get()
            _IN_CALL.set(True)
            try:
                result = await method(self, *args, **kwargs)
            finally:
                _IN_CALL.set(nested)
            finish(f"-> {format_value(result)}")
            return result

    return request


def _wrap_scope(method: Callable[..., Any], on_call: OnCall) -> Callable[..., Any]:
    @wraps(method)
    def scope(self: Client, *args: Any, **kwargs: Any) -> _Scope:
        return _Scope(method(self, *args, **kwargs), format_call(method.__name__, args, kwargs), on_call)

    return scope


class _Scope:
    def __init__(self, inner: AbstractAsyncContextManager[Any], text: str, on_call: OnCall) -> None:
        self._inner, self._text, self._on_call = inner, text, on_call

    async def __aenter__(self) -> Any:
        with _reported(self._on_call, self._text) as finish:
            handle = await self._inner.__aenter__()
            finish("acquired")
            return handle

    async def __aexit__(self, *error: Any) -> bool | None:
        with _reported(self._on_call, f"end of {self._text}") as finish:
            suppress = await self._inner.__aexit__(*error)
            finish("released")
            return suppress
