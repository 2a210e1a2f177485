"""A faulty proxy between two members: it repeats, replays, delays, withholds and damages their messages.

TCP hides loss and order, so below a connection such faults cannot be seen; but whatever stands between two
members may reconnect, buffer and pass on as it likes. The proxy reads the peers' frames (``core.wire.peer``)
on the connections that one member opens to another while a fault is on. Raft promises to bear all of it, with
one exception: a forwarded proposal is a client's request, which nobody may do twice, so it is never repeated.

Damage is one flipped bit anywhere in a frame, its length included: the checksum must find it. What no member
opened with the peers' greeting (HTTP on the same port) passes as it is: nothing in it could tell.
"""

from __future__ import annotations

import errno
import struct
from collections import deque
from functools import partial

from tercet.core.raft.types import Message, ProposeRequest
from tercet.core.wire.peer import FRAME_BYTES_MAX, MAGIC, Batch, FrameDecoder, Hello, encode

from ..engine.engine import SECOND, Engine
from ..engine.seeds import stream
from .connection import Endpoint, Pipe
from .link import Link

__all__ = ["Proxy"]

_PREFIX = struct.Struct(">II")
_KEPT = 64  # messages that may be replayed
#: How late a message comes that is held back or repeated: below one of these, in ns.
_LATE = (SECOND // 100, SECOND // 10, SECOND, 4 * SECOND)


class Proxy:
    """Stands on one link. Rates are probabilities per message, or per frame where it says so."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self.repeat_rate = 0.0
        self.delay_rate = 0.0
        self.damage_rate = 0.0  # per frame
        self.withheld: frozenset[str] = frozenset()  # names of types of messages
        self.snapshot_frames = 0  # after so many of a snapshot its connection breaks; 0: it does not
        self.kept: deque[Message] = deque(maxlen=_KEPT)  # that were sent, for replays on any connection
        self.rng = stream(link.source.engine.seed, "wire", f"{link.source.name}>{link.target.name}")

    @property
    def calm(self) -> bool:
        """No fault is on."""
        rates = (self.repeat_rate, self.delay_rate, self.damage_rate)
        return not (any(rates) or self.withheld or self.snapshot_frames)

    def open(self, engine: Engine, back: Link, sender: Endpoint, receiver: Endpoint) -> Pipe:
        """The way of a new connection from the dialling side to the other."""
        if self.calm:
            return Pipe(engine, self.link, back, sender, receiver)
        return _ProxiedPipe(self, engine, back, sender, receiver)

    def late(self) -> int:
        """Draw how late something comes, in ns."""
        return 1 + self.rng.randrange(self.rng.choice(_LATE))

    def count(self, what: str) -> None:
        """Something happened to a message."""
        self.link.source.count(f"wire.{what}")


class _ProxiedPipe(Pipe):
    """What the dialling member sends, as the proxy passes it on."""

    __slots__ = ("_greeted", "_passes", "_proxy", "_rest", "_snapshot")

    def __init__(
        self, proxy: Proxy, engine: Engine, back: Link, sender: Endpoint, receiver: Endpoint
    ) -> None:
        super().__init__(engine, proxy.link, back, sender, receiver)
        self._proxy = proxy
        self._rest = b""  # of a frame that is not whole yet
        self._greeted = False
        self._passes = False  # nothing is looked at any more
        self._snapshot = 0  # frames of one that have passed

    def send(self, data: bytes, fin: bool = False) -> None:
        if not self._passes:
            data = self._pass_on(self._rest + data)
        if data or fin:
            super().send(data, fin)
        self.taken_off()  # what is kept or dropped here fills no window

    def _pass_on(self, data: bytes) -> bytes:
        """What goes on now of the bytes that came; the rest of them is kept."""
        passed = b""
        if not self._greeted:
            if not data.startswith(MAGIC):
                self._passes, self._rest = True, b""
                return data
            self._greeted = True
            passed, data = MAGIC, data[len(MAGIC) :]
        while len(data) >= _PREFIX.size:
            end = _PREFIX.size + _PREFIX.unpack_from(data)[0]
            if len(data) < end:
                break
            passed += self._change(data[:end])
            data = data[end:]
        self._rest = data
        if self._proxy.calm and not data:
            self._passes = True
        return passed

    def _change(self, frame: bytes) -> bytes:
        """One whole frame, as it goes on now."""
        proxy = self._proxy
        (found,) = FrameDecoder(FRAME_BYTES_MAX).feed(frame)
        if self._snapshot or (isinstance(found, Hello) and found.snapshot):
            return self._carry_snapshot(frame)
        if isinstance(found, Batch) and not proxy.calm:
            frame = b"".join([encode(Batch((one,))) for one in found.messages if self._goes_on(one)])
        if frame and proxy.rng.random() < proxy.damage_rate:
            bit = proxy.rng.randrange(8 * len(frame))
            damaged = bytearray(frame)
            damaged[bit // 8] ^= 1 << bit % 8
            frame = bytes(damaged)
            proxy.count("damaged")
        return frame

    def _carry_snapshot(self, frame: bytes) -> bytes:
        """A frame on a connection that carries one, which may be the last to pass."""
        self._snapshot += 1
        limit = self._proxy.snapshot_frames
        if not limit or self._snapshot <= limit:
            return frame
        if self._snapshot == limit + 1:
            self._proxy.count("cut-snapshot")
            self.engine.after(SECOND // 20, self._break)  # what has passed arrives
        return b""

    def _break(self, _: object) -> bool:
        woke = self.receiver.fail(errno.ECONNRESET)
        return self.sender.fail(errno.ECONNRESET) or woke

    def _goes_on(self, message: Message) -> bool:
        """Whether a message goes on now; it may come later instead, or again."""
        proxy, rng = self._proxy, self._proxy.rng
        if type(message).__name__ in proxy.withheld:
            proxy.count("withheld")
            return False
        if not isinstance(message, ProposeRequest):
            proxy.kept.append(message)
            if rng.random() < proxy.repeat_rate:
                self.engine.after(proxy.late(), partial(self._comes_late, rng.choice(proxy.kept), "repeated"))
        if rng.random() < proxy.delay_rate:
            self.engine.after(proxy.late(), partial(self._comes_late, message, "delayed"))
            return False
        return True

    def _comes_late(self, message: Message, what: str, _: object) -> bool:
        if not (self.dead or self.orphaned or self.sender.gone):
            self._proxy.count(what)
            super().send(encode(Batch((message,))))
        return False
