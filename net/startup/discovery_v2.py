"""Discovery through a v2 API directory: ``--discovery http://HOST/v2/keys/discovery/TOKEN``."""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import quote_plus, urlsplit

import msgspec

from ..dial import Dialer
from ..world import World
from .discovery_base import DiscoveryState, patiently, size_of
from .discovery_srv import DiscoveryFailed
from .http_client import Response, ask

__all__ = ["V2Discovery"]

_PORTS: Final = {"http": 80, "https": 443}
_ENTERED: Final = (200, 201, 412)  # 412: a retry after a lost response


class V2Discovery:
    """v2 discovery. The size is stored at ``_config/size`` and each member under its ID.

    Args:
        url: URL of the discovery directory.
        proxy: URL of an HTTP proxy, or "" for none.
    """

    def __init__(self, world: World, url: str, proxy: str = "") -> None:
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

    async def look(self) -> DiscoveryState:
        """See ``DiscoveryBackend``."""
        size = size_of(_node(await self._ask("/_config/size")).get("value", ""))
        answer = await self._ask("?recursive=false&sorted=true")
        nodes = sorted(_node(answer).get("nodes", ()), key=lambda node: node["createdIndex"])
        members = {node["key"].rpartition("/")[2]: node.get("value", "") for node in nodes[:size]}
        return DiscoveryState(size, members, int(answer.headers.get(b"x-etcd-index", b"0")))

    async def enter(self, own_id: str, pairs: str) -> None:
        """See ``DiscoveryBackend``."""
        form = f"value={quote_plus(pairs)}"
        answer = await self._ask(f"/{own_id}?prevExist=false", method="PUT", form=form)
        if answer.status not in _ENTERED:
            _node(answer)

    async def wait(self, place: DiscoveryState) -> None:
        """See ``DiscoveryBackend``."""
        await self._ask(f"?recursive=true&wait=true&waitIndex={place.at + 1}", waits=True)

    async def _ask(
        self, target: str, *, method: str = "GET", form: str = "", waits: bool = False
    ) -> Response:
        async def once() -> Response:
            answer = await ask(
                self._dialer, self._url, self._path + target, method=method, form=form, proxy=self._proxy
            )
            if answer.status >= 500:
                raise ValueError(f"status {answer.status}")
            return answer

        return await patiently(self._world, once, waits)


def _node(answer: Response) -> dict[str, Any]:
    """Return the response's node. Raises ``DiscoveryFailed`` with the server's error."""
    try:
        found = msgspec.json.decode(answer.body)
        if answer.status == 200:
            node: dict[str, Any] = found["node"]
            return node
        text = f"{found['errorCode']}: {found['message']} ({found['cause']}) [{found['index']}]"
    except (msgspec.MsgspecError, KeyError, TypeError):
        text = "discovery: bad discovery endpoint"
    raise DiscoveryFailed(text)
