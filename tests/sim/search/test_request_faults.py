"""Each distinct request gets each kind of fault, faults outlast leases, and a pass reports the truth."""

from __future__ import annotations

import contextlib
import re
import socket
import socketserver
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trio
from hypothesis import Phase, settings

import tercet
from tercet.sim.recording.timeline import FaultEvent
from tercet.sim.search.budget import SearchBudget
from tercet.sim.search.fault_lengths import choose_fault_lengths
from tercet.sim.search.plan import TestPlan, read_plan
from tercet.sim.search.random_plans import GeneratedPlans
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.search.summary import Summary

from tests.support.sim.search.library import install
from tests.support.user_pytest import run_pytest

Test = Callable[[tercet.SimulatedWorld], Awaitable[None]]
POLLS = 12


def search(test: Test, examples: int = 100, **options: Any) -> str:
    """Search without shrinking. Return the failure report, or "" after a pass."""
    decorate = settings(database=None, derandomize=True, max_examples=examples, phases=[Phase.generate])
    try:
        decorate(tercet.simulate(**options)(test))()
    except AssertionError as error:
        return error.__notes__[-1]
    return ""


def aimed_runs(test: Test, examples: int = 99, **options: Any) -> None:
    """Make only the runs that aim at fault points. They must pass."""
    with mock.patch.object(GeneratedPlans, "take_turn", return_value=None):
        assert search(test, examples, **options) == ""


def replay(test: Test, plan: str, members: int = 0, limit: float = 600) -> SimulationResult:
    return run_test(test, WorldConfig(members=members, clients=0, limit=limit), read_plan(plan))


