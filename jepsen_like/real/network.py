"""The network between real members, and between clients and members: a relay before each of their ports.

What faults set is that of the simulated network (``sim.world.link.Link``): a link for each direction between
two hosts. Here a cut holds, as TCP does that sends again and again, and a lost piece is a late one. Clients
are one host, ``CLIENTS``. The first piece of a member's connection says who dials.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, cast
from urllib.parse import urlsplit

import trio

from tercet.core.wire.peer import MAGIC, FrameDecoder, Hello
from tercet.sim.world.link import Link

from .tcp_relay import Relay, RelayConnection

__all__ = ["CLIENTS", "Machine", "ProxyNetwork", "Time"]

CLIENTS: Final = "clients"
_POLL_SECONDS: Final = 0.01  # of what waits at a cut
#: How etcd's members say where they are, over HTTP.
_ETCD_SNAPSHOT: Final = b"POST /raft/snapshot "
_ETCD_SENDER: Final = re.compile(rb"\r\nX-PeerURLs: *([^\r,]+)", re.IGNORECASE)


class Time:
    """Real time since ``begin``, as links know it from a simulated engine. ``seed``: of what they draw."""

    def __init__(self, seed: int = 0) -> None:
        self.seed = seed
        self._began = 0
        self.begin()

    def begin(self) -> int:
        """Now is 0; the system's monotonic ns at that moment."""
        self._began = time.monotonic_ns()
        return self._began

    @property
    def now(self) -> int:
        """In ns."""
        return time.monotonic_ns() - self._began


class Machine:
    """A host, as the breakers know it."""

    stalled_until = 0  # for ``Link``

    def __init__(self, name: str, clock: Time) -> None:
        self.name = name
        self.engine = clock
        self.up = True
        self.paused = False
        self.refuses = False
        self.in_service = True  # False: only who repairs it starts its member
        self.alone = False  # no piece goes to it or comes from it
        self.disk: Any = None  # a ``ProcessDisk``; clients have none

    def disarm(self, operation: str | None = None) -> None:
        """No crash waits for its moment here."""


class ProxyNetwork:
    """All links, and the relays that obey them.

    Args:
        clock: of the run.
        hosts: are added to by ``peers``.
    """

    def __init__(self, clock: Time) -> None:
        self.clock = clock
        self.hosts: dict[str, Machine] = {CLIENTS: Machine(CLIENTS, clock)}
        self._links: dict[tuple[str, str], Link] = {}
        self._relays: list[Relay] = []
        self._names: dict[int, str] = {}  # members by the ports that others dial

    def host(self, name: str) -> Machine:
        """The host of that name; made when it is new."""
        return self.hosts.setdefault(name, Machine(name, self.clock))

    def links(self, sources: Iterable[str], targets: Iterable[str]) -> list[Link]:
        """Every link from one of ``sources`` to another one of ``targets``, in that order."""
        far = list(targets)
        return [self._link(one, other) for one in sources for other in far if one != other]

    def _link(self, source: str, target: str) -> Link:
        found = self._links.get((source, target))
        if found is None:
            ends = self.host(source), self.host(target)
            found = self._links[source, target] = Link(cast(Any, self.clock), *cast(Any, ends))
            found.latency = found.jitter = 0  # loopback has its own
        return found

    # -- relays -----------------------------------------------------------------------------------

    def before_peers(self, name: str, port: int) -> Relay:
        """What other members must dial instead of a member's own port."""
        relay = self._relay(name, port, self._sender)
        self._names[relay.port] = name
        return relay

    def before_clients(self, name: str, port: int) -> Relay:
        """What clients must dial."""
        return self._relay(name, port, lambda data: CLIENTS)

    def _relay(self, target: str, port: int, sender: Callable[[bytes], str]) -> Relay:
        host = self.host(target)
        relay = Relay(port, lambda: _Judge(self, host, sender))
        self._relays.append(relay)
        return relay

    def _sender(self, data: bytes) -> str:
        return self._names.get(_port_of_sender(data), "")

    # -- connections ------------------------------------------------------------------------------

    def reset_between(self, one: Machine, other: Machine) -> int:
        """Reset every connection between two hosts, at both ends; the number of connections."""
        found = self._between(one, other)
        for _, line in found:
            line.reset()
        return len(found)

    def halve_between(self, one: Machine, other: Machine) -> int:
        """Make ``one`` forget its connections with ``other`` (half-open); the number of connections."""
        found = self._between(one, other)
        for judge, line in found:
            line.halve(client=judge.source == one.name)
        return len(found)

    def _between(self, one: Machine, other: Machine) -> list[tuple[_Judge, RelayConnection]]:
        lines = [line for relay in self._relays for line in relay.lines]
        judged = [(line.passage, line) for line in lines if isinstance(line.passage, _Judge)]
        return [
            found for found in judged if {found[0].source, found[0].target.name} == {one.name, other.name}
        ]


class _Judge:
    """Lets the pieces of one connection pass when its links do; a ``Passage``."""

    def __init__(self, wires: ProxyNetwork, target: Machine, sender: Callable[[bytes], str]) -> None:
        self.source = ""  # not known before it has said so
        self.target = target
        self._wires, self._sender = wires, sender
        self._links: tuple[Link, ...] = ()  # back, forth
        self._snapshot = 0  # pieces of one that it has carried; 0: it carries none

    async def __call__(self, data: bytes, forth: bool) -> bool:
        if not self._links:
            if self.target.refuses:
                return False
            if not forth or not self._learn(data):
                return True
        link, ends = self._links[forth], (self._wires.host(self.source), self.target)
        while link.cut or link.clogged or ends[0].alone or ends[1].alone:  # noqa: ASYNC110 - plain numbers
            await trio.sleep(_POLL_SECONDS)
        late = link.arrival(len(data)) - self._wires.clock.now
        if late > 0:
            await trio.sleep(late / 1e9)
        if self._snapshot and forth:
            self._snapshot += 1
            return link.proxy is None or not 0 < link.proxy.snapshot_frames < self._snapshot - 1
        return True

    def _learn(self, data: bytes) -> bool:
        """Whether the first piece says who dials, and that is another host."""
        self.source = self._sender(data)
        if self.source == self.target.name:
            self.source = ""
        if self.source:
            ends = [self.source], [self.target.name]
            self._links = (*self._wires.links(*reversed(ends)), *self._wires.links(*ends))
            self._snapshot = int(data.startswith(_ETCD_SNAPSHOT) or getattr(_hello(data), "snapshot", False))
        return bool(self.source)


def _hello(data: bytes) -> Hello | None:
    """How a member of ours greets another."""
    frames = FrameDecoder().feed(data.removeprefix(MAGIC)) if data.startswith(MAGIC) else []
    return frames[0] if frames and isinstance(frames[0], Hello) else None


def _port_of_sender(data: bytes) -> int:
    """Where the member can be dialled that a connection's first piece is from; 0: it does not say."""
    hello, said = _hello(data), _ETCD_SENDER.search(data)
    if hello is not None:
        return _port(hello.peer_urls[0]) if hello.peer_urls else 0
    return _port(said[1].decode()) if said else 0


def _port(url: str) -> int:
    return urlsplit(url).port or 0
