"""A failure report shows HTTP requests with their responses, and what became of them under faults."""

from __future__ import annotations

import os
import pickle
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
import trio

import tercet
from tercet.reports.run.simulated_test import render_test_page
from tercet.sim.recording import traffic
from tercet.sim.recording.timeline import FaultEvent, ProgramCallEvent, RequestEvent, TimelineEvent
from tercet.sim.search.failure_report import format_failure, with_test_end
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.story.selection import tell_story

from tests.support.sim.search.http_programs import post, serve


def run(scenario: Callable[[tercet.SimulatedWorld], Awaitable[object]]) -> SimulationResult:
    """Run a scenario against the server with its requests recorded, and check that this changes nothing."""

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("bank", serve)
        await trio.sleep(1)
        await scenario(world)

    setup = WorldConfig(members=0, clients=0, limit=60)
    result = run_test(test, setup, read_plan("0"), records_calls=True)
    assert result.repeats(run_test(test, setup, read_plan("0")))
    assert pickle.loads(pickle.dumps(result.timeline_with_calls)) == result.timeline_with_calls
    return result


def requests(result: SimulationResult) -> list[RequestEvent]:
    return [event for event in result.timeline_with_calls or () if isinstance(event, RequestEvent)]


@pytest.mark.costly
def test_requests_on_one_connection_show_their_lines_and_polling_is_folded() -> None:
    def pay() -> None:
        with closing(HTTPConnection("bank")) as connection:
            for method, body in [("POST", b"5"), ("POST", b"5"), *[("GET", None)] * 50]:
                connection.request(method, "/charges", body)
                connection.getresponse().read()

    result = run(lambda world: world.host("shop").start(pay).wait())
    assert [event.action.partition(" until")[0] for event in requests(result)] == [
        "HTTP POST bank/charges 5 -> 201 Created 5",
        "HTTP POST bank/charges 5 -> 201 Created 5",
        "HTTP GET bank/charges -> 200 OK idle, 50 times",
    ]
    assert {(event.host, event.thread, event.server) for event in requests(result)} == {
        ("shop", "pay", "bank")
    }
    assert 'connection.request(method, "/charges", body)' in format_failure(result, [], result)


def test_library_reads_only_of_changed_files_appear_among_requests() -> None:
    def pay() -> None:
        Path("state").write_text("x")
        library = {"__name__": "library", "__file__": "/site-packages/library.py", "os": os}
        exec("os.path.exists('.netrc'), os.path.exists('state')", library)
        os.path.exists("own")
        post("/charges")

    result = run(lambda world: world.host("shop").start(pay).wait())
    report = format_failure(result, [], result)
    assert [name for name in (".netrc", "state", "own") if f"stat('{name}')" in report] == ["state", "own"]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("address", "line"),
    [
        (("bnak", 80), "lookup 'bnak' -> no such host (the hosts are bank, private, shop, test)"),
        (
            ("localhost", 80),
            "connect shop:80 -> refused (localhost is shop itself; bank listens on this port)",
        ),
        (
            ("private", 81),
            "connect private:81 -> refused (private listens only on 127.0.0.1, not on 0.0.0.0)",
        ),
        (("bank", 8000), "connect bank:8000 -> refused (bank listens on port 80)"),
    ],
)
def test_wrong_address_is_explained_although_the_client_hides_its_errors(
    address: tuple[str, int], line: str
) -> None:
    def listen_privately() -> None:
        with socket.create_server(("127.0.0.1", 81)) as listener:
            listener.accept()

    def retry() -> None:
        for _ in range(3):
            time.sleep(1)
            exec(
                "os.path.exists('.netrc')", {"__name__": "lib", "__file__": "/site-packages/lib.py", "os": os}
            )
            with suppress(OSError):
                socket.create_connection(address)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.host("private", listen_privately)
        await world.host("shop").run(retry)

    result = run(scenario)
    report = format_failure(result, [], result)
    assert f"{line}, 3 times" in report
    assert ".netrc" not in report


