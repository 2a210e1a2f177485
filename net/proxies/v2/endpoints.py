"""Track the cluster's members by polling their peer URLs, and persist those URLs in the data directory.

Membership can change while a proxy runs, so the flags give only the initial peers. As in etcd, the result of
``/members`` is stored in ``proxy/cluster`` and used after a restart.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable
from typing import Final

import msgspec

from tercet.net.startup.peer_members import fetch_members

from ...config import MemberConfig
from ...dial import Dialer
from ...tls.context import peer_client_tls
from ...world import World

__all__ = ["Endpoints", "known_peers"]

#: The refresh interval while no member is known.
EMPTY_REFRESH_SECONDS: Final = 1.0  # Fixed: only the interval of a poll.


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
        self._peers = tuple(peers)
        self._urls: list[str] = []
        self._failed: dict[str, float] = {}  # url -> time until which it is tried last

    def ordered(self) -> list[str]:
        """Return all URLs in the order to try, with recently failed ones last.

        The order is stable while the members respond, so that a client does not read an older state than
        before.
        """
        now = self._world.clock.monotonic()
        return sorted(self._urls, key=lambda url: self._failed.get(url, 0.0) > now)

    def mark_failed(self, url: str) -> None:
        """Record that ``url`` did not respond."""
        self._failed[url] = self._world.clock.monotonic() + self._mode.failure_wait

    async def run(self) -> None:
        """Refresh the endpoints periodically until canceled."""
        while True:
            interval = self._mode.refresh_interval
            await self._world.clock.sleep(interval if self._urls else min(interval, EMPTY_REFRESH_SECONDS))
            await self.refresh()

    async def refresh(self) -> None:
        """Fetch the members, update the endpoints, and store the peer URLs if they have changed.

        If no peer responds, keep the known endpoints.
        """
        response = await fetch_members(self._world, self._dialer, self._peers)
        log = self._world.probe.log
        if response is None:
            log("warn", "failed to get cluster from remote peers", **{"peer-urls": self._peers})
            return
        rows = response.rows
        client_urls = {url for row in rows for url in row.clientURLs}
        added = sorted(client_urls - set(self._urls))
        # A random order spreads the proxies over the members. Known URLs keep their order; see ``ordered``.
        self._world.rng.stream("proxy/endpoints").shuffle(added)
        if added or len(client_urls) != len(self._urls):
            self._urls = [url for url in self._urls if url in client_urls] + added
            self._failed = {url: until for url, until in self._failed.items() if url in client_urls}
            log("info", "endpoints found", endpoints=self._urls)
        peers = tuple(sorted(url for row in rows for url in row.peerURLs))
        if peers != self._peers or not self._world.disk.exists(self._path):
            self._peers = peers
            await self._save_peers(peers)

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
