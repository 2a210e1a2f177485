"""Where the members are: asked at their peer URLs again and again, and remembered in the data directory.

Members come and go while a proxy runs, so what the flags say is only its beginning. Each answer of
``/members`` is kept in ``proxy/cluster`` as etcd keeps it: a proxy that starts again asks there.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable
from typing import Final

import msgspec

from tercet.net.startup.peer_members import ask_members

from ...config import MemberConfig
from ...dial import Dialer
from ...tls.context import peer_client_tls
from ...world import World

__all__ = ["Endpoints", "known_peers"]

#: Between two looks while no member is known.
IMPATIENT_SECONDS: Final = 1.0


class _Kept(msgspec.Struct):
    PeerURLs: list[str] = []


def known_peers(world: World, data_dir: str) -> tuple[str, ...]:
    """The peer URLs that a proxy has left in its data directory; () when it leaves none.

    Raises:
        ValueError: the file is none of a proxy's.
    """
    path = _path(data_dir)
    if not world.disk.exists(path):
        return ()
    try:
        return tuple(msgspec.json.decode(world.disk.read(path), type=_Kept).PeerURLs)
    except msgspec.MsgspecError as problem:
        raise ValueError(
            f"{path} cannot be read ({problem}): remove it, and give --initial-cluster"
        ) from None


def _path(data_dir: str) -> str:
    return posixpath.join(data_dir, "proxy", "cluster")


class Endpoints:
    """The client URLs of a cluster's members.

    Args:
        peers: peer URLs that lead to the cluster.
    """

    def __init__(self, world: World, config: MemberConfig, peers: Iterable[str]) -> None:
        self._world = world
        self._mode = config.proxy
        self._path = _path(config.data_dir)
        self._dialer = Dialer(world, peer_client_tls(config.peer_tls))
        self._peers = tuple(peers)
        self._urls: list[str] = []
        self._failed: dict[str, float] = {}  # url -> until when others are asked first

    def in_turn(self) -> list[str]:
        """All of them, in the order in which they should be asked: those that failed lately come last.

        It stays the same while they answer, so that a client does not see an older state than before.
        """
        now = self._world.clock.monotonic()
        return sorted(self._urls, key=lambda url: self._failed.get(url, 0.0) > now)

    def failed(self, url: str) -> None:
        """This one has not answered."""
        self._failed[url] = self._world.clock.monotonic() + self._mode.failure_wait

    async def run(self) -> None:
        """Keep up with the cluster until cancelled."""
        while True:
            interval = self._mode.refresh_interval
            await self._world.clock.sleep(interval if self._urls else min(interval, IMPATIENT_SECONDS))
            await self.refresh()

    async def refresh(self) -> None:
        """Ask who is there now; when nobody answers, what was known stays."""
        answer = await ask_members(self._world, self._dialer, self._peers)
        log = self._world.probe.log
        if answer is None:
            log("warn", "failed to get cluster from remote peers", **{"peer-urls": self._peers})
            return
        rows = answer[1]
        found = {url for row in rows for url in row.clientURLs}
        newcomers = sorted(found - set(self._urls))
        self._world.rng.stream("proxy/endpoints").shuffle(newcomers)
        if newcomers or len(found) != len(self._urls):
            self._urls = [url for url in self._urls if url in found] + newcomers
            self._failed = {url: until for url, until in self._failed.items() if url in found}
            log("info", "endpoints found", endpoints=self._urls)
        peers = tuple(sorted(url for row in rows for url in row.peerURLs))
        if peers != self._peers or not self._world.disk.exists(self._path):
            self._peers = peers
            await self._keep(peers)

    async def _keep(self, peers: tuple[str, ...]) -> None:
        """Store the peer URLs for the next start; a failed write is only logged."""
        disk = self._world.disk

        def write() -> None:
            disk.make_dirs(posixpath.dirname(self._path))
            disk.write_atomic(self._path, msgspec.json.encode(_Kept(list(peers))))

        try:
            await disk.offload(write)
        except OSError as problem:
            self._world.probe.log("warn", "proxy failed to write cluster file", error=str(problem))
