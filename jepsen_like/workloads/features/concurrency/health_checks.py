"""Check the verdicts of health checks against a small service on the client's host, and their thresholds.

TLS and commands do not run in the simulator, so only their usage errors are covered.
"""

from __future__ import annotations

import base64
from contextlib import closing, suppress
from typing import Final

import trio

from tercet.core.wire.http2.frames import FRAME, FrameType, headers_frames, settings_frame
from tercet.core.wire.http2.hpack import encode_plain
from tercet.core.wire.proto.health_pb2 import HealthCheckResponse
from tercet.net.client.recipes.health import OUTPUT_BYTES, REDIRECTS_MAX, HealthCheck, HealthMonitor
from tercet.net.client.rpc.response import framed
from tercet.net.world import Connection, Listener

from ..base import FeatureClient
from ..client_group import ClientGroup

__all__ = ["INVALID_CHECKS", "check_targets", "check_thresholds"]

#: ``register`` must reject each of these.
INVALID_CHECKS: Final = (
    "ftp://host/",
    "tcp://host",
    "exec:",
    HealthCheck("tcp://host:1", headers={"a": "b"}),
    HealthCheck("grpc://host:1", skip_verify=True),
    HealthCheck("http://host/", headers={"a b": "c"}),
    HealthCheck("http://host/", headers={"a": "b\r\nc: d"}),
    HealthCheck("https://host/", cacert="/missing/ca.pem"),
)

_HOST: Final = "127.0.0.1"
_PUBLIC_NAME: Final = "web.invalid"  # it cannot be resolved
_CREDENTIALS: Final = base64.b64encode(b"user:p@ss")
_TARGETS_PER_ITERATION: Final = 5
_TIMEOUT_SECONDS: Final = 0.5
_FRAME_BYTES_MAX: Final = 16_384
#: Each target, and whether it is healthy. ``{}`` stands for the address of the service.
_TARGETS: Final = {
    "tcp://{}": True,
    f"tcp://{_HOST}:1": False,
    "http://{}/status/200": True,
    "http://{}/status/204": True,
    "http://{}/status/304": False,
    "http://{}/status/404": False,
    "http://{}/status/503": False,
    "http://{}/page": False,
    "http://{}/garbage": False,
    "http://{}/silent": False,
    "http://{}/invalid-body": True,
    "http://{}/endless-body": True,
    "http://user:p%40ss@{}/private": True,
    "http://{}/private": False,
    f"http://{{}}/hops/{REDIRECTS_MAX}": True,
    f"http://{{}}/hops/{REDIRECTS_MAX + 1}": False,
    "http://{}/redirect?/status/500": False,
    "http://{}/redirect?ftp://host/": False,
    f"http://{{}}/redirect?http://{_PUBLIC_NAME}/status/200": True,
    "http://user:p%40ss@{}/redirect?/private": True,
    "http://user:p%40ss@{}/elsewhere": False,  # another host must not get the credentials
    "grpc://{}/serving": True,
    "grpc://{}/stopped": False,
    "grpc://{}/missing": False,
}


async def check_thresholds(feature: FeatureClient) -> None:
    """Check that a monitor changes its verdict exactly after ``rise`` successes or ``fall`` failures."""
    rng = feature.rng
    rise, fall = rng.choices((1, 2, 3), k=2)
    results: list[bool] = []  # since the last change of the verdict

    async def check() -> bool | None:
        is_healthy = rng.random() < 0.5
        results.append(is_healthy)
        if is_healthy:
            return rng.choice((True, None))
        if rng.random() < 0.3:
            raise OSError("the service has failed")
        if rng.random() < 0.2:
            await trio.sleep_forever()
        return False

    def verify(result: bool, threshold: int) -> None:
        streak = [result] * threshold
        ends = [end for end in range(threshold, len(results) + 1) if results[end - threshold : end] == streak]
        text = f"a monitor with rise={rise} and fall={fall} became healthy={result} after {results}"
        feature.check(ends == [len(results)], text)
        results.clear()

    monitor = HealthMonitor(feature.context.world, check, 0.002, 0.005, rise, fall)
    for _ in range(2):
        await monitor.wait_healthy(lambda _: None)
        verify(True, rise)
        await monitor.wait_unhealthy()
        verify(False, fall)


