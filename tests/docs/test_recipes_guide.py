"""Run the recipes of docs/state-machine-recipes.md as they are written."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

import httpx
import pytest
import trio

import tercet
from tercet.jepsen_like.real.port_reservation import HOST

from tests.support.docs.tutorials import read_files, write_files
from tests.support.e2e.processes import CTL_TIMEOUT_ENV, TIMEOUT, environment, free_ports, wait_until
from tests.support.paths import DOCS
from tests.support.user_pytest import run_pytest

pytestmark = pytest.mark.costly

GUIDE = (DOCS / "state-machine-recipes.md").read_text()
REPAIR_COMMAND, UVICORN_COMMAND = re.findall(r"```sh\n(.*?)\n```", GUIDE)
# The number of the guide's patches that each release has.
FIRST_RELEASE = 0
WITH_REPAIR = 3
WITH_BREAKPOINT = 4


def load(name: str, patches: int) -> ModuleType:
    module = ModuleType(__name__)
    exec(compile(read_files(GUIDE, patches)[name], name, "exec", dont_inherit=True), vars(module))
    return module


OldShop = load("shop.py", FIRST_RELEASE).Shop
Shop = load("shop.py", WITH_REPAIR).Shop


def test_new_shop_has_a_complete_index_that_follows_a_repair() -> None:
    shop = Shop()
    shop.buy("ann", "tea")
    shop.buy("anne", "jam")
    assert list(shop.orders_of("ann")) == [1]
    shop.set_customer(2, "ann")
    assert list(shop.orders_of("ann")) == [1, 2]
    assert shop.orders_of("anne") == {}
    with pytest.raises(tercet.Rejected, match="no order 3"):
        shop.set_customer(3, "ann")


def test_commands_between_the_steps_of_the_filling_reach_the_index() -> None:
    shop = Shop()
    for _ in range(600):
        shop.buy("bob", "tea")
    shop.by_customer.clear()
    shop.upgrade(2)
    shop.advance_time(0.01)
    assert len(shop.by_customer) == 500
    with pytest.raises(tercet.Rejected, match="incomplete"):
        shop.orders_of("bob")
    shop.set_customer(1, "ann")
    shop.set_customer(600, "ann")
    shop.buy("ann", "jam")
    shop.advance_time(1)
    assert list(shop.orders_of("ann")) == [1, 600, 601]
    assert list(shop.orders_of("bob")) == list(range(2, 600))


@tercet.simulate(members=1, machines=[OldShop], faults="none", seeds=0)
async def test_deployment_fills_the_index(world: tercet.SimulatedWorld) -> None:
    async with tercet.connect(timeout=60) as db:
        async with trio.open_nursery() as nursery:
            for _ in range(501):
                nursery.start_soon(db.call, OldShop.buy, "ann", "tea")
        await world.deploy(Shop)
        await trio.sleep(5)
        assert list(await db.call(Shop.orders_of, "ann")) == list(range(1, 502))


@tercet.simulate(faults="none", seeds=0)
async def test_periodic_timer_skips_the_periods_of_an_outage(world: tercet.SimulatedWorld) -> None:
    day = 10
    recipe = load("nightly.py", FIRST_RELEASE)
    vars(recipe)["DAY"] = day

    async def run_node(reports: int) -> list[float]:
        async with tercet.member("n1", machines=[recipe.Nightly]) as db:
            await db.call(recipe.Nightly.start)
            events = db.subscribe(recipe.Nightly, recipe.ReportDue, since=0)
            return [(await anext(events))[1].time for _ in range(reports)]

    await run_node(reports=1)
    await trio.sleep(3.3 * day)
    times = await run_node(reports=4)
    assert [time // day - times[0] // day for time in times] == [0, 3, 4, 5]
    assert [time % day < 1 for time in times] == [True, False, True, True]


def test_routes_pass_their_test_alongside_a_second_member(tmp_path: Path) -> None:
    write_files(GUIDE, tmp_path, WITH_REPAIR)
    test = tmp_path / "test_web.py"
    source = test.read_text()
    second_fixture = source[source.index("@pytest.fixture") : source.index("def test_")]
    second_fixture = second_fixture.replace("\ndef client", "(autouse=True)\ndef other")
    test.write_text(source + second_fixture.replace('"data"', '"other"'))
    output = run_pytest(tmp_path)
    assert "1 passed" in output, output


@contextmanager
def development_server(directory: Path, port: int, endpoint: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run the guide's command on free ports, with its output in the file ``log``."""
    dev = directory / "dev.py"
    options = f"listen_client_urls={endpoint!r}, listen_peer_urls=[]) as db"
    dev.write_text(dev.read_text().replace("**options) as db", options))
    command = [sys.executable, "-m", *UVICORN_COMMAND.split(), f"--host={HOST}", f"--port={port}"]
    with (
        (directory / "log").open("wb") as log,
        subprocess.Popen(
            command, cwd=directory, env=environment(), start_new_session=True,
            stdin=subprocess.PIPE, stdout=log, stderr=log, bufsize=0,
        ) as server,
    ):  # fmt: skip
        try:
            yield server
        finally:
            os.killpg(server.pid, signal.SIGKILL)


def test_development_server_streams_events_reloads_and_stops_at_a_breakpoint(tmp_path: Path) -> None:
    def wait_for_start(count: int) -> None:
        wait_until(log.read_text, lambda: log.read_text().count("startup complete") >= count)

    def buy() -> object:
        return http.post("/orders", json={"customer": "anne", "item": "tea"}).json()

    write_files(GUIDE, tmp_path, WITH_REPAIR)
    log = tmp_path / "log"
    port, client_port = free_ports(2)
    endpoint = f"http://{HOST}:{client_port}"
    # uvicorn starts to listen only after it has logged its startup.
    transport = httpx.HTTPTransport(retries=8, limits=httpx.Limits(max_keepalive_connections=0))
    with (
        development_server(tmp_path, port, endpoint) as server,
        httpx.Client(base_url=f"http://{HOST}:{port}", timeout=TIMEOUT, transport=transport) as http,
    ):
        wait_for_start(1)
        assert buy() == 1
        with http.stream("GET", "/sold") as stream:
            lines = filter(None, stream.iter_lines())
            assert next(lines) == "data: 1"
            for number in range(2, 18):
                assert buy() == number
                assert next(lines) == f"data: {number}"

            program, *arguments = REPAIR_COMMAND.split()
            subprocess.run(
                [Path(sys.executable).with_name(program), f"--endpoints={endpoint}", *arguments],
                env=environment() | CTL_TIMEOUT_ENV,
                check=True,
            )

            # Replace the file in one step, so that uvicorn reloads only once.
            edited = tmp_path / "edited"
            edited.write_text(read_files(GUIDE, WITH_BREAKPOINT)["shop.py"])
            edited.replace(tmp_path / "shop.py")
            wait_for_start(2)

        assert server.stdin is not None
        server.stdin.write(b"p self.orders[17]\ncontinue\n")
        assert buy() == 18
        assert "(Pdb) Order(customer='ann', item='tea')" in log.read_text()
