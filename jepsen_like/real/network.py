"""Network fault injection for real processes, through a TCP relay in front of each member's ports.

Faults act on the same ``sim.world.link.Link`` objects as in the simulator, one for each direction between two
hosts. As with TCP retransmission, a partition holds data back and loss appears as delay. All clients count as
one host, ``CLIENTS``. The first chunk of a peer connection identifies its sender.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from typing import Final
from urllib.parse import urlsplit

import trio

from tercet.core.wire.peer import MAGIC, FrameDecoder, Hello, Purpose
from tercet.sim.world.link import Link, LinkEnd

from .disk import ProcessDisk
from .tcp_relay import Relay, RelayConnection

__all__ = ["CLIENTS", "ProxyNetwork", "RealHost", "RunClock"]

CLIENTS: Final = "clients"
_POLL_SECONDS: Final = 0.01  # polling interval while a link is partitioned
#: How etcd's HTTP peer protocol marks a snapshot and identifies the sender.
_ETCD_SNAPSHOT: Final = b"POST /raft/snapshot "
_ETCD_SENDER: Final = re.compile(rb"\r\nX-PeerURLs: *([^\r,]+)", re.IGNORECASE)


class RunClock:
    """Real time since ``begin``, with the engine interface that links use. ``seed`` seeds the links."""

    def __init__(self, seed: int = 0) -> None:
        self.seed = seed
        self._began = 0
        self.begin()

    def begin(self) -> int:
        """Reset the clock to 0, and return the system's monotonic time in ns."""
        self._began = time.monotonic_ns()
        return self._began

    @property
    def now(self) -> int:
        """The time since ``begin`` in ns."""
        return time.monotonic_ns() - self._began


class RealHost:
    """A real host. It implements ``sim.faults.hosts.TargetHost``."""

    stalled_until = 0  # for ``Link``
    on_io: Callable[[str, str, str], None] | None = None  # for ``Link``
    process = None  # for ``Nemesis``, which inspects only simulated processes

    disk: ProcessDisk  # set by ``Members``; the clients' host has none

    def __init__(self, name: str, clock: RunClock) -> None:
        self.name = name
        self.engine = clock
        self.up = True
        self.paused = False
        self.refuses = False
        self.in_service = True  # False: only the operator may start its member
        self.isolated = False  # all traffic to and from the host is blocked

    def is_armed(self, operation: str) -> bool:
        """Return False: a real fault takes effect at once instead of waiting for an operation."""
        return False

    def arm(self, operation: str, count: int) -> None:
        """Do nothing; see ``is_armed``."""

    def disarm(self, operation: str | None = None) -> None:
        """Do nothing; see ``is_armed``."""


class ProxyNetwork:
    """All links between hosts, and the relays that apply their faults.

    Args:
        clock: The run's clock.
    """

    def __init__(self, clock: RunClock) -> None:
        self.clock = clock
        self.hosts: dict[str, RealHost] = {CLIENTS: RealHost(CLIENTS, clock)}
        self._links: dict[tuple[str, str], Link] = {}
        self._relays: list[Relay] = []
        self._names: dict[int, str] = {}  # member names by advertised peer port

    def host(self, name: str) -> RealHost:
        """Return the host called ``name``, creating it if necessary."""
        return self.hosts.setdefault(name, RealHost(name, self.clock))

    def links(self, sources: Iterable[str], targets: Iterable[str]) -> list[Link]:
        """Return every link from a host in ``sources`` to a different host in ``targets``."""
        far = list(targets)
        return [self._link(one, other) for one in sources for other in far if one != other]

    def _link(self, source: str, target: str) -> Link:
        found = self._links.get((source, target))
        if found is None:
            ends = self.host(source), self.host(target)
            found = self._links[source, target] = Link(self.clock, *ends)
            found.latency = found.jitter = 0  # loopback already has real latency
        return found

    # Relays.

    def peer_relay(self, name: str, port: int) -> Relay:
        """Create the relay that peers must dial instead of the member's peer port."""
        relay = self._relay(name, port, self._sender)
        self._names[relay.port] = name
        return relay

    def client_relay(self, name: str, port: int) -> Relay:
        """Create the relay that clients must dial instead of the member's client port."""
        return self._relay(name, port, lambda data: CLIENTS)

    def _relay(self, target: str, port: int, sender: Callable[[bytes], str]) -> Relay:
        host = self.host(target)
        relay = Relay(port, lambda: _LinkFilter(self, host, sender))
        self._relays.append(relay)
        return relay

    def _sender(self, data: bytes) -> str:
        return self._names.get(_port_of_sender(data), "")

    # Connections.

    def reset_between(self, one: LinkEnd, other: LinkEnd) -> int:
        """Reset every connection between two hosts at both ends, and return their number."""
        found = self._between(one, other)
        for _, connection in found:
            connection.reset()
        return len(found)

    def half_open_between(self, one: LinkEnd, other: LinkEnd) -> int:
        """Make the connections between two hosts half-open by resetting ``one``'s end; return their
        number.
        """
        found = self._between(one, other)
        for link_filter, connection in found:
            connection.make_half_open(client=link_filter.source == one.name)
        return len(found)

    def _between(self, one: LinkEnd, other: LinkEnd) -> list[tuple[_LinkFilter, RelayConnection]]:
        connections = [connection for relay in self._relays for connection in relay.lines]
        filtered = [
            (connection.chunk_filter, connection)
            for connection in connections
            if isinstance(connection.chunk_filter, _LinkFilter)
        ]
        return [
            found for found in filtered if {found[0].source, found[0].target.name} == {one.name, other.name}
        ]


