"""Encode HTTP/1.1 requests in the ways that different clients do: whole, split, or with unusual headers.

A server must give the same results inline and in a task, in any order on the same connection.
"""

from __future__ import annotations

from random import Random
from typing import Final

from tercet.net.connections.http_client import Headers, HttpExchange
from tercet.net.world import Clock, Connection

_PAUSE_SECONDS: Final = 0.0002
#: The encodings and their relative weights. "odd" has an unusual header, "late" sends the body after the
#: head, and "chunks" sends it in two chunks.
_VARIANTS: Final = {"plain": 12, "odd": 3, "late": 2, "chunks": 3}


def encode_request(
    rng: Random, connection: Connection, method: str, target: str, headers: Headers, body: bytes
) -> tuple[HttpExchange, list[bytes]]:
    """Encode a request in a random variant. Return its exchange, and 1 or 2 pieces to send separately."""
    (variant,) = rng.choices(list(_VARIANTS), list(_VARIANTS.values()))
    in_chunks = variant == "chunks" and len(body) > 1
    length_header = ("Transfer-Encoding", "chunked") if in_chunks else ("Content-Length", str(len(body)))
    unusual_headers = [("Accept-Charset", "utf-8")] if variant == "odd" else []
    split_at = len(body) // 2 if in_chunks else 0  # with 0, the whole body is in the second part
    exchange = HttpExchange(
        connection,
        method,
        target,
        [*headers, *unusual_headers, length_header],
        [body[:split_at], body[split_at:]],
    )
    head, first_part, second_part, end = exchange.request_parts
    first = head + first_part
    rest = second_part + end
    if rest and variant in ("late", "chunks"):
        return exchange, [first, rest]
    return exchange, [first + rest]


async def send_pieces(clock: Clock, connection: Connection, pieces: list[bytes]) -> None:
    """Send the pieces from ``encode_request`` with short pauses."""
    for number, piece in enumerate(pieces):
        if number:
            await clock.sleep(_PAUSE_SECONDS)
        await connection.send_all(piece)
