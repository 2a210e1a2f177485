"""A page on this machine whose "what if?" the local program answers."""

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

#: A question is a few commands; nothing longer is read.
_MOST_BYTES = 100_000
_ASK = "what-if"


class PlayerServer(ThreadingHTTPServer):
    """Serves one page on the loopback address.

    Args:
        plays: what the page shows.
        traces: play's name -> its trace, for questions.
        port: 0 takes a free one.
        title: of the list of plays.
        language: as ``render_page`` takes it.

    Raises:
        OSError: the port is taken.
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
        self.turn = Lock()  # a missing rule is missing in the whole process: one answer at a time
        super().__init__(("127.0.0.1", port), _Handler)

    @property
    def address(self) -> str:
        """Where the page is."""
        return f"http://127.0.0.1:{self.server_port}/"

    def reply(self, body: bytes) -> Reply:
        """Answer a question from the page."""
        try:
            question = msgspec.json.decode(body, type=Question)
        except msgspec.DecodeError as problem:
            return Reply(problem=f"no question: {problem}")
        trace = self.traces.get(question.play)
        if trace is None:
            return Reply(problem=f"there is no play {question.play!r} here")
        with self.turn:
            return answer(trace, question)


class _Handler(BaseHTTPRequestHandler):
    """The page by GET, answers by POST; only for pages of this very address."""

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
        """Say nothing: the terminal belongs to the command."""


_HOSTS = ("127.0.0.1", "localhost")


def serve(served: PlayerServer, *, browser: bool = True) -> None:
    """Serve until interrupted; say where, and open it.

    Args:
        served: the server; it is closed at the end.
        browser: open the page in the browser.
    """
    with served:
        click.echo(f"{served.address}  (Ctrl-C ends it)")
        if browser and not webbrowser.open(served.address):
            click.echo("no browser found: open the address above in one", err=True)
        with suppress(KeyboardInterrupt):
            served.serve_forever()
