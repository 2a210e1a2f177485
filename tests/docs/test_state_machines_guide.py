"""Run the recipes of the pages on state machines, events and class changes as they are written."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
import trio

import tercet
from tercet.jepsen_like.real.port_reservation import HOST
from tercet.net.statemachine.jobs.stored import stored_job_tables

from tests.support.docs.recipes import cluster, load
from tests.support.docs.tutorials import write_files
from tests.support.e2e.processes import TIMEOUT, environment, free_ports, wait_until
from tests.support.net.statemachine.harness import Harness
from tests.support.paths import DOCS
from tests.support.snippets import run_snippet
from tests.support.user_pytest import run_pytest

pytestmark = pytest.mark.costly

GUIDE = (DOCS / "state-machines.md").read_text()
(UVICORN_COMMAND,) = re.findall(r"```sh\n(.*?)\n```", GUIDE)
GUEST_ROUTES = """
    @app.post("/guests/{name}")
    async def join(name: str):
        await app.state.db.call(Room.join, name)

    @app.get("/guests")
    async def guests():
        return StreamingResponse(count_guests(app.state.db), media_type="text/event-stream")

    return app
"""


def block_with(page: str, text: str) -> str:
    blocks = re.findall(r"```python\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    (block,) = (block for block in blocks if text in block)
    return block


COUNTER = block_with("state-machines.md", "class Counter")
ROOM = block_with("events.md", "class Room").partition("async with")[0]


@pytest.mark.parametrize(
    ("page", "text"),
    [
        ("state-machines.md", "class Journal"),
        ("state-machines.md", "class SoldOut"),
        ("state-machines.md", "class Wallet"),
        ("events.md", "class Room"),
        ("events.md", "class Poll"),
    ],
)
def test_example_runs(page: str, text: str) -> None:
    run_snippet(page, block_with(page, text))


def test_counter_is_called_with_its_type_and_by_name() -> None:
    calls = block_with("state-machines.md", '"counter.read"').replace("from counter import Counter", "")
    member = 'tercet.member("n1", machines=[Counter])'
    run_snippet("state-machines.md", COUNTER + calls.replace("tercet.connect()", member))


def test_purge_deletes_one_users_rows_in_steps() -> None:
    mail = load(block_with("state-machines.md", "class Mail")).Mail()
    mail.messages.update({(user, n): "hello" for user in ("ann", "anna") for n in range(1200)})
    mail.purge("ann")
    assert len(mail.messages.keys(prefix=("ann",))) == 700
    mail.advance_time(1)
    assert {user for user, _ in mail.messages} == {"anna"}


def test_index_follows_each_change_of_an_order() -> None:
    guide = load(block_with("state-machines.md", "class Orders"))
    shop = guide.Orders()
    for number, customer in enumerate(["ann", "anne", "ann", "ann"]):
        shop.place(number, customer)
    shop.place(0, "bob")
    shop.ship(1)
    shop.cancel(2)
    assert shop.find("customer", "ann") == [3]
    assert set(shop.index) == {key for item in shop.orders.items() for key in guide.index_keys(*item)}


def test_timer_moves_all_rows_in_order() -> None:
    class Warehouse(tercet.StateMachine):
        unsent: tercet.Table[int, str]

        @tercet.command
        def fill(self) -> None:
            self.unsent.update(dict.fromkeys(range(250), "Elm Street"))

    leader = Harness(Warehouse)
    leader.call("fill")
    assert not leader.deploy(load(block_with("class-changes.md", "class Warehouse")).Warehouse)
    for _ in range(2):
        leader.time += 1
        leader.run()
    parcels = stored_job_tables(leader.member.custom.groups, "warehouse")["parcels"]
    assert list(parcels.keys_in("ready")) == list(range(250))


@tercet.simulate(faults="none", seeds=0)
async def test_next_consumer_repeats_only_the_unacknowledged_email(world: tercet.SimulatedWorld) -> None:
    sent: list[str] = []

    async def send_email(name: str) -> None:
        sent.append(name)
        if sent == ["ann", "bob"]:
            await trio.sleep_forever()

    recipe = load(ROOM + block_with("events.md", "def welcome"), send_email=send_email)
    async with cluster(world, recipe.Room) as db:
        await db.call(recipe.Room.join, "ann")
        await db.call(recipe.Room.join, "bob")
        for _ in range(2):
            with trio.move_on_after(10):
                await recipe.welcome(db)
    assert sent == ["ann", "bob", "bob"]


@tercet.simulate(faults="none", seeds=0)
async def test_periodic_timer_skips_the_periods_of_an_outage(world: tercet.SimulatedWorld) -> None:
    day = 10
    recipe = load(block_with("events.md", "class Nightly"))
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


def write_service(directory: Path) -> None:
    write_files(GUIDE, directory, patches=0)
    (directory / "counter.py").write_text(COUNTER)


def test_routes_pass_their_test_alongside_a_second_member(tmp_path: Path) -> None:
    write_service(tmp_path)
    test = tmp_path / "test_web.py"
    other = 'create_app(data_dir=tmp_path / "other", listen_client_urls=[], listen_peer_urls=[])'
    test.write_text(test.read_text().replace("with TestClient", f"with TestClient({other}), TestClient"))
    output = run_pytest(tmp_path)
    assert "1 passed" in output, output


def add_guest_routes(directory: Path) -> None:
    """Add the event stream of ``docs/events.md`` to the application."""
    dev = directory / "dev.py"
    source = dev.read_text().replace("[Counter]", "[Counter, Room]").replace("    return app\n", GUEST_ROUTES)
    imports = "import tercet\nfrom fastapi.responses import StreamingResponse\n"
    dev.write_text(imports + ROOM + block_with("events.md", "def count_guests") + source)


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

    def vote() -> object:
        return http.post("/votes/ann").json()

    write_service(tmp_path)
    add_guest_routes(tmp_path)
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
        assert vote() == 1
        http.post("/guests/ann")
        with http.stream("GET", "/guests") as stream:
            lines = filter(None, stream.iter_lines())
            assert next(lines) == "data: 1"
            for number in range(2, 18):
                http.post("/guests/bob")
                assert next(lines) == f"data: {number}"

            # Replace the file in one step, so that uvicorn reloads only once.
            edited = tmp_path / "edited"
            edited.write_text(COUNTER.replace("return self.votes[name]", "breakpoint()\n        return 7"))
            edited.replace(tmp_path / "counter.py")
            wait_for_start(2)

        assert server.stdin is not None
        server.stdin.write(b"p dict(self.votes)\ncontinue\n")
        assert vote() == 7
        assert "(Pdb) {'ann': 2}" in log.read_text()
