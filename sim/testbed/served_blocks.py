"""Report the start and the end of each ``serve`` block of a test, and the loss of its key."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Any

from tercet.net.client.holding.lease import error_for
from tercet.net.client.holding.loss import Cause
from tercet.net.client.remote.instance_handle import InstanceHandle
from tercet.net.client.remote.interface import ClientEndpoints
from tercet.net.client.remote.method import service_of

from ..common.objects import ObjectId
from ..recording.timeline import current_timeline
from ..story.wrapping import running_host, wrapped
from .client_calls import calling_line, describe_error, reported_call

__tracebackhide__ = True  # hide these frames in pytest tracebacks


@contextmanager
def report_served_blocks(on_serve: Callable[[], None]) -> Iterator[None]:
    """Report the blocks that hosts enter in the body. ``on_serve`` is called before each entry."""

    def serve(
        original: Callable[..., Any],
        remote: ClientEndpoints,
        side: object,
        target: object,
        key: str | None,
        *rest: Any,
    ) -> Any:
        """Stand in for ``ClientEndpoints.serve``, which the clients on Trio and on asyncio share."""
        inner = original(remote, side, target, key, *rest)
        if running_host() is None:  # a fixture's thread is not part of the run
            return inner
        on_serve()
        return _Block(inner, service_of(type(target)), remote.own_key if key is None else key)

    with wrapped(ClientEndpoints, "serve", serve), wrapped(InstanceHandle, "lose", _lose):
        yield


def _lose(original: Callable[..., None], handle: InstanceHandle, cause: Cause) -> None:
    had_key = handle.revision != 0 and handle.cause is None
    original(handle, cause)
    if had_key and handle.cause is not None:
        service, key, *_ = handle.address
        _note(service, key, f"loses the key {key!r} of its {service}: {describe_error(error_for(cause))}")


def _note(service: str, key: str, text: str) -> None:
    timeline = current_timeline()
    host = running_host()
    if timeline is not None and host is not None:
        timeline.note(host, text, objects=(ObjectId.task(service, key),))


class _Block:
    """Wraps the context manager of ``serve``."""

    def __init__(self, inner: AbstractAsyncContextManager[Any], service: str, key: str) -> None:
        self._inner = inner
        self._service = service
        self._key = key

    async def __aenter__(self) -> Any:
        with reported_call(f"serve({self._service}, {self._key!r})") as (event, finish):
            if event is not None:
                event.line = calling_line()
                event.objects += (ObjectId.task(self._service, self._key),)
            held = await self._inner.__aenter__()
            finish("began" if held is None else f"began with token {held.revision}")
            return held

    async def __aexit__(self, *error: Any) -> bool | None:
        try:
            return await self._inner.__aexit__(*error)
        finally:
            _note(self._service, self._key, f"has stopped serving its {self._service} at {self._key!r}")
