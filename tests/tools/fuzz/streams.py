"""The byte streams of ``fuzz``. Each is determined by a seed and its number, so it can be replayed.

A stream is what a hostile or faulty client sends on one connection, split into writes, and how it closes.
Most streams are valid input with a few mutations, because fully random input is rejected at the first byte.
Two rules prevent false alarms. No stream may form a valid request that changes other clients' keys, so
deletions are sent unmodified and only for the fuzzer's keys. And no stream forges a valid Raft message from a
member, because a sender that can do that is a member.
"""

from __future__ import annotations

import random
from typing import Final, Literal, TypeAlias

import msgspec

from .call_packets import calls_stream
from .http import http1_stream
from .http2 import http2_stream
from .peer import PeerTarget, peer_stream
from .seed_corpus import ANONYMOUS, FuzzIdentity

Port: TypeAlias = Literal["client", "peer"]
#: What the sender does after its last byte: close, half-close and keep reading, reset, or wait briefly.
Ending: TypeAlias = Literal["close", "half", "reset", "wait"]

_ENDINGS: Final[tuple[Ending, ...]] = ("close", "half", "half", "half", "reset", "wait")


class ByteStream(msgspec.Struct, frozen=True, kw_only=True):
    """The bytes of one connection."""

    number: int
    port: Port
    member: int  # the index of the member to dial
    kind: str  # the generator, e.g. "http2/flip"
    chunks: tuple[bytes, ...]  # one write each
    ending: Ending
    greeting: bytes = b""  # precedes the chunks, which wait for its response

    @property
    def size(self) -> int:
        """The total number of bytes."""
        return len(self.greeting) + sum(map(len, self.chunks))


def _random_bytes(rng: random.Random, identity: FuzzIdentity) -> tuple[str, bytes]:
    return "random", rng.randbytes(rng.choice((0, 1, 8, 24, 300, 5000)))


#: The generators of streams for a client port, with their weights.
_CLIENT_WEIGHTS: Final = {_random_bytes: 1, http2_stream: 6, http1_stream: 5}
#: The fraction of the streams for a client port that are links for calls instead.
_CALLS: Final = 0.15


def _chunks(rng: random.Random, data: bytes) -> tuple[bytes, ...]:
    """Split ``data`` into a few writes. Most streams use a single write."""
    if len(data) < 2 or rng.random() < 0.7:
        return (data,) if data else ()
    cuts = sorted({rng.randrange(1, len(data)) for _ in range(rng.randrange(1, 5))})
    return tuple(data[start:end] for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True))


def stream_of(
    seed: int, number: int, targets: tuple[PeerTarget, ...], identity: FuzzIdentity = ANONYMOUS
) -> ByteStream:
    """Generate stream ``number`` of a run.

    Args:
        targets: The public peer information of each member. Empty: no stream goes to a peer port.
        identity: The credentials and the target of client streams.
    """
    rng = random.Random(f"{seed}/stream/{number}")
    member = rng.randrange(max(1, len(targets)))
    port: Port = "peer" if targets and rng.random() < 0.3 else "client"
    greeting = b""
    if port == "peer":
        kind, data = peer_stream(rng, targets[member])
    elif rng.random() < _CALLS:
        kind, greeting, data = calls_stream(rng, identity)
    else:
        (generate,) = rng.choices(list(_CLIENT_WEIGHTS), weights=list(_CLIENT_WEIGHTS.values()))
        kind, data = generate(rng, identity)
    ending = rng.choice(_ENDINGS)
    return ByteStream(
        number=number,
        port=port,
        member=member,
        kind=f"{port}/{kind}",
        chunks=_chunks(rng, data),
        ending=ending,
        greeting=greeting,
    )
