"""Network fault injection for real processes, through a TCP relay in front of each member's ports.

Faults act on the same ``sim.world.link.Link`` objects as in the simulator, one for each direction between two
hosts. As with TCP retransmission, a partition holds data back and loss appears as delay. All clients count as
one host, ``CLIENTS``. The first chunk of a peer connection identifies its sender.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import product
from typing import Final
from urllib.parse import urlsplit

import trio

from tercet.core.wire.peer import MAGIC, FrameDecoder, Hello, Purpose
from tercet.sim.world.link import Link, LinkEnd

from .disk import ProcessDisk
from .tcp_relay import Admission, Direction, Relay, RelayConnection

CLIENTS: Final = "clients"
_POLL_SECONDS: Final = 0.01  # polling interval while a link is partitioned
#: How etcd's HTTP peer protocol marks a snapshot and identifies the sender.
_ETCD_SNAPSHOT: Final = b"POST /raft/snapshot "
_ETCD_SENDER: Final = re.compile(rb"\r\nX-PeerURLs: *([^\r,]+)", re.IGNORECASE)


class RunClock:
    """Real time since ``begin``, with the engine interface that links use. ``seed`` seeds the links."""

    def __init__(self, seed: int = 0) -> None:
        self.seed = seed
        self._began_ns = 0
        self.begin()

    def begin(self) -> int:
        """Reset the clock to 0, and return the system's monotonic time in ns."""
        self._began_ns = time.monotonic_ns()
        return self._began_ns

    @property
    def now(self) -> int:
        """The time since ``begin`` in ns."""
        return time.monotonic_ns() - self._began_ns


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
        self._names_by_peer_port: dict[int, str] = {}  # by the ports that members advertise
        #: The members whose relays have had a connection from a known peer.
        self.reached_by_peers: set[str] = set()
        #: A number for each link that grows while a partition holds back data on it.
        self.holds: Counter[Link] = Counter()

    def host(self, name: str) -> RealHost:
        """Return the host called ``name``, creating it if necessary."""
        return self.hosts.setdefault(name, RealHost(name, self.clock))

    def links(self, sources: Iterable[str], targets: Iterable[str]) -> list[Link]:
        """Return every link from a host in ``sources`` to a different host in ``targets``."""
        return [self.link(source, target) for source, target in product(sources, targets) if source != target]

    def link(self, source: str, target: str) -> Link:
        """Return the link from one host to another, creating it if necessary."""
        link = self._links.get((source, target))
        if link is None:
            link = Link(self.clock, self.host(source), self.host(target))
            link.latency = link.jitter = 0  # loopback already has real latency
            self._links[source, target] = link
        return link

    def cuts(self) -> Counter[Link]:
        """Return the number of partitions that cut each link."""
        return Counter({link: link.cut for link in self._links.values()})

    # Relays.

    def peer_relay(self, name: str, port: int) -> Relay:
        """Create the relay that peers must dial instead of the member's peer port."""
        relay = self._relay(name, port, self._sending_peer)
        self._names_by_peer_port[relay.port] = name
        return relay

    def client_relay(self, name: str, port: int) -> Relay:
        """Create the relay that clients must dial instead of the member's client port."""
        return self._relay(name, port, lambda data: CLIENTS)

    def _relay(self, target: str, port: int, sender_of: Callable[[bytes], str]) -> Relay:
        """Create a relay to a member's port. ``sender_of`` names the host that has sent a first chunk."""
        host = self.host(target)
        relay = Relay(port, lambda: _LinkFilter(self, host, sender_of))
        self._relays.append(relay)
        return relay

    def _sending_peer(self, first_chunk: bytes) -> str:
        """Return the name of the member that has opened a peer connection, or "" if it is unknown."""
        return self._names_by_peer_port.get(_port_of_sender(first_chunk), "")

    # Connections.

    def reset_between(self, one: LinkEnd, other: LinkEnd) -> int:
        """Reset every connection between two hosts at both ends, and return their number."""
        connections = self._connections(one, other) + self._connections(other, one)
        for connection in connections:
            connection.reset()
        return len(connections)

    def half_open_between(self, one: LinkEnd, other: LinkEnd) -> int:
        """Reset only ``one``'s end of every connection between two hosts, and return their number."""
        dialed = self._connections(one, other)
        accepted = self._connections(other, one)
        for connection in dialed:
            connection.make_half_open(reset_client=True)
        for connection in accepted:
            connection.make_half_open(reset_client=False)
        return len(dialed) + len(accepted)

    def _connections(self, client: LinkEnd, server: LinkEnd) -> list[RelayConnection]:
        """Return the open connections that ``client`` has dialed to ``server``."""
        connections = []
        for relay in self._relays:
            for connection in relay.connections:
                link_filter = connection.chunk_filter
                assert isinstance(link_filter, _LinkFilter)
                if link_filter.client_name == client.name and link_filter.server.name == server.name:
                    connections.append(connection)
        return connections


