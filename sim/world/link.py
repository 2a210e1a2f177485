"""A directed link between two hosts, with latency, loss, bandwidth limits, cuts and clogs.

TCP hides loss, so a lost segment is modeled as a late one: one retransmission timeout, doubled for each
further loss. ``cut`` and ``clogged`` count active faults, so healing one does not end an overlapping one. A
cut drops data, which arrives with a later retransmission unless the connection times out first. A clog (as in
FoundationDB) buffers data and delivers it in a burst when released.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal, NamedTuple, Protocol

from ..engine.engine import SECOND, Engine
from ..engine.seeds import stream

RTO_MIN = SECOND // 5
_LOSS_RTO_MAX = 3 * SECOND  # random loss spares a segment whose retransmission timeout has grown beyond this
_LOOPBACK_NS = 20_000
_QUEUE_NS = SECOND // 4  # maximum queueing delay of a bandwidth-limited link


class LinkClock(Protocol):
    """The time of a run in ns, and its seed. The run is simulated or real."""

    @property
    def now(self) -> int: ...

    @property
    def seed(self) -> int: ...


class LinkEnd(Protocol):
    """A simulated or real host at one end of a link. ``sim.world.host.Host`` describes the members."""

    name: str
    up: bool
    stalled_until: int
    on_io: Callable[[str, str, str], None] | None


class _Waiting(Protocol):
    engine: Engine

    def released(self, _: object) -> bool: ...


class MessageFault(NamedTuple):
    """What happens to one message. ``delay`` is in ns, and applies to the copy of a duplicated one.

    A delayed message is on its way. One that is held has not left its sender, and is lost if that dies.
    """

    action: Literal["delay", "hold", "drop", "duplicate"]
    delay: int = 0


class Link:
    """One direction between two hosts (or a host and itself)."""

    __slots__ = (
        "_engine",
        "_waiting",
        "adds_up_delays",
        "bytes_per_second",
        "clogged",
        "cut",
        "extra_jitter",
        "extra_latency",
        "free_at",
        "jitter",
        "latency",
        "loss",
        "message_faults",
        "mtu",
        "payload",
        "proxy",
        "retransmits_until",
        "rng",
        "source",
        "split_rate",
        "target",
    )

    def __init__(self, engine: LinkClock, source: LinkEnd, target: LinkEnd) -> None:
        """Create a healthy link. Between two hosts, the seed chooses its latency, from 0.2 to 1.2 ms."""
        self._engine = engine
        self.source = source
        self.target = target
        self.rng = stream(engine.seed, "link", f"{source.name}>{target.name}")
        is_loopback = source is target
        # In ns, one way.
        self.latency = _LOOPBACK_NS if is_loopback else 200_000 + self.rng.randrange(1_000_000)
        self.jitter = 0 if is_loopback else self.latency // 2
        self.extra_latency = 0
        self.extra_jitter = 0
        self.loss = 0.0  # probability that a segment must be retransmitted
        self.bytes_per_second = 0  # 0: no limit
        self.free_at = 0  # when a bandwidth-limited link has transmitted its backlog
        self.mtu = 0  # a segment with more bytes is lost, also when it is retransmitted; 0: no limit
        self.split_rate = 0.0  # probability that a delivery is split in two
        self.payload = b""  # of the message that ``announce`` is reporting
        self.adds_up_delays = True  # the delay of a TCP message counts from the arrival of the one before
        self.cut = 0
        self.clogged = 0
        self.proxy: Any = None  # a ``sim.world.message_proxy.Proxy`` that intercepts new connections
        self.message_faults: list[MessageFault] = []  # for the next messages, one each
        self.retransmits_until = 0  # the latest time for which TCP has scheduled a retransmission, in ns
        self._waiting: list[_Waiting] = []

    @property
    def seed(self) -> int:
        """The seed of the run."""
        return self._engine.seed

    @property
    def dead(self) -> bool:
        """Whether the link is cut or its target is down."""
        return self.cut > 0 or not self.target.up

    def announce(self, payload: bytes, event: str = "send") -> MessageFault | None:
        """Report a message that is about to be sent to ``Host.on_io``, and return its fault or None."""
        source = self.source
        if source.on_io is not None and source is not self.target:
            self.payload = payload
            source.on_io(source.name, event, self.target.name)
            self.payload = b""
        return self.message_faults.pop(0) if self.message_faults else None

    def announce_receipt(self) -> None:
        """Report to ``Host.on_io`` that the target receives a message."""
        target = self.target
        if target.on_io is not None and target is not self.source:
            target.on_io(target.name, "receive", self.source.name)

    def note_retransmission(self, due: int) -> None:
        """Record that a connection will send a lost packet again at ``due``, in ns."""
        self.retransmits_until = max(self.retransmits_until, due)

    def delay(self) -> int:
        """Return a random one-way delay for a small packet, in ns."""
        jitter = self.jitter + self.extra_jitter
        delay = self.latency + self.extra_latency
        return delay + int(self.rng.random() * jitter) if jitter else delay

    def arrival(self, size: int, *, is_light: bool = False) -> int:
        """Return the arrival time, in virtual ns, of ``size`` bytes sent now.

        A link with limited bandwidth transmits in order, so the bytes wait for its backlog. ``is_light``
        means that their connection has little else in flight. They then wait for at most ``_QUEUE_NS``,
        because on a real network the rest of the backlog would still be in the buffers of other senders.
        """
        now = self._engine.now
        stalled = self.source.stalled_until
        if stalled > now:  # a blocked program runs ahead of virtual time
            now = stalled
        when = now + self.delay()
        if self.bytes_per_second:
            start = max(now, self.free_at)
            self.free_at = start + size * SECOND // self.bytes_per_second
            transmission_ns = self.free_at - start
            queueing_ns = min(start - now, _QUEUE_NS) if is_light else start - now
            when += queueing_ns + transmission_ns
        # Each loss of the segment delays it by one retransmission timeout, which then doubles.
        if self.loss:
            timeout = RTO_MIN
            while self.rng.random() < self.loss and timeout <= _LOSS_RTO_MAX:
                when += timeout
                timeout *= 2
        return when

    def loses_packet(self) -> bool:
        """Decide whether a packet that is not retransmitted is lost."""
        return self.rng.random() < self.loss

    def split_point(self, size: int) -> int:
        """Return the offset at which to split a delivery of ``size`` bytes, or 0 for no split."""
        if size > 1 and self.rng.random() < self.split_rate:
            return 1 + self.rng.randrange(size - 1)
        return 0

    def wait_for_release(self, waiting: _Waiting) -> None:
        self._waiting.append(waiting)

    def release(self) -> None:
        """Remove one clog. Removing the last one delivers all buffered data in a burst."""
        self.clogged -= 1
        if self.clogged == 0:
            waiting = self._waiting
            self._waiting = []
            for pipe in waiting:
                pipe.engine.after(0, pipe.released)
