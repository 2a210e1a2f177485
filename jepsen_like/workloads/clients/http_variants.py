"""Encode HTTP/1.1 requests in the ways that different clients do: whole, split, or with unusual headers.

A server's fast path and general path must give the same results, in any order on the same connection.
"""

from __future__ import annotations

from random import Random
from typing import Final

import h11

from tercet.net.world import Clock, Connection

__all__ = ["READ_BYTES", "Headers", "encode_request", "send_pieces"]

READ_BYTES: Final = 65_536
_PAUSE_SECONDS: Final = 0.0002
#: The encodings and their relative weights.
_VARIANTS: Final = {"plain": 12, "odd": 3, "late": 2, "chunks": 3}

Headers = list[tuple[str, str]]


def encode_request(
    rng: Random, http: h11.Connection, method: str, target: str, headers: Headers, body: bytes
) -> list[bytes]:
    """Encode a complete request through ``http`` and return the pieces to send separately."""
    (variant,) = rng.choices(list(_VARIANTS), list(_VARIANTS.values()))
    in_chunks = variant == "chunks" and len(body) > 1
    length = ("Transfer-Encoding", "chunked") if in_chunks else ("Content-Length", str(len(body)))
    odd = [("Accept-Charset", "utf-8")] if variant == "odd" else []
    head = http.send(h11.Request(method=method, target=target, headers=[*headers, *odd, length])) or b""
    middle = len(body) // 2 if in_chunks else 0
    first = head + (http.send(h11.Data(data=body[:middle])) or b"" if middle else b"")
    rest = http.send(h11.Data(data=body[middle:])) or b"" if body else b""
    rest += http.send(h11.EndOfMessage()) or b""
    return [first, rest] if rest and variant in ("late", "chunks") else [first + rest]


async def send_pieces(clock: Clock, connection: Connection, pieces: list[bytes]) -> None:
    """Send the pieces from ``encode_request`` with short pauses."""
    for number, piece in enumerate(pieces):
        if number:
            await clock.sleep(_PAUSE_SECONDS)
        await connection.send_all(piece)
