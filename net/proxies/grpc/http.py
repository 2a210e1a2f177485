"""The HTTP endpoints of the gRPC proxy: metrics and cluster health."""

from __future__ import annotations

from typing import Final

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import PERMISSION_DENIED, RpcError
from tercet.net.client.rpc.client import RpcClient
from tercet.net.config.member_config import MemberConfig
from tercet.net.server.http.handlers import TEXT, Request, Response, plain_error
from tercet.net.world import World

from ..metrics import metrics_response

HEALTH_SECONDS: Final = 5.0  # Fixed: a proxy has no timers. This is the default timeout of its clients.
_HEALTH_KEY: Final = b"a"


class ProxyHandler:
    """The proxy's HTTP handler (a ``net.server.http.handlers.Router``)."""

    gateway: Final = None

    def __init__(self, client: RpcClient, config: MemberConfig) -> None:
        self._client = client
        self.config = config

    async def handle(self, world: World, request: Request) -> Response:
        """Handle a request. As in etcd 3.5, the endpoints also exist under ``/proxy``."""
        path = request.path.removeprefix("/proxy")
        if path == "/metrics" and (page := await metrics_response(world)):
            return page
        if path == "/health":
            if request.method != "GET":
                return plain_error(405, "Method Not Allowed", [("Allow", "GET")])
            if await self._is_healthy():
                return Response(200, [TEXT], b'{"health":"true"}')
            return plain_error(503, '{"health":"false"}')
        return plain_error(404, "404 page not found")

    async def _is_healthy(self) -> bool:
        """Return whether a linearizable read succeeds. A permission error also counts as healthy."""
        try:
            await self._client.get(_HEALTH_KEY, timeout=HEALTH_SECONDS)
        except RpcError as error:
            return error.message == PERMISSION_DENIED.message
        except TercetError:
            return False
        return True
