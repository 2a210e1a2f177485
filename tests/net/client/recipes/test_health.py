"""Health checks in virtual time. tests/net/client/recipes/test_health_check_targets.py uses real servers."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise

import pytest
import trio

from tercet import HealthCheck
from tercet.net.client.recipes import health
from tercet.net.client.recipes.health import OUTPUT_BYTES, HealthMonitor
from tercet.net.world import World

from tests.support.net.client.recipes import (
    settle,
)
from tests.support.simulated_host import run_in_world


def response(status: int, header: str = "Server: test", body: str = "") -> bytes:
    return f"HTTP/1.1 {status} X\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


class Service:
    """Sends ``responses`` in order, on the ports 80 to 82 of the host "node". A list is sent in parts."""

    def __init__(self, *responses: bytes | list[bytes]) -> None:
        self._responses = list(responses)
        self.requests: list[tuple[int, str]] = []  # the port and the target

    async def _serve(self, world: World, port: int) -> None:
        listener = await world.net.listen("0.0.0.0", port)
        while True:
            connection = await listener.accept()
            request = await connection.receive(4096)
            self.requests.append((port, request.split()[1].decode() if request.startswith(b"GET") else ""))
            parts = self._responses.pop(0)
            with suppress(OSError):
                for part in [parts] if isinstance(parts, bytes) else parts:
                    await connection.send_all(part)
                    await trio.sleep(0.05)
            connection.close()

    def problem(
        self, check: str | HealthCheck = "http://node", *, fall: int = 1, timeout: float = 0.5
    ) -> str:
        """Run ``fall`` checks. Return the last reason if all have failed, or else ""."""

        async def main(world: World) -> str:
            problem = ""
            async with trio.open_nursery() as nursery:
                for port in (80, 81, 82):
                    nursery.start_soon(self._serve, world, port)
                await settle()
                with trio.move_on_after(fall - 0.1):
                    problem = await HealthMonitor(world, check, 1, timeout, 1, fall).wait_unhealthy()
                nursery.cancel_scope.cancel()
            return problem

        return run_in_world(main)


def test_thresholds_count_consecutive_results_at_a_fixed_rate() -> None:
    results = list("+aa+b++" + "a+ab")
    starts: list[float] = []
    reports: list[str] = []

    async def check() -> None:
        starts.append(trio.current_time())
        await trio.sleep(0.1)
        if (result := results.pop(0)) != "+":
            raise RuntimeError(result)

    async def test(world: World) -> None:
        monitor = HealthMonitor(world, check, 0.5, 0.2, 2, 2)
        await monitor.wait_healthy(reports.append)
        assert (len(starts), [report[-1] for report in reports]) == (7, ["a", "b"])
        assert await monitor.wait_unhealthy() == "b"

    run_in_world(test)
    assert [later - earlier for earlier, later in pairwise(starts)] == pytest.approx([0.5] * 10, abs=0.01)


@pytest.mark.parametrize(
    ("error", "problem"),
    [
        (OSError(1, "no", "file"), "file: no"),
        (OSError(1, "no"), "no"),
        (OSError("a\0\n b"), "a b"),
        (ValueError(" "), "ValueError"),
    ],
)
def test_exception_is_described_in_one_line(error: Exception, problem: str) -> None:
    async def check() -> None:
        raise error

    assert run_in_world(lambda world: HealthMonitor(world, check, 1, 1, 1, 1).wait_unhealthy()) == problem


@pytest.mark.parametrize(
    "check",
    [
        "http://nöde",
        "http://a b",
        "http://:80",
        "tcp://node",
        "ftp://node:21",
        *(HealthCheck("http://node", headers={"a": value}) for value in ("é", "\n")),
        HealthCheck("https://node", cacert="missing"),
        HealthCheck("https://node", cert="missing"),
        HealthCheck("https://node", key="missing"),
    ],
)
def test_invalid_check(check: str | HealthCheck) -> None:
    async def test(world: World) -> None:
        with pytest.raises(ValueError):
            HealthMonitor(world, check, 1, 1, 1, 1)

    run_in_world(test)


@pytest.mark.parametrize(("status", "is_followed"), [(299, False), (300, True), (399, True), (400, False)])
def test_only_2xx_passes_and_only_3xx_redirects(status: int, is_followed: bool) -> None:
    assert bool(Service(response(status, body="text")).problem()) == (status >= 300)
    service = Service(response(status, "Location: /next"), response(200))
    service.problem()
    assert len(service.requests) == 1 + is_followed


@pytest.mark.parametrize(
    ("location", "port"),
    [
        ("/next", 81),
        ("http://node/next", 80),
        ("http://public/next", 81),
        ("http://public:82/next", 82),
        ("http://certified/next", 81),
    ],
)
def test_redirect_to_a_name_of_the_service_stays_on_the_instance(location: str, port: int) -> None:
    service = Service(response(302, f"Location: {location}"), response(200))
    assert (
        service.problem(
            HealthCheck("http://node:81?a=1", headers={"Host": "public"}, server_name="Certified")
        )
        == ""
    )
    assert service.requests == [(81, "/?a=1"), (port, "/next")]


@pytest.mark.parametrize(
    ("location", "named"),
    [
        ("https://public/", "https://node:443/"),
        ("http://[::1]:9/", "http://[::1]:9/"),
        ("ftp://node:81/", "'ftp://node:81/'"),
        ("https:///path", "'https:///path'"),
    ],
)
def test_failed_redirect_names_its_destination(location: str, named: str) -> None:
    service = Service(response(302, f"Location: {location}"))
    assert named in service.problem(HealthCheck("http://node:81", headers={"Host": "public"}))


def test_failure_shows_only_the_last_body_unless_that_is_html() -> None:
    plain = Service(response(500)).problem()
    assert plain.endswith("500") and "node" not in plain
    assert Service(response(500, "Content-Type: text/html", "<p>")).problem() == plain
    assert Service(response(500, body="old"), response(500, body="new")).problem(fall=2) == f"{plain}: new"
    assert Service(response(302, "Location: /", "moved"), response(500)).problem().endswith(plain)


@pytest.mark.parametrize(("middle", "shown"), [("", ""), ("m", " ... ")])
def test_long_output_keeps_its_start_and_its_end(middle: str, shown: str) -> None:
    ends = ["a" * OUTPUT_BYTES, "z" * OUTPUT_BYTES]
    assert Service(response(500, body=middle.join(ends))).problem().endswith(f": {shown.join(ends)}")


def test_body_is_read_beyond_the_timeout_but_only_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "BODY_BYTES_MAX", 3)
    service = Service([b"HTTP/1.0 500 X\r\n\r\na", b"b", b"c", b"d"])
    assert service.problem(timeout=0.04).endswith("500: abc")


def test_missing_response_is_not_reported_as_a_status() -> None:
    assert "closed" in Service([]).problem()


def test_tcp_check_connects_and_disconnects() -> None:
    service = Service([])
    assert (service.problem("tcp://node:81"), service.requests) == ("", [(81, "")])
    assert Service().problem("tcp://node:83")


def test_check_fails_after_its_timeout_or_too_many_redirects() -> None:
    assert Service([b"HTTP/1.0 ", b"200 OK\r\n\r\n"]).problem(timeout=0.04)
    for extra in (0, 1):
        redirects = [response(302, "Location: /")] * (health.REDIRECTS_MAX + extra)
        assert bool(Service(*redirects, response(200)).problem(timeout=0.8)) == bool(extra)
