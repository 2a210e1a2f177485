"""The state of a ``Client``, and how it is opened and closed."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from inspect import isfunction
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    Self,
    cast,
)

import trio

from ...real.world import RealClock, require_real_time
from ..cluster.leadership import LeadershipSource
from ..keys.retry_queue import RetryQueues
from ..recipes.backlog import Contention
from ..recipes.key_cache import KeyCaches
from ..rpc.client import RpcClient
from ..rpc.lifetime import ClientClosed, ForkGuard
from ..web.web_worker import WebWorker

if TYPE_CHECKING:
    from ..remote.interface import ClientEndpoints


class ClientBase:
    _can_be_lost = False  # for the asyncio bridge

    def __init_subclass__(cls) -> None:
        """Let Python's messages name the public class: "coroutine 'Client.put' was never awaited"."""
        if cls.__module__.startswith(f"{__package__}."):
            for method in filter(isfunction, vars(cls).values()):
                method.__module__ = __package__
                method.__qualname__ = f"Client.{method.__name__}"

    def __init__(
        self, client: RpcClient, auto_sync_interval: float | None = None, *,
        bridge: Callable[[Self], AbstractAsyncContextManager[Any]] | None = None,
    ) -> None:  # fmt: skip
        """``bridge`` returns a scope that opens this client for asyncio. None: it works only on Trio."""
        self._rpc = client
        self._auto_sync_interval = auto_sync_interval  # see ``connect``
        self._retry_queues = RetryQueues(client)
        self._caches = KeyCaches(client)
        self._queue_contention = Contention(client)
        self._entered: ForkGuard | None = None
        self._leadership: LeadershipSource | None = None  # set by ``tercet.member``
        self._member_name = ""  # likewise
        self._is_leaving = False
        self._bridge = bridge
        self._asyncio_scope: AbstractAsyncContextManager[Any]
        self._remotes: dict[None, ClientEndpoints] = {}  # at most one, which any thread may create
        self._web_worker = WebWorker(None, None)  # on Trio: that of the task which has opened the client

    @property
    def _client(self) -> RpcClient:
        """The low-level client. Raises if this one is closed, or belongs to another process or loop."""
        if self._entered is None:
            # A signal handler can also close a synchronous client after the bridge has checked it.
            raise ClientClosed("the client is closed: use it inside `async with tercet.connect(...) as db:`")
        self._entered.check()
        self._rpc.check_loop()
        return self._rpc

    async def __aenter__(self) -> Self:
        """Open the client, and log in if it has credentials.

        On asyncio, this starts a Trio thread, calls this method again on it, and returns a proxy.

        Raises:
            RuntimeError: Trio runs on a virtual clock, other than that of a simulated test.
        """
        if not trio.lowlevel.in_trio_run():
            if self._bridge is None:
                raise RuntimeError("this client works only on Trio: create one with tercet.connect")
            self._asyncio_scope = self._bridge(self)
            with WebWorker.current().stopping_on_mismatch():
                return cast("Self", await self._asyncio_scope.__aenter__())
        await trio.lowlevel.checkpoint()
        if isinstance(self._rpc.world.clock, RealClock):
            require_real_time()
        self._web_worker = WebWorker.current()
        with self._web_worker.stopping_on_mismatch():
            await self._rpc.__aenter__()
        self._entered = ForkGuard()
        try:
            with self._web_worker.noting_error():
                await self._rpc.renew_token()
        except BaseException:
            self._entered = None
            await self._rpc.__aexit__(None, None, None)
            raise
        if self._auto_sync_interval is not None:
            self._rpc.follow_members(self._auto_sync_interval)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not trio.lowlevel.in_trio_run():
            await self._asyncio_scope.__aexit__(kind, error, trace)
            return
        self._entered = None
        with self._web_worker.noting_error(error):
            await self._rpc.__aexit__(kind, error, trace)

    if not TYPE_CHECKING:

        def __enter__(self) -> None:
            raise TypeError("tercet.connect needs `async with`; in blocking code, use tercet.connect_sync")

        def __exit__(self, *_: object) -> None:
            """Make ``with`` reach ``__enter__``."""
