"""``Registry.register`` with health checks, weights and tags."""

from __future__ import annotations

import json
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet.net.real.exec_check import exec_check


def test_entry_follows_the_thresholds_and_every_kind_of_failure() -> None:
    results = "+-++-+fx!t++"  # pass; return False (- and f); raise (x, !); time out
    present: list[bool] = []

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            web, script = db.registry("web"), iter(results)

            async def check() -> bool:
                result = next(script)
                await trio.sleep(0.9 if result == "t" else 0)
                if result in "x!":
                    raise RuntimeError
                return result in "+t"

            async with web.register("a", check=check, rise=2, fall=3, check_timeout=0.5):
                await trio.sleep(0.8)
                for _ in results[1:]:
                    present.append(bool(await web.instances()))
                    await trio.sleep(1)
                assert await web.instances() == {"a": ""}
            assert await web.instances() == {}

    tercet.SimulatedWorld(1, members=1).run(test)
    assert "".join("R" if one else "." for one in present) == "...RRRRR..."


@pytest.mark.costly
@pytest.mark.parametrize("check", ["http://app:80/health?full=1", "tcp://app:80"])
def test_network_checks_follow_the_service(check: str) -> None:
    status, reports = [200], []

    async def respond(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            if (await stream.receive_some()).startswith(b"GET /health?full=1 HTTP/1.1\r\nHost: app:80\r\n"):
                await stream.send_all(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status[0])

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            web, app = db.registry("web"), world.host("app")

            async def is_registered() -> bool:
                await trio.sleep(3.5)
                return bool(await web.instances())

            async with web.register("a", weight=9, tags=["blue"], check=check, report=reports.append):
                assert not await is_registered()
                app.start(trio.serve_tcp, respond, 80)
                assert await is_registered()
                assert json.loads((await web.instances())["a"]) == {"weight": 9, "tags": ["blue"]}
                with world.crash(app):
                    assert not await is_registered()
                assert await is_registered()
                status[0] = 503
                assert await is_registered() == check.startswith("tcp")

    tercet.SimulatedWorld(1, members=1).run(test)
    assert reports[:4] == [
        "waiting for the check to pass: Connection refused",
        "registered",
        "deregistering: no result within 1 s",
        "registered",
    ]


def test_checked_instance_outlives_an_outage_at_startup_but_an_unchecked_one_raises() -> None:
    async def healthy() -> None:
        pass

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            web, crash = db.registry("web"), world.crash("n1")
            with pytest.raises(tercet.Unreachable):
                async with web.register("a"):
                    pass
            async with web.register("a", check=healthy):
                await trio.sleep(20)
                crash.heal()
                await trio.sleep(10)
                assert await web.instances() == {"a": ""}
            with pytest.raises(tercet.Rejected, match="too large"):
                async with web.register("a", "x" * 1_700_000, check=healthy):
                    await trio.sleep(10)

    tercet.SimulatedWorld(1, members=1).run(test)


def test_invalid_arguments_are_rejected_before_the_block() -> None:
    invalid: list[dict[str, Any]] = [
        {"weight": 0}, {"weight": 256}, {"tags": "blue"}, {"value": "x", "weight": 2}, {"ttl": 0},
        *({"check": text} for text in ("", "app:80", "tcp://app", "http://", "http://app:x/")),
        {"tags": [""]}, {"check": "ftp://app/"},
        {"check": tercet.HealthCheck("http://app", headers={"a b": "c"})},
        {"check": "exec:"}, {"check": "exec:'"}, {"check": "grpc://app"},
        {"check": tercet.HealthCheck("tcp://app:80", headers={"a": "b"})},
        {"check": tercet.HealthCheck("http://app", headers={"a": "b\r\nc: d"})},
        {"check": tercet.HealthCheck("grpc://app:80", skip_verify=True)},
        {"check": tercet.HealthCheck("https://app", cacert="missing")},
        *({"check": "tcp://app:80", name: 0} for name in ("interval", "check_timeout", "rise", "fall")),
    ]  # fmt: skip

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            for arguments in invalid:
                with pytest.raises(ValueError):
                    db.registry("web").register("a", **arguments)

    tercet.SimulatedWorld(1, members=1).run(test)


async def test_exec_check_timeout_kills_its_children(tmp_path: Path) -> None:
    pipe = str(tmp_path / "pipe")
    await trio.run_process(["mkfifo", pipe])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(exec_check(shlex.join(["sh", "-c", 'sleep 600 > "$0" & wait', pipe]), print))
        reader = await trio.open_file(pipe)  # returns when the child has opened the other end
        nursery.cancel_scope.cancel()
    async with reader:
        assert await reader.read() == ""
