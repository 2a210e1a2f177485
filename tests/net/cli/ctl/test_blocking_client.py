"""Tests of the blocking gRPC client against working and faulty servers."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import grpc
import pytest

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import kv_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.ctl import blocking_client
from tercet.net.cli.ctl.blocking_client import BlockingClient, call_once
from tercet.net.cli.ctl.calls import TooLarge
from tercet.net.cli.ctl.errors import BAD_CONNECTION, Failure
from tercet.net.cli.ctl.settings import Settings
from tercet.net.client.rpc.errors import ConnectionLost, RequestTimedOut, Unreachable

from tests.support.e2e.processes import wait_until
from tests.support.net.cli.ctl.scripted_server import TIMEOUT, serving, settings

RANGE, PUT = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put"


@contextmanager
def accepting(then: Callable[[socket.socket], None]) -> Iterator[str]:
    """Listen on a port, pass each connection to ``then``, and yield the address."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        kept = []

        def run() -> None:
            while True:
                try:
                    connection, _ = listener.accept()
                except OSError:
                    return
                kept.append(connection)
                then(connection)

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()
            for connection in kept:
                connection.close()


def greet(connection: socket.socket) -> None:
    """Send an empty SETTINGS frame, and then nothing."""
    connection.sendall(bytes.fromhex("000000 04 00 00000000"))


def greet_and_disconnect(connection: socket.socket) -> None:
    greet(connection)
    connection.shutdown(socket.SHUT_WR)


def echo_count(method: str, message: bytes, context: grpc.ServicerContext) -> bytes:
    return rpc.RangeResponse(count=len(message)).SerializeToString()


def test_unary_call_returns_response() -> None:
    with serving(echo_count) as endpoint:
        request = rpc.RangeRequest(key=b"k")
        assert call_once(settings(endpoint), RANGE, request, rpc.RangeResponse).count == request.ByteSize()


@pytest.mark.parametrize("seconds", [0.0, -1.0, 1e-6])
def test_expired_deadline_fails_without_sending(seconds: float) -> None:
    calls: list[str] = []

    def count(method: str, message: bytes, context: grpc.ServicerContext) -> bytes:
        calls.append(method)
        return b""

    with serving(count) as endpoint:
        call_once(settings(endpoint), RANGE, rpc.RangeRequest(), rpc.RangeResponse)  # warm up the server
        for _ in range(50):
            with pytest.raises(RequestTimedOut, match="deadline"):
                call_once(settings(endpoint, seconds=seconds), RANGE, rpc.RangeRequest(), rpc.RangeResponse)
    assert len(calls) == 1


def test_message_larger_than_flow_control_window_succeeds() -> None:
    large = rpc.RangeResponse(kvs=[kv_pb2.KeyValue(value=b"v" * 3_000_000)]).SerializeToString()
    with serving(lambda *_: large) as endpoint:
        request = rpc.PutRequest(key=b"k", value=b"x" * 1_900_000)
        response = call_once(settings(endpoint), PUT, request, rpc.RangeResponse)
        assert len(response.kvs[0].value) == 3_000_000


def test_oversized_request_is_not_sent() -> None:
    with pytest.raises(TooLarge), BlockingClient(settings("127.0.0.1:1")) as client:
        client.call(PUT, rpc.PutRequest(value=b"x" * (3 << 20)), rpc.PutResponse)


def test_unreachable_endpoint_is_skipped() -> None:
    with serving(echo_count) as endpoint:
        found = call_once(settings("127.0.0.1:1", endpoint), PUT, rpc.PutRequest(), rpc.RangeResponse)
        assert found.count == 0


def test_read_is_retried_elsewhere_after_connection_loss() -> None:
    with accepting(greet_and_disconnect) as broken, serving(echo_count) as endpoint:
        found = call_once(settings(broken, endpoint), RANGE, rpc.RangeRequest(), rpc.RangeResponse)
        assert found.count == 0


def test_write_skips_endpoints_that_close_or_stay_silent_before_the_handshake() -> None:
    with (
        accepting(lambda connection: connection.close()) as broken,
        accepting(lambda connection: None) as silent,
        serving(echo_count) as endpoint,
    ):
        call_once(
            settings(broken, silent, endpoint, dial_timeout=0.3), PUT, rpc.PutRequest(), rpc.PutResponse
        )


def test_write_is_not_retried_after_connection_loss() -> None:
    calls: list[str] = []

    def count(method: str, message: bytes, context: grpc.ServicerContext) -> bytes:
        calls.append(method)
        return b""

    with (
        accepting(greet_and_disconnect) as broken,
        serving(count) as endpoint,
        pytest.raises(ConnectionLost),
    ):
        call_once(settings(broken, endpoint), PUT, rpc.PutRequest(), rpc.PutResponse)
    assert calls == []


def test_unresponsive_server_hits_command_timeout() -> None:
    with accepting(lambda connection: None) as silent, pytest.raises(RequestTimedOut, match="deadline"):
        call_once(settings(silent, seconds=0.2), RANGE, rpc.RangeRequest(), rpc.RangeResponse)


def test_keepalive_detects_dead_server_before_command_timeout() -> None:
    with accepting(greet) as silent, pytest.raises(ConnectionLost, match="keepalive"):
        short = settings(silent, seconds=1000.0, keepalive_time=0.1, keepalive_timeout=0.1)
        call_once(short, PUT, rpc.PutRequest(), rpc.PutResponse)


def test_long_running_call_ignores_command_timeout() -> None:
    with serving(echo_count) as endpoint:
        late = settings(endpoint, seconds=0.0)
        assert call_once(late, PUT, rpc.PutRequest(), rpc.RangeResponse, long_running=True).count == 0


