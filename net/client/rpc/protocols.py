"""The client interface that leases and watches depend on."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tercet.core.rpc_errors import RpcError
from tercet.net.world import World

from .channel import GrpcChannel
from .connector import Connector


class Caller:
    """The subset of ``RpcClient`` that makes calls, renews tokens and switches endpoints."""

    world: World
    connector: Connector
    request_timeout: float
    metadata: tuple[tuple[str, str], ...]
    #: How often the client has moved to a recovered or restored incarnation of its cluster.
    restores: int
    #: Called at each such move.
    on_restore: list[Callable[[], None]]

    async def call(
        self,
        path: str,
        request: Any,
        read: Callable[[bytes], Any],
        timeout: float | None = None,
        *,
        idempotent: bool = False,
    ) -> Any:
        raise NotImplementedError

    async def connection(self) -> GrpcChannel:
        raise NotImplementedError

    def reached_learner(self, error: RpcError) -> bool:
        raise NotImplementedError

    def stream_may_reopen(self, error: RpcError) -> bool:
        raise NotImplementedError

    def lacks_token(self, message: str) -> bool:
        raise NotImplementedError

    async def renew_token(self) -> None:
        raise NotImplementedError
