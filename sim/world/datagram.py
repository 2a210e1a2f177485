"""Simulated UDP. A datagram is dropped if its link is cut or clogged.

Each datagram has its own delay, so a later one can arrive first. A lossy link drops some and duplicates some.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final, Protocol
from zlib import crc32

import trio

from ..engine.engine import Engine
from .host import DeferredWakeup, Host, Process, Waiter
from .link import Link
from .names import is_local

__all__ = ["BROADCAST", "SimDatagramSocket"]

#: Datagrams that a socket buffers; it drops further ones.
QUEUE_MAX: Final = 256
#: The address of all hosts.
BROADCAST: Final = "255.255.255.255"
_PAYLOAD_BYTES_MAX: Final = 65_507  # of UDP over IPv4
_NOTE_DATAGRAM: Final = 0x23


class _Network(Protocol):
    """A ``sim.world.network.SimNetwork``. That module imports this one."""

    engine: Engine
    hosts: dict[str, Host]
    udp_sockets: dict[tuple[str, int], SimDatagramSocket]

    def resolve(self, address: str, caller: Host) -> Host: ...

    def link(self, source: Host, target: Host) -> Link: ...


class SimDatagramSocket:
    """The ``DatagramSocket`` of one process, bound to a free ``port``. An ``ip`` of None means any."""

    def __init__(self, network: _Network, process: Process, ip: str | None, port: int) -> None:
        """Register the socket with ``network`` and ``process``. The caller has checked the port."""
        self.address = f"{ip or process.host.address}:{port}"
        self.ip = ip
        self.port = port
        self.peer: tuple[str, int] | None = None  # if set, the only sender whose datagrams are received
        self.refused = False  # the peer's host has reported that its port is closed
        self._network = network
        self._process = process
        self._key = (process.host.name, port)
        self.queue: deque[tuple[bytes, tuple[str, int]]] = deque()
        self._waiter = Waiter(process)
        self.waiter: DeferredWakeup = self._waiter  # fires when a datagram or an error arrives
        self._closed = False
        self._handle = process.next_handle()
        process.resources[self._handle] = self
        network.udp_sockets[self._key] = self

    async def receive(self) -> tuple[bytes, tuple[Any, ...]]:
        await trio.lowlevel.checkpoint_if_cancelled()  # a burst is received without yielding
        while True:
            self._process.check()
            if self._closed:
                raise trio.ClosedResourceError("this socket was closed")
            if self.queue:
                return self.queue.popleft()
            await self._waiter.wait()

    def source(self, target: tuple[Any, ...] | None) -> str:
        """Return the IP address from which this socket sends to ``target``."""
        is_loopback = target is not None and target[0].startswith("127.")
        return self.ip or ("127.0.0.1" if is_loopback else self._process.host.address)

    def send(self, data: bytes, address: tuple[Any, ...]) -> None:
        """Send a datagram to an IP address and port. One that is too large or has no route is dropped."""
        self._process.check()
        if self._closed or len(data) > _PAYLOAD_BYTES_MAX:
            return
        for target in self._hosts_at(address[0]):
            self._transmit(target, data, address)

    def _hosts_at(self, ip: str) -> list[Host]:
        if ip == BROADCAST:
            return list(self._network.hosts.values())
        try:
            return [self._network.resolve(ip, self._process.host)]
        except OSError:
            return []

    def _transmit(self, target: Host, data: bytes, address: tuple[Any, ...]) -> None:
        """Schedule the arrival of a datagram at one host. A fault may lose, delay or duplicate it."""
        engine = self._network.engine
        process = self._process
        ip, port = address[:2]
        sender = (self.source(address), self.port)
        link = self._network.link(process.host, target)
        back = self._network.link(target, process.host)
        sent_at = max(engine.now, process.host.stalled_until)

        def arrive(_: object) -> bool:
            """Queue the datagram at its receiver, or report a closed port to a connected sender."""
            # A sender that ran ahead of virtual time may have died before it sent the datagram.
            if link.dead or link.clogged or (process.ended is not None and process.ended < sent_at):
                return False
            if ip not in (target.address, BROADCAST) and not is_local(ip):
                return False  # the host has left this address
            receiver = self._network.udp_sockets.get((target.name, port))
            if receiver is None or not receiver._accepts(ip, sender):
                if self.peer == address:
                    engine.after(back.delay(), refuse)
                return False
            if len(receiver.queue) >= QUEUE_MAX:
                return False
            receiver.queue.append((data, sender))
            link.announce_receipt()
            engine.note(_NOTE_DATAGRAM, target.index, crc32(data))
            return receiver.waiter.fire()

        def refuse(_: object) -> bool:
            if not back.dead:
                self.refused = True
            return self.waiter.fire()

        fault = link.announce("datagram")
        if fault is None:
            if not link.loses_packet():
                engine.at(sent_at + link.delay(), arrive)
                if link.loss and link.loses_packet():  # a lossy link duplicates at the same rate
                    engine.at(sent_at + link.delay(), arrive)
        elif fault.action == "hold":
            sent_at += fault.delay  # so that ``arrive`` discards it if the sender dies in the meantime
            engine.at(sent_at + link.delay(), arrive)
        elif fault.action != "drop":
            engine.at(sent_at + link.delay() + fault.delay, arrive)
            if fault.action == "duplicate":
                engine.at(sent_at + link.delay(), arrive)

    def _accepts(self, ip: str, sender: tuple[str, int]) -> bool:
        """Return whether this socket receives a datagram that ``sender`` has sent to ``ip``."""
        return self.ip in (None, ip) and self.peer in (None, sender)

    def move_to(self, process: Process) -> None:
        """Let the socket last as long as another process of the host."""
        self._handle = process.take_socket(self._process, self._handle)
        self._process = process

    def close(self) -> None:
        if not self._closed and self._process.alive:
            self.cut(reset=False)

    def cut(self, *, reset: bool, silent: bool = False) -> None:
        """Release the port. UDP notifies no peer."""
        self._closed = True
        del self._network.udp_sockets[self._key]
        self._process.resources.pop(self._handle, None)
        self.waiter.fire()
