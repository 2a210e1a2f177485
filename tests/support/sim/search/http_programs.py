"""An HTTP server and its client, for simulated hosts."""

from __future__ import annotations

import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.respond(200, b"idle")

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/slow":
            time.sleep(2)
            Path("charges").touch()
        self.respond(201, body[:10])

    def respond(self, status: int, body: bytes) -> None:
        head = f"HTTP/1.1 {status} {self.responses[status][0]}\r\nContent-Length: {len(body)}\r\n\r\n"
        self.wfile.write(head.encode() + body)


def serve() -> None:
    server = ThreadingHTTPServer(("", 80), Handler)
    server.handle_error = lambda *_: None  # type: ignore[method-assign]
    server.serve_forever()


def post(path: str, body: bytes = b"5", timeout: float | None = None) -> None:
    with closing(HTTPConnection("bank", timeout=timeout)) as connection, suppress(OSError):
        connection.request("POST", path, body)
        connection.getresponse().read()
