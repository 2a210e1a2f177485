"""Generate what a faulty process or member might send on a link for calls."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from tercet.core.remote import packets
from tercet.core.remote.packets import HEADER, HEADER_BYTES, endpoint_id, packet

from .mutate import mutate_bytes
from .seed_corpus import FuzzIdentity
from .weights import choose_weighted
from tests.support.core.remote.packets import raw_packet

_NUMBERS: Final = (0, 0, 1, 1, 1, 2, 2, 3, 4, 5, 8, -1, 1 << 18, 2**63 - 1, 2**64 - 1, -(2**63))
#: Concurrent streams share these, so that some of them find each other.
_SECRETS: Final = (b"", b"fuzz/1", b"fuzz/2")
#: By the tag of a frame: how many integers it has, and whether a value follows them.
_FRAMES: Final = {
    0: (0, True), 1: (0, True), 2: (3, True), 3: (0, False), 4: (1, False),
    5: (2, False), 6: (1, False), 7: (1, False), 8: (2, True), 9: (2, True),
}  # fmt: skip
_KINDS: Final = {
    packets.OPEN: 4, packets.ACCEPT: 2, packets.TO_CALLEE: 6, packets.TO_CALLER: 6, packets.HANG_UP: 1,
    packets.RESET: 2, packets.RETIRE: 1, packets.REDACT: 1, packets.LEAVE: 1, packets.HELLO: 1, 255: 1,
    packets.POLL: 1, packets.REPORT: 1,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Knowledge:
    """What a sender may put in its packets, so that they pass the first checks."""

    circuits: Sequence[int]
    endpoints: Sequence[int]
    service: str
    token: str


def random_frame(rng: random.Random) -> list[object]:
    """Return a well-typed frame of either direction, with boundary values."""
    tag = rng.choice(list(_FRAMES))
    integers, has_value = _FRAMES[tag]
    frame: list[object] = [tag, *(rng.choice(_NUMBERS) for _ in range(integers))]
    return [*frame, bytes(rng.choice((0, 1, 30, 5000)))] if has_value else frame


def _fields(rng: random.Random, kind: int, known: Knowledge) -> list[object]:
    service = rng.choice((*[known.service] * 9, "", "a/b", "é" * 255))
    token = rng.choice((*[known.token] * 5, "", "x" * 9000))
    if kind == packets.OPEN:
        return [rng.choice(known.endpoints), service, token, rng.random() < 0.5, rng.choice(_NUMBERS)]
    if kind == packets.ACCEPT:
        return [service, token]
    if kind == packets.REPORT:
        return [token, [[service, "call", rng.choice(_NUMBERS), rng.choice(_NUMBERS)]]]
    if kind in (packets.TO_CALLEE, packets.TO_CALLER):
        return [
            rng.choice(_NUMBERS),
            rng.random() < 0.5,
            [random_frame(rng) for _ in range(rng.randrange(3))],
        ]
    # The longest reason fills a packet that omits the last field.
    reason = rng.choice(("", "é", "x" * (packets.CONTROL_BYTES_MAX - HEADER_BYTES - 5)))
    return [rng.randrange(4), reason, rng.choice(_NUMBERS)][: rng.choice((0, 2, 3))]


def random_packet(rng: random.Random, known: Knowledge) -> bytes:
    """Return a packet of any kind. Most have a body of the right type."""
    kind = choose_weighted(rng, _KINDS)
    circuit = rng.choice(known.circuits)
    body = msgspec.msgpack.encode(_fields(rng, kind, known))
    defect = choose_weighted(rng, {"none": 40, "mutated": 3, "nested": 1, "long array": 1, "size": 1})
    if defect == "mutated":
        _, body = mutate_bytes(rng, body)
    elif defect == "nested":  # a surplus field, which a decoder has to skip
        body = bytes([body[0] + 1]) + body[1:] + b"\x91" * 10_000
    elif defect == "long array":
        body = b"\x93\x00\xc2\xdd\xff\xff\xff\xff"
    elif defect == "size":
        return HEADER.pack(rng.choice((0, HEADER_BYTES - 1, 1 << 17, 2**32 - 1)), kind, circuit) + body
    return raw_packet(kind, circuit, body)


def calls_stream(rng: random.Random, identity: FuzzIdentity) -> tuple[str, bytes, bytes]:
    """Return the kind of a connection to a client port, its greeting, and what follows the response."""
    version = rng.choice((*[packets.CALLS_VERSION] * 9, 0))
    greeting = packets.MAGIC + packet(packets.HELLO, body=packets.Hello(version, rng.choice(_SECRETS)))
    if rng.random() < 0.2:
        mutation, data = mutate_bytes(rng, greeting, first=len(packets.MAGIC))
        return f"calls/hello-{mutation}", b"", data
    known = Knowledge((0, 1, 2), [endpoint_id(secret) for secret in _SECRETS], "Fuzz", identity.token(rng))
    return "calls/packets", greeting, b"".join(random_packet(rng, known) for _ in range(rng.randrange(30)))
