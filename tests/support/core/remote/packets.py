"""Write and read the packets of ``core.remote`` directly, as a faulty peer does."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from tercet.core.remote.callee import Callee
from tercet.core.remote.caller import Caller
from tercet.core.remote.frames import Batch
from tercet.core.remote.packets import HEADER, HEADER_BYTES, TO_CALLEE, TO_CALLER, Link


class Packet(NamedTuple):
    kind: int
    circuit: int
    data: bytes  # with the header

    def batch(self) -> Batch[Any]:
        """Decode a packet with frames."""
        decoder = {TO_CALLEE: Callee.DECODER, TO_CALLER: Caller.DECODER}[self.kind]
        return decoder.decode(self.data[HEADER_BYTES:])


def raw_packet(kind: int, circuit: int, body: bytes) -> bytes:
    """Return a packet with any body."""
    return HEADER.pack(HEADER_BYTES + len(body), kind, circuit) + body


def frames_packet(
    kind: int, circuit: int, frames: Sequence[object], *, acknowledged: int = 0, wants: bool = False
) -> bytes:
    """Return a packet with frames. With ``wants``, it asks for an acknowledgment."""
    return raw_packet(kind, circuit, msgspec.msgpack.encode(Batch(acknowledged, wants, list(frames))))


def packets_in(data: bytes, splitter: Link | None = None) -> list[Packet]:
    """Return the complete packets. ``splitter`` keeps an incomplete one for the next call."""
    whole = (splitter or Link([])).split(data)
    return [Packet(*HEADER.unpack_from(received)[1:], received) for received in whole]  # type: ignore[call-arg]
