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

from .page import Play, Words, render_page
from .what_if import Question, Reply, answer

__all__ = ["PlayerServer", "serve"]

#: Maximum size of a request body. A request contains only a few commands.
_MOST_BYTES = 100_000
_ASK = "what-if"


class PlayerServer(ThreadingHTTPServer):
    """Serves one page on the loopback address.

    Args:
        plays: The plays that the page shows.
        traces: The trace of each play by name, for what-if requests.
        port: The port to listen on; 0 picks a free port.
        title: The heading of the list of plays.
        language: See ``render_page``.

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
        title: Words = "",
        language: str = "",
    ) -> None:
        self.page = render_page(plays, title=title, language=language, ask=_ASK).encode()
        self.traces = traces
        self.turn = Lock()  # disabling a rule affects the whole process, so requests are serialized
        super().__init__(("127.0.0.1", port), _Handler)

    @property
    def address(self) -> str:
        """The URL of the page."""
        return f"http://127.0.0.1:{self.server_port}/"

    def reply(self, body: bytes) -> Reply:
        """Handle a what-if request from the page."""
        try:
            question = msgspec.json.decode(body, type=Question)
        except msgspec.DecodeError as problem:
            return Reply(problem=f"invalid request: {problem}")
        trace = self.traces.get(question.play)
        if trace is None:
            return Reply(problem=f"unknown play {question.play!r}")
        with self.turn:
            return answer(trace, question)


class _Handler(BaseHTTPRequestHandler):
    """Serves the page (GET) and what-if requests (POST). Rejects cross-origin requests."""

    server: PlayerServer
    timeout = 30

    def do_GET(self) -> None:
        if self._strange():
            return
        if self.path != "/":
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        self._send(self.server.page, "text/html; charset=utf-8")

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if self._strange():
            return
        if self.headers.get_content_type() != "application/json" or self.path != f"/{_ASK}":
            self.send_error(HTTPStatus.BAD_REQUEST)
            return
        if not length.isdecimal() or int(length) > _MOST_BYTES:
            self.send_error(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            return
        reply = self.server.reply(self.rfile.read(int(length)))
        self._send(msgspec.json.encode(reply), "application/json")

    def _strange(self) -> bool:
        """Send 403 and return True if the request has a foreign Host (DNS rebinding) or Origin."""
        host = self.headers.get("Host", "")
        known = host in (f"{name}:{self.server.server_port}" for name in _HOSTS)
        known = known and self.headers.get("Origin") in (None, f"http://{host}")
        if not known:
            self.send_error(HTTPStatus.FORBIDDEN)
        return not known

    def _send(self, body: bytes, kind: str) -> None:
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log, which would clutter the command's output."""


_HOSTS = ("127.0.0.1", "localhost")


def serve(served: PlayerServer, *, browser: bool = True) -> None:
    """Print the URL and serve until interrupted.

    Args:
        served: The server. It is closed on return.
        browser: Whether to open the page in a browser.
    """
    with served:
        click.echo(f"{served.address}  (press Ctrl-C to stop)")
        if browser and not webbrowser.open(served.address):
            click.echo("no browser found; open the URL above manually", err=True)
        with suppress(KeyboardInterrupt):
            served.serve_forever()