def test_long_running_call_reports_server_error_after_timeout() -> None:
    def reject(method: str, message: bytes, context: grpc.ServicerContext) -> bytes:
        context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out")
        return b""

    with serving(reject) as endpoint, pytest.raises(RpcError, match="request timed out"):
        late = settings(endpoint, seconds=0.0)
        call_once(late, PUT, rpc.PutRequest(), rpc.PutResponse, long_running=True)


def test_long_running_call_stops_dialing_after_dial_timeout() -> None:
    unreachable = settings("127.0.0.1:1", seconds=0.0, dial_timeout=0.1)
    with pytest.raises(Unreachable):
        call_once(unreachable, PUT, rpc.PutRequest(), rpc.PutResponse, long_running=True)


def test_long_running_call_fails_on_keepalive_timeout() -> None:
    with accepting(greet) as silent, pytest.raises(ConnectionLost, match="keepalive"):
        short = settings(silent, seconds=0.0, keepalive_time=0.1, keepalive_timeout=0.1)
        call_once(short, PUT, rpc.PutRequest(), rpc.PutResponse, long_running=True)


def test_no_reachable_endpoint_reports_deadline() -> None:
    with pytest.raises(TercetError, match="deadline"):
        call_once(settings("127.0.0.1:1", "nonsense", seconds=0.2), PUT, rpc.PutRequest(), rpc.PutResponse)


@pytest.fixture
def resolve(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Make the lookup of ``slow.test`` wait for the yielded event, and then return the loopback address."""
    event = threading.Event()
    getaddrinfo = socket.getaddrinfo

    def look_up(host: str | bytes, *arguments: Any, **options: Any) -> Any:
        if host == b"slow.test":
            assert event.wait(TIMEOUT), "the command has waited for the lookup"
            host = "127.0.0.1"
        return getaddrinfo(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    yield event
    event.set()


@pytest.mark.usefixtures("resolve")
def test_slow_lookup_ends_with_the_command_timeout() -> None:
    def cause() -> str:
        """On a busy host, the command may time out before it starts the lookup."""
        with pytest.raises(RequestTimedOut, match="deadline") as raised:
            call_once(settings("slow.test:1", seconds=0.2), PUT, rpc.PutRequest(), rpc.PutResponse)
        return str(raised.value.__cause__)

    wait_until(cause, lambda: "no name server has responded" in cause(), TIMEOUT / 2)


@pytest.mark.usefixtures("resolve")
def test_endpoint_with_a_slow_lookup_is_skipped() -> None:
    with serving(echo_count) as endpoint:
        call_once(settings("slow.test:1", endpoint, dial_timeout=0.3), PUT, rpc.PutRequest(), rpc.PutResponse)


def test_lookup_continues_after_the_dial_timeout(resolve: threading.Event) -> None:
    lookups: list[object] = []
    look_up = socket.getaddrinfo

    def count(host: str | bytes, *arguments: Any, **options: Any) -> Any:
        if host == b"slow.test":
            lookups.append(host)
        return look_up(host, *arguments, **options)

    def end_lookup(connection: socket.socket) -> None:
        resolve.set()
        connection.close()

    def dial_timeout(_: Settings) -> float:
        """Let only the dials during the lookup time out, because a later failure would repeat the lookup."""
        return TIMEOUT if resolve.is_set() else 0.05

    with (
        serving(echo_count) as endpoint,
        accepting(end_lookup) as broken,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(socket, "getaddrinfo", count)
        patch.setattr(blocking_client, "_dial_timeout", dial_timeout)
        slow = endpoint.replace("127.0.0.1", "slow.test")
        call_once(settings(slow, broken), PUT, rpc.PutRequest(), rpc.PutResponse)
    assert len(lookups) == 1


def test_server_error_is_raised() -> None:
    def reject(method: str, message: bytes, context: grpc.ServicerContext) -> bytes:
        context.abort(grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")
        return b""

    with serving(reject) as endpoint, pytest.raises(RpcError) as rejected:
        call_once(settings(endpoint), PUT, rpc.PutRequest(), rpc.PutResponse)
    assert rejected.value.message == "etcdserver: permission denied"


class _AuthServer:
    """A server that issues tokens and accepts only the second one."""

    def __init__(self) -> None:
        self.tokens = 0
        self.rejected = 0

    def __call__(self, method: str, message: bytes, context: grpc.ServicerContext) -> bytes:
        if method.endswith("/Authenticate"):
            if rpc.AuthenticateRequest.FromString(message).password != "pw":
                context.abort(
                    grpc.StatusCode.INVALID_ARGUMENT,
                    "etcdserver: authentication failed, invalid user ID or password",
                )
            self.tokens += 1
            return rpc.AuthenticateResponse(token=f"t{self.tokens}").SerializeToString()
        if dict(context.invocation_metadata()).get("token") != "t2":
            self.rejected += 1
            context.abort(grpc.StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token")
        return b""


def test_invalid_token_is_refreshed_once() -> None:
    with serving(server := _AuthServer()) as endpoint:
        call_once(settings(endpoint, login=("a", "pw")), PUT, rpc.PutRequest(), rpc.PutResponse)
    assert (server.tokens, server.rejected) == (2, 1)


def test_wrong_password_fails_command() -> None:
    with serving(_AuthServer()) as endpoint, pytest.raises(Failure) as failure:
        call_once(settings(endpoint, login=("a", "no")), PUT, rpc.PutRequest(), rpc.PutResponse)
    assert failure.value.status == BAD_CONNECTION
