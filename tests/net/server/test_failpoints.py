"""Tests of gofail terms and the failpoint HTTP API."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tercet.net.server import failpoints
from tercet.net.server.failpoints import ETCD_FAILPOINTS, FailPoints
from tercet.net.server.http.handlers import Request
from tercet.net.world import World

from tests.support.simulated_host import run_in_world


@pytest.mark.parametrize(("terms", "naps"), [
    ("sleep(20)", [0.02, 0.02, 0.02, 0.02]),
    ('sleep("1s")', [1.0, 1.0, 1.0, 1.0]),
    ("2*sleep(20)", [0.02, 0.02]),
    ("1*sleep(20)->1*sleep(30)", [0.02, 0.03]),
    ("1*off->sleep(5)", [0.005, 0.005, 0.005]),
    ("0%sleep(5)", []),
    ("100%sleep(5)", [0.005] * 4),
    ('return("x")', []),
])  # fmt: skip
def test_terms_are_consumed_in_order(terms: str, naps: list[float]) -> None:
    points = FailPoints(f"beforeCommit={terms};")
    hits = [points.reach(point) for point in ("committer.commit.before", "committer.commit.after") * 4]
    assert [seconds for seconds in hits if seconds] == naps


def test_panic_term_exits_with_status_2(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(failpoints.os, "_exit", lambda status: (_ for _ in ()).throw(SystemExit(status)))
    points = FailPoints("beforeCommit=panic")
    with pytest.raises(SystemExit) as caught:
        points.reach(ETCD_FAILPOINTS["beforeCommit"])
    assert caught.value.code == 2
    assert capsys.readouterr().err == "panic: failpoint panic: beforeCommit\n"


@pytest.mark.parametrize("initial", ["nope=panic", "beforeCommit=explode", 'beforeCommit=sleep("x")'])
def test_unknown_name_or_malformed_term_is_rejected(initial: str) -> None:
    with pytest.raises(ValueError, match=r"failpoint|invalid duration"):
        FailPoints(initial)


def http_client(points: FailPoints) -> Callable[[str, str, bytes], tuple[int, bytes]]:
    def send(method: str, path: str, body: bytes) -> tuple[int, bytes]:
        async def run(world: World) -> tuple[int, bytes]:
            request = Request(method, path, {"host": "h"}, body, "r:1")
            response = await points.handle(world, request)
            return response.status, response.body

        return run_in_world(run)

    return send


def test_http_api_lists_sets_and_clears_failpoints() -> None:
    points = FailPoints()
    send = http_client(points)
    status, listed = send("GET", "/", b"")
    assert (status, listed.split()) == (200, [f"{name}=".encode() for name in sorted(ETCD_FAILPOINTS)])
    assert send("GET", "/afterCommit", b"")[0] == 404
    assert send("PUT", "/afterCommit", b"sleep(7)") == (204, b"")
    assert send("GET", "/afterCommit", b"") == (200, b"sleep(7)\n")
    assert points.reach("committer.commit.after") == 0.007
    assert send("DELETE", "/afterCommit", b"") == (204, b"")
    assert points.reach("committer.commit.after") is None
    wrong = [("DELETE", "/afterCommit"), ("PUT", "/nope"), ("PUT", "/afterCommit"), ("POST", "/")]
    assert [send(method, path, b"?")[0] for method, path in wrong] == [400, 400, 400, 405]
