"""Track the cluster's members by polling their peer URLs, and persist those URLs in the data directory.

Membership can change while a proxy runs, so the flags give only the initial peers. As in etcd, the result of
``/members`` is stored in ``proxy/cluster`` and used after a restart.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable
from typing import Final

import msgspec

from tercet.net.membership.peer_members import fetch_members

from ...config.member_config import MemberConfig
from ...connections.dial import Dialer
from ...tls.context import peer_client_tls
from ...world import World

#: The refresh interval while no member is known.
EMPTY_POLL_SECONDS: Final = 1.0


class _ClusterFile(msgspec.Struct):
    PeerURLs: list[str] = []


def known_peers(world: World, data_dir: str) -> tuple[str, ...]:
    """Return the peer URLs stored in the data directory; () if there are none.

    Raises:
        ValueError: the file is invalid.
    """
    path = _path(data_dir)
    if not world.disk.exists(path):
        return ()
    try:
        return tuple(msgspec.json.decode(world.disk.read(path), type=_ClusterFile).PeerURLs)
    except msgspec.MsgspecError as problem:
        raise ValueError(f"{path} cannot be read ({problem}): remove it and pass --initial-cluster") from None


def _path(data_dir: str) -> str:
    return posixpath.join(data_dir, "proxy", "cluster")


class Endpoints:
    """The client URLs of a cluster's members.

    Args:
        peers: the initial peer URLs.
    """

    def __init__(self, world: World, config: MemberConfig, peers: Iterable[str]) -> None:
        self._world = world
        self._mode = config.proxy
        self._path = _path(config.data_dir)
        self._dialer = Dialer(world, peer_client_tls(config.peer_tls))
        self._peer_urls = tuple(peers)
        self._client_urls: list[str] = []
        self._failed_until: dict[str, float] = {}  # by URL: until this monotonic time, it is tried last

    def ordered(self) -> list[str]:
        """Return all URLs in the order to try, with recently failed ones last.

        The order is stable while the members respond, so that a client does not read an older state than
        before.
        """
        now = self._world.clock.monotonic()
        return sorted(self._client_urls, key=lambda url: self._failed_until.get(url, 0.0) > now)

    def mark_failed(self, url: str) -> None:
        """Record that ``url`` did not respond."""
        self._failed_until[url] = self._world.clock.monotonic() + self._mode.failure_wait

    async def run(self) -> None:
        """Refresh the endpoints periodically until canceled."""
        while True:
            interval = self._mode.refresh_interval
            if not self._client_urls:
                interval = min(interval, EMPTY_POLL_SECONDS)
            await self._world.clock.sleep(interval)
            await self.refresh()

    async def refresh(self) -> None:
        """Fetch the members, update the endpoints, and store the peer URLs if they have changed.

        If no peer responds, keep the known endpoints.
        """
        response = await fetch_members(self._world, self._dialer, self._peer_urls)
        if response is None:
            fields = {"peer-urls": self._peer_urls}
            self._world.probe.log("warn", "failed to get cluster from remote peers", **fields)
            return
        self._update_client_urls({url for row in response.rows for url in row.endpoints})
        peers = tuple(sorted(url for row in response.rows for url in row.peer_urls))
        if peers != self._peer_urls or not self._world.disk.exists(self._path):
            self._peer_urls = peers
            await self._save_peers(peers)

    def _update_client_urls(self, current_urls: set[str]) -> None:
        """Drop the endpoints that are not in ``current_urls``, append the new ones, and log any change."""
        added = sorted(current_urls - set(self._client_urls))
        # A random order spreads the proxies over the members. Known URLs keep their order; see ``ordered``.
        self._world.rng.stream("proxy/endpoints").shuffle(added)
        if current_urls == set(self._client_urls):
            return
        kept = [url for url in self._client_urls if url in current_urls]
        self._client_urls = kept + added
        self._failed_until = {url: until for url, until in self._failed_until.items() if url in current_urls}
        self._world.probe.log("info", "endpoints found", endpoints=self._client_urls)

    async def _save_peers(self, peers: tuple[str, ...]) -> None:
        """Store the peer URLs for the next start; a failed write is only logged."""
        disk = self._world.disk

        def write() -> None:
            disk.make_dirs(posixpath.dirname(self._path))
            disk.write_atomic(self._path, msgspec.json.encode(_ClusterFile(list(peers))))

        try:
            await disk.offload(write)
        except OSError as problem:
            self._world.probe.log("warn", "proxy failed to write cluster file", error=str(problem))