async def check_targets(group: ClientGroup) -> None:
    """Check that a few healthy targets pass eventually, and that a few unhealthy ones fail."""
    feature = group.feature
    with closing(await feature.context.world.net.listen(_HOST, 0)) as listener:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_accept, listener, nursery)
            with group.collecting_errors():
                for target in feature.rng.sample(list(_TARGETS), _TARGETS_PER_ITERATION):
                    await _check_target(group, target.format(listener.address), _TARGETS[target])
            nursery.cancel_scope.cancel()


async def _check_target(group: ClientGroup, target: str, is_healthy: bool) -> None:
    feature = group.feature
    check: str | HealthCheck = target
    if _PUBLIC_NAME in target or (not target.startswith("tcp") and feature.rng.random() < 0.3):
        check = HealthCheck(target, headers={"Host": _PUBLIC_NAME, "X-Probe": "1"})
    monitor = HealthMonitor(feature.context.world, check, _TIMEOUT_SECONDS, _TIMEOUT_SECONDS, 1, 1)
    if is_healthy:  # a fault of this host can make some checks fail
        group.begin_step(f"the health check {target} to pass")
        await monitor.wait_healthy(lambda _: None)
        return
    group.begin_step(f"the health check {target} to fail")
    with trio.CancelScope() as failed:
        await monitor.wait_healthy(lambda _: failed.cancel())
    feature.check(failed.cancel_called, f"the health check {target} has passed")


async def _accept(listener: Listener, nursery: trio.Nursery) -> None:
    while True:
        nursery.start_soon(_serve, await listener.accept(), listener.address.rpartition(":")[2])


async def _serve(connection: Connection, port: str) -> None:
    """Respond to one request, and wait until the client closes the connection."""
    with closing(connection), suppress(OSError, trio.BrokenResourceError):
        request = b""
        while b"\r\n\r\n" not in request:
            data = await connection.receive(4096)
            if not data:
                return
            request += data
        if request.startswith(b"PRI"):
            await _serve_grpc(connection)
        else:
            await connection.send_all(_http_response(request, port))
        while await connection.receive(4096):
            pass


def _http_response(request: bytes, port: str) -> bytes:
    def response(status: object, header: str = "Server: test", body: str = "") -> bytes:
        return f"HTTP/1.1 {status} X\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()

    path, _, query = request.split()[1].decode().partition("?")
    match path.split("/")[1:]:
        case ["status", "204" | "304" as status]:
            return response(status)
        case ["status", status]:
            return response(status, body="\x1b[0m" + "x" * 3 * OUTPUT_BYTES)
        case ["page"]:
            return response(500, "Content-Type: text/html", "<html></html>")
        case ["private"]:
            return response(200 if _CREDENTIALS in request else 401)
        case ["hops", "0"]:
            return response(200)
        case ["hops", hops]:
            return response(302, f"Location: {int(hops) - 1}")
        case ["redirect"]:
            return response(307, f"Location: {query}")
        case ["elsewhere"]:
            return response(301, f"Location: http://localhost:{port}/private")
        case ["invalid-body"]:
            return b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nnot a size\r\n"
        case ["endless-body"]:
            return b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nthe start"
        case ["garbage"]:
            return b"220 this is not HTTP\r\n\r\n"
        case _:
            return b""


async def _serve_grpc(connection: Connection) -> None:
    """Respond to the first call of a connection, according to the name of its service."""
    await connection.send_all(settings_frame(()))
    request = b""
    while not any(name in request for name in (b"serving", b"stopped", b"missing")):
        data = await connection.receive(4096)
        if not data:
            return
        request += data
    head = encode_plain([(b":status", b"200"), (b"content-type", b"application/grpc")])
    frames = headers_frames(1, head, False, _FRAME_BYTES_MAX)
    code = b"5"  # NOT_FOUND
    if b"missing" not in request:
        code = b"0"
        status = HealthCheckResponse.SERVING if b"serving" in request else HealthCheckResponse.NOT_SERVING
        message = framed(HealthCheckResponse(status=status).SerializeToString())
        frames += FRAME.pack(0, len(message), FrameType.DATA, 0, 1) + message
    frames += headers_frames(1, encode_plain([(b"grpc-status", code)]), True, _FRAME_BYTES_MAX)
    await connection.send_all(frames)