class _LinkFilter:
    """A ``ChunkFilter`` that applies the state of the links to the chunks of one connection."""

    def __init__(self, network: ProxyNetwork, server: RealHost, sender_of: Callable[[bytes], str]) -> None:
        self.client_name = ""  # unknown until the first chunk identifies it
        self.server = server
        self._network = network
        self._sender_of = sender_of
        self._links: dict[Direction, Link] = {}  # empty while the client is unknown
        self._is_snapshot = False
        self._snapshot_chunks = 0

    async def delay_and_admit(self, data: bytes, direction: Direction) -> Admission:
        """Hold a chunk back while its link is blocked, and then for the link's delay.

        The connection is cut if the server refuses new connections, or if a snapshot exceeds the limit of a
        ``cut-snapshot`` fault. A connection from an unknown host has no link, so it is never delayed.
        """
        if not self._links:
            if self.server.refuses:
                return Admission.CUT_CONNECTION
            if direction is Direction.TO_SERVER:
                self._identify_client(data)
            if not self._links:
                return Admission.FORWARD
        link = self._links[direction]
        await self._wait_for_delivery(link, len(data))
        if self._is_snapshot and direction is Direction.TO_SERVER:
            self._snapshot_chunks += 1
            if self._exceeds_snapshot_limit(link):
                return Admission.CUT_CONNECTION
        return Admission.FORWARD

    def _exceeds_snapshot_limit(self, link: Link) -> bool:
        """Return whether a ``cut-snapshot`` fault on the link allows fewer chunks than have been sent."""
        if link.proxy is None or not link.proxy.snapshot_frames:
            return False
        chunks_max: int = link.proxy.snapshot_frames
        return self._snapshot_chunks > chunks_max

    async def _wait_for_delivery(self, link: Link, size: int) -> None:
        """Wait until the link carries traffic, and then until ``size`` bytes would have arrived."""
        client = self._network.host(self.client_name)
        while link.cut or link.clogged or client.isolated or self.server.isolated:
            if link.cut:
                self._network.holds[link] += 1
            await trio.sleep(_POLL_SECONDS)
        delay_ns = link.arrival(size) - self._network.clock.now
        if delay_ns > 0:
            await trio.sleep(delay_ns / 1e9)

    def _identify_client(self, first_chunk: bytes) -> None:
        """Assign the connection its links, if the chunk names a known host other than the server."""
        sender = self._sender_of(first_chunk)
        if not sender or sender == self.server.name:
            return
        self.client_name = sender
        if sender != CLIENTS:
            self._network.reached_by_peers.add(self.server.name)
        self._links = {
            Direction.TO_CLIENT: self._network.link(self.server.name, sender),
            Direction.TO_SERVER: self._network.link(sender, self.server.name),
        }
        self._is_snapshot = _opens_snapshot(first_chunk)


def _hello(data: bytes) -> Hello | None:
    """Return the handshake of Tercet's peer protocol, or None if ``data`` does not start with one."""
    if not data.startswith(MAGIC):
        return None
    frames = FrameDecoder().feed(data.removeprefix(MAGIC))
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
    if hello is not None:
        return _port(hello.peer_urls[0]) if hello.peer_urls else 0
    header = _ETCD_SENDER.search(data)
    return _port(header[1].decode()) if header else 0


def _port(url: str) -> int:
    return urlsplit(url).port or 0