def serve(on_request: Callable[[bytes], object]) -> None:
    """Pass each byte that a client sends to ``on_request``, and respond with one byte."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError):
                while request := self.request.recv(1):
                    on_request(request)
                    self.request.sendall(b"y")

    socketserver.ThreadingTCPServer.allow_reuse_address = True
    socketserver.ThreadingTCPServer(("0.0.0.0", 80), Handler).serve_forever()


def call(request: bytes) -> bool:
    """Send a request on a new connection, and return whether the response has arrived."""
    with contextlib.suppress(OSError), socket.create_connection(("db", 80)) as connection:
        connection.sendall(request)
        return bool(connection.recv(1))
    return False


def poll_and_claim_once(on_claim: Callable[[Callable[[], bool]], object]) -> None:
    for step in range(POLLS):
        time.sleep(0.1)
        if step == POLLS // 2:
            on_claim(lambda: call(b"c"))
        else:
            call(b"p")


def fates_of_the_claim(capsys: pytest.CaptureFixture[str], **options: Any) -> tuple[set[str], str]:
    """Return what the aimed runs have done to the one claim among many polls, and their summary."""
    fates = set()

    async def test(world: tercet.SimulatedWorld) -> None:
        arrivals: list[float] = []
        starts = []

        def claim(send: Callable[[], bool]) -> None:
            starts.append(world.now)
            if len(starts) > 1:
                fates.add("killed after it" if arrivals else "killed before it")
                return
            began = world.now
            is_confirmed = send()
            if not is_confirmed:
                fates.add("reply lost" if arrivals else "lost" if call(b"p") else "lost with the next")
            elif arrivals[0] - began > 1:
                fates.add(f"{arrivals[0] - began:.0f} s late")
            elif began > 60:
                fates.add("woke up late")

        world.host("db", serve, lambda request: arrivals.append(world.now) if request == b"c" else None)
        await world.host("worker").run(poll_and_claim_once, claim)

    aimed_runs(test, **options)
    return fates, capsys.readouterr().err


@pytest.mark.costly
def test_one_request_among_many_polls_gets_every_fault(capsys: pytest.CaptureFixture[str]) -> None:
    fates, summary = fates_of_the_claim(capsys)
    # After the partition of 90 s, TCP retransmits at 102 s.
    delays = {"3 s late", "10 s late", "90 s late", "102 s late"}
    assert fates >= {"reply lost", "lost", "lost with the next", "killed after it", "woke up late", *delays}
    assert "longest pause 90 s; longest partition 90 s" in summary
    assert (  # the third one is the poll after a lost claim
        "3 distinct requests: lost reply 3 of 3, kill 3 of 3, long pause 3 of 3, lost 3 of 3, late 3 of 3, "
        "lost with the next 3 of 3, long pause in the wait 3 of 3, short pause 3 of 3, long partition 3 of 3"
    ) in summary


@pytest.mark.costly
def test_summary_of_a_short_search_counts_only_the_faults_that_have_happened(
    capsys: pytest.CaptureFixture[str],
) -> None:
    fates, summary = fates_of_the_claim(capsys, examples=5, faults="drop-message")
    assert fates == {"reply lost"}
    assert "2 distinct requests: lost reply 2 of 2, lost 0 of 2, lost with the next 0 of 2" in summary
    assert (
        "left for a longer search: 4 of 6 faults at distinct requests, 3 of 3 faults at repeated requests"
        in summary
    )
    assert "pause" not in summary


@pytest.mark.costly
def test_requests_get_only_the_allowed_faults_and_none_on_the_links_of_an_exempt_host(
    capsys: pytest.CaptureFixture[str],
) -> None:
    fates, summary = fates_of_the_claim(capsys, faults="all,-kill,-crash", exempt=["db"], longest_fault=7)
    assert fates == {"7 s late"}
    assert (
        "2 distinct requests: long pause 2 of 2, long pause in the wait 2 of 2; no network fault toward db\n"
        in summary
    )
    assert "longest pause 7 s" in summary


def test_fault_that_misses_its_request_is_not_counted(capsys: pytest.CaptureFixture[str]) -> None:
    runs: list[int] = []

    def program() -> None:
        time.sleep(len(runs))  # each run differs from the first
        call(b"c")

    async def test(world: tercet.SimulatedWorld) -> None:
        runs.append(1)
        world.host("db", serve, len)
        await world.host("worker").run(program)

    aimed_runs(test, faults="delay-message")
    summary = capsys.readouterr().err
    assert "1 distinct request: late 0 of 1" in summary
    assert "missed, because a run did not repeat its baseline: 1 fault at requests" in summary


def test_pause_that_the_test_does_not_wait_for_counts_until_its_end(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("db", serve, len)
        world.host("worker", call, b"c")
        await trio.sleep(20)

    aimed_runs(test, faults="pause")
    summary = capsys.readouterr().err
    assert "longest pause 20 s" in summary
    assert "long pause 0 of 1, short pause 1 of 1" in summary
    assert "cut short, because the test ended without wait_until_healed: 1 fault at requests" in summary


def test_power_cut_replaces_an_excluded_kill_under_its_own_name(capsys: pytest.CaptureFixture[str]) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("db", serve, len)
        await world.host("worker").run(call, b"c")

    aimed_runs(test, faults="power-cut")
    assert "1 distinct request: power cut 1 of 1\n" in capsys.readouterr().err


def test_request_that_is_sent_only_after_healing_is_counted_apart(capsys: pytest.CaptureFixture[str]) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("db", serve, len)
        await world.wait_until_healed()
        await trio.sleep(1)
        await world.host("worker").run(call, b"c")

    aimed_runs(test)
    assert "only after wait_until_healed, so without faults: 1 distinct request\n" in capsys.readouterr().err


#: A worker of an installed package, whose sends all come from one line deep inside its driver.
PACKAGE = """
import socket, time

def send(message, depth=10):
    if depth:
        return send(message, depth - 1)
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.sendto(message, ("db", 80))

def work(jobs):
    for step in range(100):
        send(b"poll")
        if step == 30 and jobs["queued"]:
            job = jobs["queued"].pop()
            send(b"take")
            time.sleep(0.001)
            jobs["done"].append(job)
        time.sleep(0.01)
