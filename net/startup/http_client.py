"""A minimal one-shot HTTP client for bootstrap and discovery."""

from __future__ import annotations

from typing import Final, NamedTuple

import h11

from ..dial import Dialer, read_url

__all__ = ["Response", "http_request"]

RESPONSE_BYTES_MAX: Final = 1_048_576
_FORM: Final = ("Content-Type", "application/x-www-form-urlencoded")


class Response(NamedTuple):
    """A complete HTTP response. Header names are lowercase."""

    status: int
    headers: dict[bytes, bytes]
    body: bytes


async def http_request(
    dialer: Dialer, url: str, target: str, *, method: str = "GET", form: str = "", proxy: str = ""
) -> Response:
    """Send one request on a new connection and return the response. The caller sets the timeout.

    ``proxy`` is the URL of an HTTP proxy, or "" for none.

    Raises:
        OSError: The connection failed.
        ValueError: The response is too large.
        h11.ProtocolError: The response is not valid HTTP.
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
                if len(data) > RESPONSE_BYTES_MAX:
                    raise ValueError("the response is too large")
            elif isinstance(event, (h11.EndOfMessage, h11.ConnectionClosed)):
                return Response(status, found, bytes(data))
    finally:
        connection.close()
