"""A local HTTP server that serves the player page and computes its what-if branches."""

from __future__ import annotations

import webbrowser
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock

import click
import msgspec

from tercet.core.trace import Trace

from .page import LocalizedText, Play, RuleIndex, render_page
from .what_if import WhatIfRequest, WhatIfResponse, handle_request

#: Maximum size of a request body. A request contains only a few commands and a checkpoint.
_MAX_BODY_BYTES = 100_000
_WHAT_IF_PATH = "what-if"


class PlayerServer(ThreadingHTTPServer):
    """Serves one page on the loopback address.

    Args:
        plays: The plays that the page shows.
        traces: The trace of each play by name, for what-if requests.
        port: The port to listen on; 0 picks a free port.
        title: The heading of the list of plays.
        language: See ``render_page``.
        rule_index: See ``render_page``. ``traces`` must include those of its plays.

    Raises:
        OSError: The port is in use.
    """

    daemon_threads = True

    def __init__(
        self,
        plays: Sequence[Play],
        traces: Mapping[str, Trace],
        port: int = 0,
        *,
        title: LocalizedText = "",
        language: str = "",
        rule_index: RuleIndex | None = None,
    ) -> None:
        page = render_page(
            plays, title=title, language=language, what_if_url=_WHAT_IF_PATH, rule_index=rule_index
        )
        self.page = page.encode()
        self.traces = traces
        self.lock = Lock()  # disabling a rule affects the whole process, so requests are serialized
        super().__init__(("127.0.0.1", port), _Handler)

    @property
    def address(self) -> str:
        """The URL of the page."""
        return f"http://127.0.0.1:{self.server_port}/"

    def reply(self, body: bytes) -> WhatIfResponse:
        """Handle a what-if request from the page."""
        try:
            request = msgspec.json.decode(body, type=WhatIfRequest)
        except msgspec.DecodeError as problem:
            return WhatIfResponse(problem=f"invalid request: {problem}")
        with self.lock:
            return handle_request(self.traces.get(request.play), request)


class _Handler(BaseHTTPRequestHandler):
    """Serves the page (GET) and what-if requests (POST). Rejects cross-origin requests."""

    server: PlayerServer
    timeout = 30

    def do_GET(self) -> None:
        if self._is_foreign():
            self.send_error(HTTPStatus.FORBIDDEN)
            return
        if self.path != "/":
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        self._send(self.server.page, "text/html; charset=utf-8")

    def do_POST(self) -> None:
        """Respond to a what-if request in JSON. Reject other paths and types, and an oversized body."""
        length = self.headers.get("Content-Length", "")
        if self._is_foreign():
            self.send_error(HTTPStatus.FORBIDDEN)
            return
        if self.headers.get_content_type() != "application/json" or self.path != f"/{_WHAT_IF_PATH}":
            self.send_error(HTTPStatus.BAD_REQUEST)
            return
        if not length.isdecimal() or int(length) > _MAX_BODY_BYTES:
            self.send_error(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            return
        reply = self.server.reply(self.rfile.read(int(length)))
        self._send(msgspec.json.encode(reply), "application/json")

    def _is_foreign(self) -> bool:
        """Return whether the request has a foreign Host (DNS rebinding) or a foreign Origin."""
        host = self.headers.get("Host", "")
        if host not in (f"{name}:{self.server.server_port}" for name in _HOSTS):
            return True
        return self.headers.get("Origin") not in (None, f"http://{host}")

    def _send(self, body: bytes, content_type: str) -> None:
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log, which would clutter the command's output."""


_HOSTS = ("127.0.0.1", "localhost")


def serve(server: PlayerServer, *, browser: bool = True) -> None:
    """Print the URL and serve until interrupted.

    Args:
        server: The server. It is closed on return.
        browser: Whether to open the page in a browser.
    """
    with server:
        click.echo(f"{server.address}  (press Ctrl-C to stop)")
        if browser and not webbrowser.open(server.address):
            click.echo("no browser found; open the URL above manually", err=True)
        with suppress(KeyboardInterrupt):
            server.serve_forever()
