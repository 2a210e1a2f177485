"""One HTTP request to somebody who may know how a member begins."""

from __future__ import annotations

from typing import Final, NamedTuple

import h11

from ..dial import Dialer, read_url

__all__ = ["Response", "ask"]

ANSWER_BYTES_MAX: Final = 1_048_576
_FORM: Final = ("Content-Type", "application/x-www-form-urlencoded")


class Response(NamedTuple):
    """A whole answer; header names are in small letters."""

    status: int
    headers: dict[bytes, bytes]
    body: bytes


async def ask(
    dialer: Dialer, url: str, target: str, *, method: str = "GET", form: str = "", proxy: str = ""
) -> Response:
    """Connect to a URL, ask for a path and hang up. No time limit: that is the caller's.

    ``proxy``: URL of an HTTP proxy to ask instead; "": none.

    Raises:
        OSError: there was no connection.
        ValueError: the answer is too long.
        h11.ProtocolError: it is no HTTP.
    """
    headers = [("Host", read_url(url).authority), ("Connection", "close")]
    if form:
        headers += [_FORM, ("Content-Length", str(len(form)))]
    protocol = h11.Connection(h11.CLIENT)
    events = (
        h11.Request(method=method, target=url + target if proxy else target, headers=headers),
        h11.Data(form.encode()),
        h11.EndOfMessage(),
    )
    request = b"".join(protocol.send(event) or b"" for event in events)
    connection = await dialer.dial(proxy or url)
    try:
        await connection.send_all(request)
        status, found, data = 0, dict[bytes, bytes](), bytearray()
        while True:
            event = protocol.next_event()
            if event is h11.NEED_DATA:
                protocol.receive_data(await connection.receive(65_536))
            elif isinstance(event, h11.Response):
                status, found = event.status_code, dict(event.headers)
            elif isinstance(event, h11.Data):
                data += event.data
                if len(data) > ANSWER_BYTES_MAX:
                    raise ValueError("the answer is too long")
            elif isinstance(event, (h11.EndOfMessage, h11.ConnectionClosed)):
                return Response(status, found, bytes(data))
    finally:
        connection.close()
