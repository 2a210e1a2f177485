"""Health checks against real HTTP, HTTPS and gRPC servers, and real commands."""

from __future__ import annotations

import shlex
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

import grpc
import pytest
import trio

from tercet import HealthCheck
from tercet.net.client.recipes.health import HealthMonitor
from tercet.net.real.client_world import client_world

from tests.support.net.tls.certificates import Authority


class Server(ThreadingHTTPServer):
    """``/N`` responds with status N, ``/302/LOCATION`` redirects, and ``/200/slow`` never ends its body."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.requests: list[Message] = []


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        self.server.requests.append(self.headers)
        status, _, rest = self.path[1:].partition("/")
        self.send_response(int(status))
        self.send_header("Location", unquote(rest) or self.path)
        self.end_headers()
        self.wfile.write(b"database\nis down")
        if rest == "slow":
            self.rfile.read()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def serving(context: ssl.SSLContext | None = None) -> Iterator[Server]:
    with Server() as server:
        if context is not None:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


async def problem_of(check: str | HealthCheck, timeout: float = 60) -> str:
    """Run a check once, and return the reason for its failure or ""."""
    reports: list[str] = []

    def report(text: str) -> None:
        reports.append(text.removeprefix("waiting for the check to pass: "))
        scope.cancel()

    with trio.CancelScope() as scope:
        await HealthMonitor(client_world("test"), check, 1, timeout, 1, 1).wait_healthy(report)
    return "".join(reports)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/200/slow", ""),
        ("/302//301//204", ""),
        ("/200/ü b", ""),
        ("/503/slow", "HTTP status 503: database is down"),
        ("/404", "HTTP status 404: database is down"),
        ("/302/" * 10 + "/200", ""),
        ("/302/" * 11 + "/200", "more than 10 redirects"),
        ("/302//500", "/500: HTTP status 500: database is down"),
        ("/302", "more than 10 redirects"),
        ("/302/file:///etc/hosts", "cannot follow the redirect to 'file:///etc/hosts'"),
    ],
)
async def test_http_check_depends_on_the_final_status(path: str, expected: str) -> None:
    with serving() as server:
        problem = await problem_of(f"http://{server.address}{path}")
    assert problem.endswith(expected) and bool(problem) == bool(expected)


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (b"", "the server closed the connection without a complete HTTP response"),
        (b"+PONG\r\n", "the server closed the connection without a complete HTTP response"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nnot a chunk\r\n", ""),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nthe start", ""),
        (b"HTTP/1.1 304 Not Modified\r\n\r\n", "HTTP status 304"),
        (b"HTTP/1.1 302 Found\r\nLocation: /caf\xe9\r\n\r\n", ""),
    ],
)
async def test_http_check_of_an_unusual_response(response: bytes, expected: str) -> None:
    async def respond(stream: trio.SocketStream) -> None:
        redirected = b"GET /caf%E9 " in await stream.receive_some()
        await stream.send_all(b"HTTP/1.0 200 OK\r\n\r\n" if redirected else response)

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, respond, listeners)
        assert await problem_of(f"http://127.0.0.1:{listeners[0].socket.getsockname()[1]}") == expected
        nursery.cancel_scope.cancel()


async def test_headers_and_credentials_reach_the_instance_but_no_other_host() -> None:
    with serving() as server:
        path = f"/302/http://web.example.com/302/http://localhost:{server.server_port}/200"
        headers = {"host": "web.example.com", "X-Token": "a, b"}
        assert await problem_of(HealthCheck(f"http://a:b%40@{server.address}{path}", headers=headers)) == ""
    own, other = (
        ("web.example.com", "a, b", "Basic YTpiQA=="),
        (f"localhost:{server.server_port}", None, None),
    )
    assert [(one["Host"], one["X-Token"], one["Authorization"]) for one in server.requests] == [
        own,
        own,
        other,
    ]
    assert all(one["User-Agent"].startswith("tercet-health-check/") for one in server.requests)


async def test_https_check_verifies_the_configured_name_and_presents_a_certificate(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    pair = authority.sign("web", hosts=["web.example.com"])
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.file)
    context.load_cert_chain(pair.cert_file, pair.key_file)
    with serving(context) as server:
        url, cacert = f"https://{server.address}/200", authority.file
        assert "IP address mismatch" in await problem_of(HealthCheck(url, cacert=cacert))
        assert "verify failed" in await problem_of(HealthCheck(url, server_name="web.example.com"))
        assert await problem_of(HealthCheck(url, cacert=cacert, server_name="web.example.com")) == ""
        assert await problem_of(HealthCheck(url, cacert=cacert, headers={"Host": "web.example.com:1"})) == ""
        named = HealthCheck(url, cacert=cacert, server_name="web.example.com", headers={"Host": "other"})
        assert await problem_of(named) == ""
        assert await problem_of(HealthCheck(url, skip_verify=True)) == ""
        context.verify_mode = ssl.CERT_REQUIRED
        assert await problem_of(HealthCheck(url, skip_verify=True))
        assert (
            await problem_of(HealthCheck(url, skip_verify=True, cert=pair.cert_file, key=pair.key_file)) == ""
        )


async def test_grpc_check_follows_the_status_of_the_named_service(tmp_path: Path) -> None:
    def respond(request: bytes, context: grpc.ServicerContext) -> bytes:
        if request == b"\n\x06secret" and ("token", "t") not in context.invocation_metadata():
            context.abort(grpc.StatusCode.UNAUTHENTICATED, "no token")
        return b"\x08\x02" if request == b"\n\x04down" else b"\x08\x01"

    methods = {"Check": grpc.unary_unary_rpc_method_handler(respond)}
    handler = grpc.method_handlers_generic_handler("grpc.health.v1.Health", methods)
    server, pair = grpc.server(ThreadPoolExecutor(1), [handler]), Authority(tmp_path).sign("web")
    files = [await trio.Path(path).read_bytes() for path in (pair.key_file, pair.cert_file)]
    plain = f"grpc://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    secure = (
        f"grpcs://127.0.0.1:{server.add_secure_port('127.0.0.1:0', grpc.ssl_server_credentials([files]))}"
    )
    server.start()
    try:
        assert await problem_of(plain) == await problem_of(HealthCheck(secure, skip_verify=True)) == ""
        assert await problem_of(f"{plain}/down") == "gRPC health status NOT_SERVING"
        assert await problem_of(f"{plain}/secret") == "gRPC status UNAUTHENTICATED no token"
        assert await problem_of(HealthCheck(f"{plain}/secret", headers={"Token": "t"})) == ""
    finally:
        server.stop(None).wait()


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("echo fine", ""),
        ("sleep 2 & echo fine", ""),
        (r"echo disk; printf 'is\033full' >&2; exit 2", "exit status 2: disk is full"),
        ("kill -9 $$", "killed by SIGKILL"),
    ],
)
async def test_exec_check_reports_the_status_and_the_output(script: str, expected: str) -> None:
    assert await problem_of("exec:" + shlex.join(["sh", "-c", script])) == expected


@pytest.mark.costly
async def test_exec_check_bounds_its_output_and_names_a_missing_program() -> None:
    problem = await problem_of("exec:sh -c 'seq 100000; exit 1'")
    assert problem.startswith("exit status 1: 1 2 3") and problem.endswith("100000") and len(problem) < 700
    with trio.fail_after(60):  # on a busy host, the check may time out before the program has written
        while "y y y" not in (problem := await problem_of("exec:yes", 1)):
            assert problem.startswith("no result within 1 s")
    assert problem.startswith("no result within 1 s: y y y")
    assert await problem_of("exec:/nonexistent") == "/nonexistent: No such file or directory"
