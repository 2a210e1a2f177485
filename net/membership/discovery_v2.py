"""Discovery through a v2 API directory: ``--discovery http://HOST/v2/keys/discovery/TOKEN``."""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import quote_plus, urlsplit

import msgspec

from ..connections.dial import Dialer
from ..connections.http_client import Response, http_request
from ..world import World
from .discovery_base import DiscoveryState, parse_size, with_retries
from .discovery_srv import DiscoveryFailed

_PORTS: Final = {"http": 80, "https": 443}
_REGISTERED: Final = (200, 201, 412)  # 412: a retry after a lost response


class V2Discovery:
    """v2 discovery. The size is stored at ``_config/size`` and each member under its ID.

    Args:
        url: URL of the discovery directory.
        proxy: URL of an HTTP proxy, or "" for none.
    """

    def __init__(self, world: World, url: str, proxy: str = "") -> None:
        """Parse the URL. Raises ``DiscoveryFailed`` unless it has a host and the scheme http or https."""
        self._world = world
        parts = urlsplit(url)
        port = _PORTS.get(parts.scheme)
        if port is None or not parts.hostname:
            raise DiscoveryFailed(f"need http://HOST/v2/keys/discovery/TOKEN for --discovery, got {url}")
        self._url = f"{parts.scheme}://{parts.netloc}" + ("" if parts.port else f":{port}")
        self._path = parts.path.rstrip("/")
        if proxy and "://" not in proxy:
            proxy = f"http://{proxy}"
        self._proxy = proxy if parts.scheme == "http" else ""  # HTTPS uses a CONNECT tunnel instead
        self._dialer = Dialer(world, proxy=proxy)

    async def fetch(self) -> DiscoveryState:
        """Read the size, and as many members as that in the order of their registration."""
        size_node = _node_of(await self._request("/_config/size"))
        size = parse_size(size_node.get("value", ""))
        response = await self._request("?recursive=false&sorted=true")
        nodes = sorted(_node_of(response).get("nodes", ()), key=lambda node: node["createdIndex"])
        members = {node["key"].rpartition("/")[2]: node.get("value", "") for node in nodes[:size]}
        return DiscoveryState(size, members, int(response.headers.get(b"x-etcd-index", b"0")))

    async def register(self, own_id: str, pairs: str) -> None:
        """Create this member's key, unless it exists."""
        form = f"value={quote_plus(pairs)}"
        response = await self._request(f"/{own_id}?prevExist=false", method="PUT", form=form)
        if response.status not in _REGISTERED:
            _node_of(response)  # raises the server's error

    async def wait(self, state: DiscoveryState) -> None:
        """Watch the directory for the first change after ``state``."""
        await self._request(f"?recursive=true&wait=true&waitIndex={state.revision + 1}", is_watch=True)

    async def _request(
        self, target: str, *, method: str = "GET", form: str = "", is_watch: bool = False
    ) -> Response:
        """Request ``target`` within the directory, and retry until the status is below 500."""

        async def attempt() -> Response:
            response = await http_request(
                self._dialer, self._url, self._path + target, method=method, form=form, proxy=self._proxy
            )
            if response.status >= 500:
                raise ValueError(f"status {response.status}")
            return response

        return await with_retries(self._world, attempt, is_watch=is_watch)


def _node_of(response: Response) -> dict[str, Any]:
    """Return the response's node. Raises ``DiscoveryFailed`` with the server's error."""
    try:
        body = msgspec.json.decode(response.body)
        if response.status == 200:
            node: dict[str, Any] = body["node"]
            return node
        text = f"{body['errorCode']}: {body['message']} ({body['cause']}) [{body['index']}]"
    except (msgspec.MsgspecError, KeyError, TypeError):
        text = "discovery: bad discovery endpoint"
    raise DiscoveryFailed(text)
