"""gunicorn's workers are child processes, which its master supervises."""

from __future__ import annotations

import time
from http.client import HTTPConnection
from pathlib import Path

import pytest
import trio

from tercet.sim.engine.escape_guard import Escape
from tercet.sim.testbed.control import WorldControl
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.sim.applications.commands.projects import run_side_by_side, write

#: The path is the number of seconds that the request takes.
APPLICATION = """
    import os, time
    def app(environment, start_response):
        time.sleep(int(environment["PATH_INFO"][1:]))
        start_response("200 OK", [])
        return [os.environ["WORKER"].encode()]
"""
CONFIGURATION = """
    import os
    bind = "0.0.0.0:80"
    timeout = 5
    def post_fork(server, worker):
        os.environ["WORKER"] = str(worker.age)
"""


def request(seconds: int, delay: float = 0) -> str:
    """Return the number of the worker that has responded, or else the status."""
    time.sleep(delay)
    connection = HTTPConnection("web")
    try:
        connection.request("GET", f"/{seconds}")
        response = connection.getresponse()
        return response.read().decode() if response.status == 200 else f"status {response.status}"
    finally:
        connection.close()


@pytest.mark.costly
def test_master_replaces_and_stops_its_workers(tmp_path: Path) -> None:
    write(tmp_path, app=APPLICATION, settings=CONFIGURATION)

    async def test(world: SimulatedWorld) -> None:
        web = world.host("web", directory=tmp_path, env={"WEB_CONCURRENCY": "2"})
        master = web.start("gunicorn app:app -c settings.py")
        client = world.host("client")

        async def workers() -> set[str]:
            requests = [client.start(request, 1, delay) for delay in (1, 1.5)]
            return {await program.wait() for program in requests}

        assert await workers() == {"1", "2"}
        world.inflict("kill-process", "web", amount=2)
        assert await workers() == {"2", "3"}

        assert await client.run(request, 100) == "status 500"
        assert "WORKER TIMEOUT" in master.stderr
        assert "4" in await workers()

        in_progress = client.start(request, 2)
        await trio.sleep(1)
        world.inflict("terminate", "web", amount=30_000)
        assert (await in_progress.wait()).isdigit()
        await trio.sleep(1)
        assert master.pid is None

    world = SimulatedWorld(1)
    world.run(test)
    assert any("gunicorn" in text for text in WorldControl(world).untested_assumptions())


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ("-k gevent", Escape, "use -k gthread"),
        ("--daemon", Escape, "remove --daemon"),
        ("", ZeroDivisionError, "division by zero"),
    ],
)
def test_failed_start_names_its_cause(
    tmp_path: Path, options: str, error: type[Exception], message: str
) -> None:
    write(tmp_path, app="1 / 0")
    with pytest.raises(error, match=message):
        run_side_by_side(tmp_path, f"gunicorn app:app {options}")


@pytest.mark.costly
def test_gunicorn_in_a_function_is_told_to_run_as_a_command() -> None:
    base = pytest.importorskip("gunicorn.app.base")
    methods = {"load_config": lambda self: self.cfg.set("bind", "0.0.0.0:80"), "load": lambda self: print}
    server = type("Server", (base.BaseApplication,), methods)

    async def test(world: SimulatedWorld) -> None:
        await world.host("web").run(lambda: server().run())

    with pytest.raises(Escape, match=r"os\.fork .* run gunicorn as a command"):
        SimulatedWorld(1).run(test)