"""


@pytest.mark.costly
def test_rare_send_inside_a_package_is_found_in_few_runs(tmp_path: Path) -> None:
    package = install(tmp_path / "site-packages", source=PACKAGE)

    async def test(world: tercet.SimulatedWorld) -> None:
        jobs = {"queued": ["job"], "done": []}
        world.host("db")
        await world.host("worker").run(package.work, jobs)
        assert jobs["done"] == ["job"]

    assert "kill worker, right after worker sends to db" in search(test, 6, faults="kill")


@pytest.mark.costly
def test_repeated_request_is_also_hit_later_and_on_another_host() -> None:
    lost: Counter[tuple[str, int]] = Counter()

    def renew() -> None:
        for number in range(10):
            lost[socket.gethostname(), number] += not call(b"r")
            time.sleep(0.3)

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("db", serve, len)
        world.host("a", renew)
        await trio.sleep(0.1)
        await world.host("b").run(renew)

    aimed_runs(test, faults="drop-message")
    assert {place for place, times in lost.items() if times == 3} == {("a", 0), ("a", 2), ("b", 0)}


@pytest.mark.costly
def test_each_occurrence_of_a_rare_change_is_hit() -> None:
    lost = set()

    def claim_three_jobs() -> None:
        lost.add(tuple(job for job in "abc" if not call(b"c")))

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("db", serve, len)
        await world.host("a").run(claim_three_jobs)

    aimed_runs(test, faults="drop-message")
    assert {("a",), ("b",), ("c",)} <= lost


@pytest.mark.nightly
def test_random_runs_get_a_turn_before_the_last_of_many_aimed_runs() -> None:
    seeds = []

    def send_from_many_lines() -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            exec("server.sendto(b'x', ('db', 80))\n" * 60, {"server": server})

    async def test(world: tercet.SimulatedWorld) -> None:
        seeds.append(world.random.random())
        world.host("db")
        await world.host("a").run(send_from_many_lines)

    assert search(test, 150, faults="delay-message") == ""
    is_aimed = [seed == seeds[0] for seed in seeds]
    assert all(is_aimed[:51])
    assert sum(is_aimed[51:70]) < 10
    assert sum(is_aimed[70:]) >= 10


def announce() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.sendto(b"x", ("a", 80))


def budget_without_minimum(**limits: Any) -> SearchBudget:
    return SearchBudget(**{**limits, "runs_min": 1})


@pytest.mark.costly
def test_aimed_runs_beyond_the_budget_leave_the_random_runs_their_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    runs = []
    cpu_seconds = [0.0]
    monkeypatch.setattr("tercet.sim.search.tables.cpu_seconds", lambda: cpu_seconds[0])
    monkeypatch.setattr("tercet.sim.search.tables.SearchBudget", budget_without_minimum)

    async def test(world: tercet.SimulatedWorld) -> None:
        runs.append(world)
        cpu_seconds[0] += 9 if 2 <= len(runs) <= 6 else 1  # the five aimed runs alone take over 40 s
        world.host("a")
        await world.host("b").run(announce)

    assert search(test, faults="drop-message,delay-message,pause") == ""
    assert len(runs) == 1 + 5 + 22  # the first two aimed runs fit into their share, and are charged


@pytest.mark.costly
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_message_of_a_host_that_is_paused_before_it_leaves_only_afterward(kind: int, is_killed: bool) -> None:
    arrivals = []

    async def test(world: tercet.SimulatedWorld) -> None:
        def receive() -> None:
            with socket.socket(type=kind) as server:
                server.bind(("0.0.0.0", 80))
                if kind == socket.SOCK_STREAM:
                    server.listen()
                with server.accept()[0] if kind == socket.SOCK_STREAM else server as connection:
                    if connection.recv(1):
                        arrivals.append(round(world.now))

        def send() -> None:
            time.sleep(1)
            with socket.socket(type=kind) as client:
                client.connect(("db", 80))
                client.send(b"x")
                time.sleep(0.1)

        world.host("db", receive)
        world.host("a", send)
        await trio.sleep(20)

    result = replay(test, "0,pause@0+5000:a^send1:a/db" + ",kill@3000+60000:a" * is_killed)
    assert result.error is None
    assert arrivals == ([] if is_killed else [6])


def test_only_a_pause_of_the_sender_can_start_before_a_send() -> None:
    for fault in ("kill@0+20:a^send3:a", "pause@0+20:b^send3:a"):
        with pytest.raises(ValueError, match="pause the sender right before a send"):
            read_plan(f"7,{fault}")


def test_faults_do_not_count_toward_the_time_limit() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("a").run(time.sleep, 5)
        await trio.sleep(sleep_seconds)

    sleep_seconds = 1
    assert replay(test, "0,pause@1000+90000:a", limit=10).error is None
    sleep_seconds = 20
    error = replay(test, "0,pause@1000+90000:a", limit=10).error
    assert "within 10 s of virtual time, plus 90 s for its faults" in str(error)


def test_healing_includes_the_retransmission_after_a_long_partition() -> None:
    arrivals: list[bytes] = []

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("db", serve, arrivals.append)
        world.host("worker", call, b"c")
        await trio.sleep(1)
        await world.wait_until_healed()
        await trio.sleep(0.1)
        assert arrivals == [b"c"]

    assert replay(test, "0,isolate@0+60000:worker~send1:worker").error is None


def add_under_lock(store: dict[str, int], ttl: int) -> None:
    with contextlib.suppress(tercet.TercetError), tercet.connect_sync() as db, db.lock("counter", ttl=ttl):
        value = store["value"]
        time.sleep(0.5)
        store["value"] = value + 1
        store["adds"] += 1


@pytest.mark.costly
def test_pause_outlasts_the_lease_of_a_lock_in_a_cluster() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        store = {"value": 0, "adds": 0}
        await world.run_clients(add_under_lock, store, 120)
        assert store["value"] == store["adds"]

    report = search(test, members=1, clients=2, faults="pause")
    assert "A fault lasts 180 s" in report
    assert "longest_fault" in report


def test_calls_to_the_cluster_differ_by_method_key_and_effect() -> None:
    async def program() -> None:
        async with tercet.connect() as db:
            for number in range(3):
                await db.get("state")
                await db.put("state", "x")
                await db.put(f"jobs/{number}", "x")
            async with db.lease(ttl=200), db.lease(ttl=3000):
                pass

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("a").run(program)

    result = run_test(test, WorldConfig(members=1, clients=0, limit=60), TestPlan())
    counts = Counter(request.text for request in result.sent.requests)
    del counts["gRPC connection set-up"]
    assert counts == {
        "gRPC Range state -> nothing": 1,
        "gRPC Range state": 2,
        "gRPC Put state": 3,
        "gRPC Put jobs/#": 3,
        "gRPC LeaseGrant": 2,
        "gRPC LeaseRevoke": 2,
    }
    assert choose_fault_lengths(result, None).long == 300_000

    async def idle(world: tercet.SimulatedWorld) -> None:
        await world.host("a").run(time.sleep, 1)

    summary = Summary()
    summary.add_run(result)
    summary.add_run(replay(idle, "0,pause@1+250000:a"))
    assert "longest pause 250 s; no fault outlasted the 3,000 s that a request names" in str(summary)


@pytest.mark.costly
def test_random_runs_have_short_and_long_pauses_and_partitions() -> None:
    lengths = set()

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a", time.sleep, 1)
        world.host("b", time.sleep, 1)
        await trio.sleep(1)
        await world.wait_until_healed()
        for event in world.timeline:
            if isinstance(event, FaultEvent) and event.end is not None:
                lengths.add((event.fault, round(event.end - event.at) == 90))

    assert search(test, faults="pause,isolate", seeds=40) == ""
    assert lengths >= {("pause", False), ("pause", True), ("isolate", False), ("isolate", True)}


VERBOSE = """
import socket
import tercet

def announce():
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.sendto(b"x", ("db", 80))

@tercet.simulate(faults="drop-message", seeds=1)
async def test_announce(world):
    world.host("db")
    await world.host("a").run(announce)
"""


@pytest.mark.nightly
def test_verbose_summary_lists_each_request(tmp_path: Path) -> None:
    (tmp_path / "test_verbose.py").write_text(VERBOSE)
    output = run_pytest(tmp_path, "-v")
    assert re.search(
        r"\n  a: send in announce at test_verbose.py:7  \[lacks: lost with the next\]\n",
        output,
    )