@pytest.mark.costly
def test_start_of_a_command_is_not_among_its_calls(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text("import os; os.path.exists('own')")
    result = run(lambda world: world.host("shop", directory=tmp_path).run("python main.py"))
    events = result.timeline_with_calls or ()
    assert [event.call for event in events if isinstance(event, ProgramCallEvent)] == ["stat('own')"]


def test_fault_inside_a_library_names_the_users_line() -> None:
    library = {"__name__": "library", "__file__": "/site-packages/library.py", "Path": Path}
    exec(
        compile("def write(): Path('a').write_text('x')\ndef save(): write()", "library.py", "exec"), library
    )

    def work() -> None:
        library["save"]()  # type: ignore[operator]

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("a").run(work)

    result = run_test(test, WorldConfig(members=0, clients=0, limit=60), read_plan("0,kill@0+20:a~write1:a"))
    (fault,) = [event for event in result.timeline if isinstance(event, FaultEvent)]
    assert " in write at library.py:1, called from work at test_request_reports.py:" in fault.description


def test_notes_leave_out_colors_and_the_addresses_of_objects() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.note(f"\x1b[1mapp:\x1b[0m tasks:{id(world):#x}")

    assert run(scenario).timeline[-1].text == "app: tasks:0x..."


def test_response_after_the_clients_timeout_is_marked_as_executed() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.host("shop", post, "/slow", b"5", 1)
        await trio.sleep(3)

    result = run(scenario)
    start, end = requests(result)
    assert start.action == "begins HTTP POST bank/slow 5 ..."
    assert end.outcome == "201 Created 5"
    warning = "bank executed this, but shop never received the response: shop closed the connection at 2.0"
    assert end.warning.startswith(warning)
    assert f"^ {warning}" in format_failure(result, [], result)
    assert f"<strong>{warning}" in render_test_page("test", result, AssertionError(), [])


def test_request_whose_server_is_killed_may_have_been_executed() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.host("shop", post, "/slow")
        await trio.sleep(1)
        world.inflict("kill", "bank")
        await trio.sleep(3)

    (event,) = requests(run(scenario))
    assert (
        event.warning == "bank read this request and may have executed it: the process on bank ended at 2.000"
    )
    assert not event.advice


def test_client_without_timeout_on_a_dead_connection_gets_advice() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        client = world.host("shop").start(post, "/slow")
        await trio.sleep(1)
        with world.crash("bank"):
            await trio.sleep(1)
        await client.wait()

    result = run(scenario)
    report = " ".join(format_failure(result, [], result).split())
    assert "Still waiting when the test ended: since 1.0" in report
    assert "dead connection: bank lost power at 2.000" in report
    assert "Give the request a timeout" in render_test_page("test", result, AssertionError(), [])


def test_request_that_is_in_flight_when_the_test_ends_has_no_warning() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.host("shop", post, "/slow")
        await trio.sleep(1.5)

    (event,) = requests(run(scenario))
    assert (event.outcome, event.warning, event.advice) == ("still waits in bank", "", "")


@pytest.mark.costly
@pytest.mark.parametrize("data", [b"\x00binary data\n", b"HELLO world\r\n\r\n", b"*1\r\n$x\r\n"])
def test_other_protocols_are_not_shown(data: bytes) -> None:
    def send() -> None:
        with socket.create_connection(("bank", 80)) as connection:
            connection.sendall(data)
            connection.recv(100)

    result = run(lambda world: world.host("shop").start(send).wait())
    assert result.error is None
    assert requests(result) == []


def test_too_much_traffic_discards_the_oldest_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    def upload() -> None:
        for number in range(10):
            post(f"/{number}", bytes(5000))

    monkeypatch.setattr(traffic, "_BYTES_MAX", 25_000)
    result = run(lambda world: world.host("shop").start(upload).wait())
    assert [event.call for event in requests(result)] == [
        f"HTTP POST bank/{number} <5,000 bytes>" for number in (7, 8, 9)
    ]
    assert "7 connections are not shown" in format_failure(result, [], result)


def test_lost_responses_and_writes_near_a_fault_displace_reads() -> None:
    def request(number: int, *, is_write: bool = False, warning: str = "") -> RequestEvent:
        return RequestEvent(
            at=0,
            thread="",
            began=0,
            call=str(number),
            server="",
            is_read=not is_write,
            warning=warning,
            pattern="write" if is_write else "read",
        )

    events: list[TimelineEvent] = [request(number) for number in range(300)]
    events[20] = request(20, warning="lost")
    events[100] = FaultEvent(at=0, fault="kill")
    events[105] = request(105, is_write=True)
    story = tell_story(with_test_end(events, 0, None))
    shown = {events.index(line.events[0]) for line in story.lines[:-1]}
    assert {20, 100, 101, 105, 299} <= shown
    assert 104 not in shown
