"""A way through an HTTP proxy: it connects us to somebody else and then passes on every byte."""

from __future__ import annotations

import h11

from .world import Connection

__all__ = ["ask_for_tunnel"]

_READ_BYTES = 4096


async def ask_for_tunnel(connection: Connection, authority: str) -> None:
    """Turn a connection to a proxy into one to ``authority``, ``host:port``. ``OSError``: it refuses."""
    http = h11.Connection(h11.CLIENT)
    request = h11.Request(method="CONNECT", target=authority, headers=[("Host", authority)])
    await connection.send_all((http.send(request) or b"") + (http.send(h11.EndOfMessage()) or b""))
    try:
        while (event := http.next_event()) is h11.NEED_DATA:
            http.receive_data(await connection.receive(_READ_BYTES))
    except h11.RemoteProtocolError as problem:
        raise ConnectionAbortedError(f"the HTTP proxy does not speak HTTP: {problem}") from None
    if not isinstance(event, h11.Response) or event.status_code != 200:
        status = getattr(event, "status_code", "no answer")
        raise ConnectionAbortedError(f"the HTTP proxy refuses a tunnel to {authority}: {status}")
