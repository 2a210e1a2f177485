"""Tunnel a connection through an HTTP proxy with the CONNECT method."""

from __future__ import annotations

import h11

from .world import Connection

__all__ = ["open_tunnel"]

_READ_BYTES = 4096


async def open_tunnel(connection: Connection, authority: str) -> None:
    """Open a tunnel to ``authority`` (``host:port``). Raises ``OSError`` if the proxy rejects it."""
    http = h11.Connection(h11.CLIENT)
    request = h11.Request(method="CONNECT", target=authority, headers=[("Host", authority)])
    await connection.send_all((http.send(request) or b"") + (http.send(h11.EndOfMessage()) or b""))
    try:
        while (event := http.next_event()) is h11.NEED_DATA:
            http.receive_data(await connection.receive(_READ_BYTES))
    except h11.RemoteProtocolError as problem:
        raise ConnectionAbortedError(f"invalid response from the HTTP proxy: {problem}") from None
    if not isinstance(event, h11.Response) or event.status_code != 200:
        status = getattr(event, "status_code", "no response")
        raise ConnectionAbortedError(f"the HTTP proxy rejected a tunnel to {authority}: {status}")