class _LinkFilter:
    """A ``ChunkFilter`` that applies the state of the links to the chunks of one connection."""

    def __init__(self, network: ProxyNetwork, target: RealHost, sender: Callable[[bytes], str]) -> None:
        self.source = ""  # unknown until the first chunk identifies it
        self.target = target
        self._network = network
        self._sender = sender
        self._links: tuple[Link, ...] = ()  # backward, forward
        self._snapshot = 0  # snapshot chunks forwarded; 0: not a snapshot connection

    async def __call__(self, data: bytes, forward: bool) -> bool:
        if not self._links:
            if self.target.refuses:
                return False
            if not forward or not self._identify_sender(data):
                return True
        link = self._links[forward]
        ends = (self._network.host(self.source), self.target)
        while link.cut or link.clogged or ends[0].isolated or ends[1].isolated:  # noqa: ASYNC110 - no event
            await trio.sleep(_POLL_SECONDS)
        delay = link.arrival(len(data)) - self._network.clock.now
        if delay > 0:
            await trio.sleep(delay / 1e9)
        if self._snapshot and forward:
            self._snapshot += 1
            return link.proxy is None or not 0 < link.proxy.snapshot_frames < self._snapshot - 1
        return True

    def _identify_sender(self, data: bytes) -> bool:
        """Identify the sender from the first chunk. Return whether it is another known host."""
        self.source = self._sender(data)
        if self.source == self.target.name:
            self.source = ""
        if self.source:
            ends = [self.source], [self.target.name]
            self._links = (*self._network.links(*reversed(ends)), *self._network.links(*ends))
            self._snapshot = int(_opens_snapshot(data))
        return bool(self.source)


def _hello(data: bytes) -> Hello | None:
    """Parse the handshake of Tercet's peer protocol."""
    frames = FrameDecoder().feed(data.removeprefix(MAGIC)) if data.startswith(MAGIC) else []
    return frames[0] if frames and isinstance(frames[0], Hello) else None


def _opens_snapshot(data: bytes) -> bool:
    """Return whether ``data`` is the first chunk of a snapshot connection of Tercet or etcd."""
    hello = _hello(data)
    if hello is None:
        return data.startswith(_ETCD_SNAPSHOT)
    return hello.purpose is Purpose.SNAPSHOT


def _port_of_sender(data: bytes) -> int:
    """Return the peer port that the sender advertises in a connection's first chunk, or 0."""
    hello = _hello(data)
    header = _ETCD_SENDER.search(data)
    if hello is not None:
        return _port(hello.peer_urls[0]) if hello.peer_urls else 0
    return _port(header[1].decode()) if header else 0


def _port(url: str) -> int:
    return urlsplit(url).port or 0
