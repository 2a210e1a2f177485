"""A failure report starts with the programs' own errors, and its story has what the cluster did for them."""

from __future__ import annotations

import asyncio
import fcntl
import json
import logging
import os
import re
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import jinja2
import pytest
import trio

import tercet
from tercet.net.common.task_events import TaskEvent
from tercet.sim.common.objects import ObjectId
from tercet.sim.protocols.exchange import shorten_uuids
from tercet.sim.recording.timeline import (
    CallEvent,
    CommandEvent,
    CrashEvent,
    ExitEvent,
    FaultEvent,
    LockState,
    LockUse,
    RaisedError,
    TaskLogEvent,
    TestEndEvent,
    TimelineEvent,
    ViolationEvent,
)
from tercet.sim.search.failure_report import events_of, format_explanation, format_failure, with_test_end
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.search.shrinking import shrink
from tercet.sim.story.commands import describe_difference
from tercet.sim.story.findings import findings_of
from tercet.sim.story.selection import LINES_MAX, tell_story
from tercet.sim.testbed.program_objects import tables_in, values_in

from tests.support.plugins.tiers import nightly
from tests.support.sim.search.http_programs import post, serve

LOG = logging.getLogger(__name__)


class Hall(tercet.StateMachine):
    seats: tercet.Table[str, str]
    visits: tercet.Table[str, dict[str, int]]

    @tercet.command
    def visit(self, name: str) -> int:
        self.visits.setdefault(name, {"paid": 0, "count": 0})["count"] += 1
        return self.visits[name]["count"]

    @tercet.command
    def sell(self, seat: str, expires: bool) -> None:
        self.seats[seat] = "sold"
        if expires:
            self.set_timer(f"expire/{seat}", 1, self.expire, seat)

    @tercet.command
    def keep(self, seat: str) -> None:
        self.cancel_timer(f"expiry/{seat}")  # the wrong name

    @tercet.command
    def expire(self, seat: str) -> None:
        del self.seats[seat]


def report_of(
    scenario: Callable[[tercet.SimulatedWorld], Awaitable[object]], members: int = 0, plan: str = "0"
) -> str:
    """Return the report up to its excerpt of the source, and check that the recording changes nothing."""
    config = WorldConfig(members=members, clients=2, limit=60, machines=(Hall,) if members else ())
    result = run_test(scenario, config, read_plan(plan), records_calls=True)
    assert result.repeats(run_test(scenario, config, read_plan(plan)))
    report, _, _ = format_failure(result, [], result).partition("Your code around")
    return re.sub(r"(?<=\S)\s\s+(?=\[)", " ", report)


@pytest.mark.costly
def test_story_names_the_requests_of_a_mirror_and_omits_the_checks_of_its_member() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.mirror(Hall.seats) as seats:
            await db.call(Hall.sell, "1", False)
            world.pause("n1")
            await trio.sleep(6)
            seats.current()

    report = report_of(scenario, members=1)
    assert "TableKeys of hall.seats, which updates a local copy -> no response" in report
    assert "member-check" not in report


def call_gateway(path: str, body: dict[str, Any]) -> Any:
    with urllib.request.urlopen(f"http://n1:2379/v3/{path}", json.dumps(body).encode()) as response:
        return json.load(response)


@pytest.mark.costly
def test_story_has_the_requests_of_another_etcd_client_and_the_expiry_of_their_lease() -> None:
    def register() -> None:
        lease = call_gateway("lease/grant", {"TTL": 2})["ID"]
        call_gateway("kv/put", {"key": "d29ya2Vy", "value": "MQ==", "lease": lease})

    async def scenario(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(register)
        await trio.sleep(4)
        async with tercet.connect() as db:
            assert await db.get("worker") is not None

    report = report_of(scenario, members=1)
    assert re.search(r" 0\.0\d\d  c1 > n1 +LeaseGrant TTL 2 -> lease L1.*\[register, test_story_r", report)
    assert re.search(r"Put worker, value '1', lease L1 -> ", report)
    assert re.search(r" 2\.\d+  n1 +applies entry .*lease expire .* deletes worker", report)
    assert "get('worker') -> None" in report
    assert "Range" not in report, "Tercet's own call has one line"


@pytest.mark.costly
def test_story_has_the_timer_and_the_row_of_the_assertion_among_many_commands() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            for number in range(60):
                await db.call(Hall.sell, f"A{number}", number == 30)
            await db.call(Hall.keep, "A30")
        await trio.sleep(2)
        raise AssertionError(["A30"])

    report = report_of(scenario, members=1)
    assert "runs hall.sell('A30', True) for test; hall.seats['A30']: absent -> 'sold'; sets timer" in report
    assert "timer expire/A30 runs hall.expire(seat='A30'); hall.seats['A30']: 'sold' -> deleted" in report
    assert "cancels timer expiry/A30, which was not set before" in report
    assert "hall/" not in report
    assert len(report.splitlines()) < LINES_MAX + 15


@pytest.mark.costly
@pytest.mark.parametrize("library", [trio, asyncio], ids=["trio", "asyncio"])
def test_story_has_the_tasks_of_spread_and_their_calls_without_bookkeeping(library: Any) -> None:
    async def work(db: tercet.Client, key: str, held: tercet.LockHandle) -> None:
        await db.call(Hall.visit, key, held=held)
        await db.put(key, "seen", held=held)
        while True:
            await library.sleep(0.5)
            await db.get("stop")

    async def node() -> None:
        async with tercet.connect() as db, db.spread("work", ["x", "y"], work, db, ttl=2):
            await library.sleep(100)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        program = node if library is trio else lambda: asyncio.run(node())
        world.host("a", program)
        await trio.sleep(1.2)
        world.pause("a")
        world.host("b", program)
        await trio.sleep(5)

    before, _, after = report_of(scenario, members=1).partition("has moved from a to b: lease-ended (also")
    assert re.search(r"get\('stop'\) -> None .*\(4 times", before)
    [token] = re.findall(r"starts on b with token (\d+) \(also", after)
    command = f"runs hall.visit('x', held=<token {token}>) for b -> 2; hall.visits['x']: {{count: 1 -> 2}}"
    assert f"{command} [test_story_reports.py:{work.__code__.co_firstlineno + 1}]" in after
    assert not re.search("tercet/spread|Lease|applies entry", before + after)


@pytest.mark.costly
@pytest.mark.parametrize("library", [trio, nightly(asyncio)], ids=["trio", "asyncio"])
def test_story_has_the_calls_of_a_retried_task_among_many_and_no_bucket(library: Any) -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        retried = set()

        async def work(db: tercet.Client, seat: str, held: tercet.LockHandle) -> None:
            attempt = 2 if seat in retried else 1
            await db.put("latest", f"attempt {attempt} at {seat}", held=tercet.UNFENCED)
            Path("latest").write_text(f"attempt {attempt} at {seat}")  # noqa: ASYNC240
            if seat == "12" and attempt == 1:
                retried.add(seat)
                return
            await db.call(Hall.expire, seat, held=held)

        async def node() -> None:
            async with tercet.connect() as db, db.spread("work", Hall.seats, work, db):
                await library.sleep(100)

        for name in "ab":
            world.host(name, node if library is trio else lambda: asyncio.run(node()))
            await trio.sleep(1)
        async with tercet.connect() as db:
            for number in range(30):
                await db.call(Hall.sell, str(number), False)
                await trio.sleep(0.1)
        raise AssertionError("seat 12 was handled twice")

    report = report_of(scenario, members=1)
    assert "The story of task 12 of work" in report
    assert len(re.findall(r"put\('latest', 'attempt \d at 12", report)) == 2
    assert len(re.findall(r"write\(.*attempt \d at 12", report)) == 2
    assert "bucket" not in report


@pytest.mark.costly
def test_story_omits_the_routine_reads_of_a_host_that_only_embeds_a_member() -> None:
    async def node() -> None:
        async with tercet.member("a"):
            with suppress(jinja2.TemplateNotFound):
                jinja2.Environment(loader=jinja2.FileSystemLoader("pages")).get_template("absent")

    assert "ENOENT" not in report_of(lambda world: world.host("a").run(node))


@pytest.mark.costly
def test_story_of_a_lock_has_its_expiry_but_not_its_renewals() -> None:
    async def hold() -> None:
        async with tercet.connect() as db, db.lock("job", ttl=2):
            await trio.sleep(100)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.host("a", hold)
        await trio.sleep(1)
        world.pause("a")
        await trio.sleep(3)

    report = report_of(scenario, members=1)
    [entry] = re.findall("applies entry.*", report)
    assert "lease expire" in entry
    assert "LeaseKeepAlive" not in report


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({"a": 1, "b": {"c": 2, "d": 3}}, {"a": 1, "b": {"c": 2, "d": 4}}, "{b: {d: 3 -> 4}}"),
        ({"a": None}, {"b": None}, "{a: None -> deleted, b: absent -> None}"),
        ([0] * 99, [*[0] * 49, 777, *[0] * 49], "0, 777, 0"),
        ("x" * 9000, "x" * 5000 + "new" + "x" * 3997, "xnewx"),
        (1, 10, "1 -> 10"),
        (1, 1, "remains 1"),
    ],
    ids=["nested", "keys", "list", "string", "prefix", "equal"],
)
def test_changed_row_shows_its_change(old: object, new: object, expected: str) -> None:
    text = describe_difference(old, new)
    assert expected in text
    assert len(text) < 160


def test_command_that_is_repeated_after_a_fault_stands_out_among_many() -> None:
    commands = [
        CommandEvent(at=at, host="n1", method="bank.pay", arguments=str(at), changes="x") for at in range(99)
    ]
    commands[50].arguments = "10"
    fault = FaultEvent(at=10.01, end=10.02, fault="kill", targets=("a",))
    story = tell_story([*commands[:11], fault, *commands[11:], TestEndEvent(at=100, violation="twice")])
    assert [line.events[0].at for line in story.lines if "pay(10)" in line.events[0].text] == [10, 50]


@pytest.mark.costly
def test_command_that_is_repeated_with_other_options_stands_out_among_many() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.lock("hall") as held:
            await db.call(Hall.visit, "ann lee", held=tercet.UNFENCED)
            world.pause("c1")
            for number in range(40):
                await db.call(Hall.visit, "ann lee" if number == 20 else f"buyer {number}", held=held)

    assert "hall.visits['ann lee']: {count: 1 -> 2}" in report_of(scenario, members=1)


@pytest.mark.parametrize("message", ["'job-50' ran twice", "job-50 ran twice", "lost: job-50."])
def test_story_has_the_command_whose_argument_the_error_names(message: str) -> None:
    commands = [
        CommandEvent(at=at, host="n1", method="jobs.run", arguments=f"'job-{at}'") for at in range(99)
    ]
    for command in commands:
        command.objects = values_in(command.arguments)
    story = tell_story(with_test_end(commands, 100, AssertionError(message)))
    assert story.subjects == (ObjectId.value("job-50"),)
    assert commands[50] in [line.events[0] for line in story.lines]


def test_many_tasks_that_start_together_are_counted() -> None:
    tasks = [TaskEvent("start", "work", "a", str(key), token=9) for key in range(80)]
    events = with_test_end(
        [TaskLogEvent(at=1, host="a", text="starts", task=task) for task in tasks], 2, None
    )
    lines = format_explanation(events, tell_story(events))
    assert "starts (also '1', '2', ... 76 more, '79')" in lines[1]


def test_task_that_the_error_names_leads_those_that_start_with_it() -> None:
    tasks = [TaskEvent("start", "work", "a", str(key), token=9) for key in range(80)]
    starts = [
        TaskLogEvent(at=1, text="", task=task, objects=(ObjectId.task("work", task.key),)) for task in tasks
    ]
    story = tell_story(with_test_end(starts, 2, AssertionError("order 40 is unpaid")))
    assert story.lines[0].events[0] is starts[40]


def test_first_call_of_a_task_that_returns_to_its_restarted_node_stands_out_among_many() -> None:
    calls = [CallEvent(at=at, host="a", call=f"put({at})") for at in range(99)]
    fault = FaultEvent(at=0, end=0, fault="kill", targets=("a",))
    start = TaskLogEvent(at=50, host="a", text="starts", task=TaskEvent("start", "work", "a", "x", token=9))
    earlier = TaskLogEvent(at=0, host="a", text="starts", task=start.task._replace(token=8))
    story = tell_story(
        [earlier, fault, *calls[:50], start, *calls[50:], TestEndEvent(at=100, violation="stuck")]
    )
    assert calls[50] in [line.events[0] for line in story.lines]


@pytest.mark.costly
def test_equal_calls_of_short_threads_do_not_displace_other_lines() -> None:
    def save() -> None:
        Path("node").mkdir(exist_ok=True)
        Path("node/log").write_text("saved")

    async def work() -> None:
        await trio.Path("settings").exists()
        for _ in range(40):
            await trio.to_thread.run_sync(save)

    report = report_of(lambda world: world.clients[0].run(work))
    assert "settings" in report
    assert report.count("EEXIST") < report.count("b'saved'") <= 10


@pytest.mark.costly
def test_report_has_no_password_and_nothing_that_a_terminal_would_execute() -> None:
    def log_in() -> None:
        with pytest.raises(urllib.error.HTTPError) as caught:
            call_gateway("auth/authenticate/", {"name": "root", "password": "hunter2"})
        caught.value.close()

    async def scenario(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(log_in)
        world.note("\x07 and \udcff")
        raise AssertionError

    report = report_of(scenario, members=1)
    assert "POST /v3/auth/authenticate/ <39 bytes>" in report
    assert "hunter2" not in report
    assert r"\x07 and \udcff" in report


def test_story_of_a_violation_has_only_the_commands_that_touch_its_objects() -> None:
    def command(machine: str) -> CommandEvent:
        return CommandEvent(at=1, host="n1", method=f"{machine}.add", objects=(ObjectId.machine(machine),))

    violation = ViolationEvent(at=2, violation="wrong total", objects=(ObjectId.machine("bank"),))
    story = tell_story([command("bank"), command("hall"), violation])
    assert [line.events[0].text for line in story.lines[:-1]] == ["runs bank.add()"]


@pytest.mark.costly
def test_holder_of_an_etcd_lock_is_named() -> None:
    async def hold(delay: float) -> None:
        await trio.sleep(delay)
        async with tercet.connect() as db, db.lock("job"):
            await trio.sleep(100)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.clients[0].start(hold, 0)
        world.clients[1].start(hold, 1)
        await trio.sleep(3)
        raise AssertionError("c2 has not got the lock job")

    assert re.search(
        r"c2: lock\('job'\)\n +c1 was the last to take the lock job", report_of(scenario, members=1)
    )


@pytest.mark.costly
def test_logged_exception_comes_first_and_repeated_lines_are_folded() -> None:
    def work() -> None:
        for number in range(60):
            LOG.warning("polling")
            LOG.warning("still nothing")
            if number == 30:
                try:
                    dict[str, int]()["currency"]
                except KeyError:
                    LOG.exception("request failed")
            time.sleep(0.1)

    errors, _, story = report_of(lambda world: world.clients[0].run(work)).partition("The story of")
    assert re.search(
        r"work on c1: error: request failed\n +KeyError: 'currency' \[test_story_reports", errors
    )
    assert story.count("polling") == 1
    assert "warning: still nothing (60 times" in story


@pytest.mark.costly
def test_command_that_keeps_restarting_is_named_with_its_last_error_line(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(
        "import os, sys, time\n"
        "if os.path.exists('/pid'):\n"
        "    print('the file /pid exists', file=sys.stderr)\n"
        "    sys.exit(3)\n"
        "open('/pid', 'w').close()\n"
        "time.sleep(100)\n"
    )

    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.host("web", "python main.py", directory=tmp_path)
        await trio.sleep(10)

    config = WorldConfig(members=0, clients=0, limit=60)
    result = run_test(scenario, config, read_plan("0,kill@1000+20:web"), records_calls=True)
    errors, _, _ = format_failure(result, [], result).partition("The story of")
    assert "web: main.py exits with SystemExit: 3 (4 times" in errors
    assert "Its last line on standard error: the file /pid exists" in errors


def test_first_write_after_a_fault_is_shown_although_it_is_one_of_many() -> None:
    def count() -> None:
        Path("count").write_text("0")
        for _ in range(30):
            number = int(Path("count").read_text())
            time.sleep(1)
            Path("new").write_text(str(number + 1))
            Path("new").replace("count")

    report = report_of(lambda world: world.clients[0].run(count), plan="0,pause@10500+20:c2")
    before, _, after = report.partition("fault: pause")
    assert "-> b'10'" in before
    assert re.search(r" 11\.0\d+  c1 count +replace\(", after)


def hold_file_lock(_lock: threading.Lock, flags: int = 0) -> None:
    with open("job.lock", "a") as file:
        while True:
            with suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | flags)
                time.sleep(100)
            time.sleep(0.1)


def poll_file_lock(lock: threading.Lock) -> None:
    hold_file_lock(lock, fcntl.LOCK_NB)


def hold_thread_lock(lock: threading.Lock) -> None:
    with lock:
        time.sleep(100)


@pytest.mark.costly
@pytest.mark.parametrize("hold", [hold_file_lock, poll_file_lock, hold_thread_lock])
def test_holder_of_a_lock_is_named(hold: Callable[[threading.Lock], None]) -> None:
    def hold_later(lock: threading.Lock) -> None:
        time.sleep(0.5)
        hold(lock)

    def work() -> None:
        lock = threading.Lock()
        for name in ("first", "second"):
            threading.Thread(target=hold_later, args=[lock], name=name).start()
            time.sleep(0.2)
        time.sleep(100)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.clients[0].start(work)
        with trio.fail_after(5):
            await trio.sleep_forever()

    assert re.search(
        r"work/second on c1: .*\n +work/first on c1 was the last to take the lock", report_of(scenario)
    )


def test_lock_that_is_granted_after_a_wait_is_not_listed() -> None:
    def hold() -> None:
        with open("job.lock", "a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            time.sleep(2)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.clients[0].start(hold)
        world.clients[0].start(hold)
        await trio.sleep(3)
        raise TimeoutError

    assert "Locks that were not granted" not in report_of(scenario)


@pytest.mark.parametrize(
    ("error", "other_events", "waiter", "is_listed"),
    [
        (AssertionError("the total is wrong"), [], "b", False),
        (AssertionError("the total is wrong"), [], "test", True),
        (AssertionError("nobody has taken leader"), [], "b", True),
        (TimeoutError(), [], "b", True),
        (AssertionError(), [CrashEvent(at=2, host="a", is_power_cut=False)], "b", True),
        (AssertionError(), [ExitEvent(at=4, host="b", text="exits", error=RaisedError("Busy"))], "b", True),
        (AssertionError(), [ExitEvent(at=4, host="a", text="exits", error=RaisedError("Busy"))], "b", False),
        (AssertionError(), [ExitEvent(at=5, host="b", text="exits", error=RaisedError("Busy"))], "b", False),
    ],
)
def test_lock_is_listed_only_if_the_failure_involves_it(
    error: Exception, other_events: list[TimelineEvent], waiter: str, is_listed: bool
) -> None:
    lock = ObjectId.lock("leader")
    events = [
        CallEvent(at=0, end=0, host="a", call="lock", lock_use=LockUse(lock, LockState.TAKEN)),
        CallEvent(at=1, end=4, host=waiter, call="lock", lock_use=LockUse(lock, LockState.AWAITED)),
        *other_events,
    ]
    assert ("Locks that were not granted" in findings_of(with_test_end(events, 9, error))) == is_listed


@dataclass
class Visitor:
    name: str


class Door(tercet.StateMachine):
    count: int = 0

    @tercet.command
    def enter(self, visitor: Visitor) -> int:
        self.count += 1
        return self.count


@pytest.mark.costly
def test_equal_concurrent_commands_with_a_dataclass_have_their_own_callers() -> None:
    callers = {}

    async def enter(db: tercet.Client, host: str) -> None:
        callers[await db.call(Door.enter, Visitor("ann"))] = host

    async def visit(world: tercet.SimulatedWorld, host: str) -> None:
        async with tercet.connect() as db:
            await db.call(Door.enter, Visitor("first"))
            await trio.sleep(3 - world.now)
            async with trio.open_nursery() as nursery:
                for _ in range(3):  # they share a batch
                    nursery.start_soon(enter, db, host)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        for program in [host.start(visit, world, host.name) for host in world.clients]:
            await program.wait()

    config = WorldConfig(members=1, clients=2, limit=60, machines=(Door,))
    result = run_test(scenario, config, read_plan("0"), records_calls=True)
    assert result.error is None
    commands = [event for event in events_of(result) if isinstance(event, CommandEvent) and event.at >= 3]
    assert {command.changes.split()[-1]: command.client for command in commands} == {
        str(count): host for count, host in callers.items()
    }
    assert {command.client_call for command in commands} == {"door.enter(Visitor(name='ann'))"}
    assert len(commands) == 6


@pytest.mark.costly
@pytest.mark.parametrize(
    ("pause_ms", "text"), [(1000, r"POST bank/pay.*called at 0\.1"), (9000, "POST bank/pay.*never sent")]
)
def test_request_that_a_pause_holds_is_not_told_as_sent(pause_ms: int, text: str) -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.host("bank", serve)
        await trio.sleep(0.1)
        world.clients[0].start(post, "/pay")
        await trio.sleep(2)
        raise AssertionError

    report = report_of(scenario, plan=f"0,pause@0+{pause_ms}:c1^send1:c1/bank")
    assert re.search(text, report), report
    assert "sent at 0.1" not in report


@pytest.mark.costly
@pytest.mark.parametrize("needs_power_cut", [False, True])
def test_report_says_that_a_power_cut_is_needed_only_after_a_run_with_a_kill(needs_power_cut: bool) -> None:
    contents = []

    def work() -> None:
        with open("log", "a+") as file:
            file.seek(0)
            contents.append(file.read())
            file.write("order")
        time.sleep(9)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        contents.clear()
        world.host("a", work)
        await trio.sleep(1)
        assert contents[1:] in ([], ["order"] if needs_power_cut else [])

    run = partial(run_test, scenario, WorldConfig(members=0, clients=0, limit=60))
    runs = (run(read_plan(f"{seed},power-cut@100+20:a")) for seed in range(20))
    failure = next(result for result in runs if any(event.kind == "lost" for event in result.timeline))
    assert "It has lost unsynced writes" in format_failure(failure, [], failure)
    shrunk = shrink(run, failure)
    claim = "It needs a power cut" if needs_power_cut else "It needs no power cut"
    assert claim in format_failure(shrunk, [], shrunk)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("fault", "words"),
    [
        ("drop-message@0:bank/c1~send2:bank/c1", "at the response to"),
        ("kill@0+20:c1~send3:c1/bank", "at"),
    ],
)
def test_fault_names_the_request_that_it_has_hit(fault: str, words: str) -> None:
    def pay() -> None:
        for name in ("first", "second", "third"):
            post(f"/{name}")

    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.host("bank", serve)
        await trio.sleep(1)
        await world.clients[0].run(pay)

    faults, _, _ = report_of(scenario, plan=f"0,{fault}").partition("The story of")
    assert re.findall(r", (at[a-z ]*) HTTP POST bank/(\w+)", faults) == [(words, "second")]


def test_uuids_that_begin_with_the_same_time_stay_distinct() -> None:
    uuids = [f"0470de4e-0000-7000-8000-00000000000{digit}" for digit in "ab"]
    assert len(set(map(shorten_uuids, uuids))) == 2


def test_neither_a_schema_nor_a_function_is_a_table() -> None:
    assert tables_in("INSERT INTO public.jobs(id) SELECT * FROM public.ids(3)") == (ObjectId.table("jobs"),)


@pytest.mark.costly
def test_fault_at_a_call_to_an_embedded_member_names_the_method() -> None:
    async def visit() -> None:
        async with tercet.member("solo", machines=[Hall]) as db:
            for _ in range(6):
                await db.call(Hall.visit, "ann")

    report = report_of(lambda world: world.clients[0].run(visit), plan="0,pause@0+20:c1~return6:c1")
    assert "right before the request Call hall.visit of c1 returns" in report


@pytest.mark.costly
def test_report_says_that_a_failure_was_not_reproduced_on_ext4_only_after_such_a_run() -> None:
    is_synced: list[bool] = []

    def work() -> None:
        if is_synced:
            assert Path("log").exists()
        with open("log", "w") as file:
            os.fsync(file.fileno())  # ext4 also stores the directory's entry
        time.sleep(0.05)
        is_synced.append(True)
        time.sleep(9)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        is_synced.clear()
        world.host("a", work)
        await trio.sleep(1)

    run = partial(run_test, scenario, WorldConfig(members=0, clients=0, limit=60))
    runs = (run(read_plan(f"{seed},posix,power-cut@100+20:a")) for seed in range(20))
    failure = next(result for result in runs if result.error)
    assert "The rules of ext4 and XFS are stricter" in format_failure(failure, [], failure)
    shrunk = shrink(run, failure)
    assert re.search("It needs a power cut, .* It was not\nreproduced", format_failure(shrunk, [], shrunk))


@pytest.mark.costly
def test_power_cut_in_the_middle_of_a_call_is_not_reported_as_needed() -> None:
    steps = []

    def work() -> None:
        time.sleep(0.1)
        with open("log", "w") as file:
            steps.append("begun")
            os.fsync(file.fileno())  # a kill at this point would suffice
            steps.append("ended")

    async def scenario(world: tercet.SimulatedWorld) -> None:
        steps.clear()
        await world.host("a").run(work)
        assert steps == ["begun", "ended"]

    run = partial(run_test, scenario, WorldConfig(members=0, clients=0, limit=60))
    shrunk = shrink(run, run(read_plan("0,crash-in-sync@10+2000:a=1")), kinds=["crash-in-sync"])
    assert [fault.kind for fault in shrunk.plan.schedule] == ["crash-in-sync"]
    assert "It needs a power cut" not in format_failure(shrunk, [], shrunk)


@pytest.mark.costly
def test_commands_of_two_clusters_are_not_attributed_to_the_other_caller() -> None:
    async def visit(name: str) -> None:
        async with tercet.member(name, machines=[Door]) as db:
            await trio.sleep(2)
            await db.call(Door.enter, Visitor(name))
            await trio.sleep(1)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        for program in [world.host(name).start(visit, name) for name in "ab"]:
            await program.wait()

    result = run_test(
        scenario, WorldConfig(members=0, clients=0, limit=60), read_plan("0"), records_calls=True
    )
    assert result.error is None
    commands = [event for event in events_of(result) if isinstance(event, CommandEvent)]
    assert sorted((command.host, command.client) for command in commands) == [("a", "a"), ("b", "b")]


@pytest.mark.costly
def test_power_cut_that_the_test_makes_itself_is_not_reported_as_needed() -> None:
    def work() -> None:
        with open("log", "w") as file:
            file.write("order")
        time.sleep(9)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.host("a", work)
        await trio.sleep(1)
        world.crash("a")
        raise AssertionError

    run = partial(run_test, scenario, WorldConfig(members=0, clients=0, limit=60))
    shrunk = shrink(run, run(read_plan("0")))
    assert "It needs" not in format_failure(shrunk, [], shrunk)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("fault", "text"),
    [
        ("pause@1000+300:c1^send2:c1/n1", r"Put.* sent at 1\.80"),
        ("pause@1000+9000:c1^send1:c1/n1", "Put.* -> never sent"),
        ("pause@1000+300:n1^send1:n1/c1", r"Put.* response sent at 1\.8"),
        ("pause@1000+9000:n1^send1:n1/c1", "Put.* response never sent"),
    ],
)
def test_request_to_a_member_has_the_times_at_which_its_messages_have_left(fault: str, text: str) -> None:
    def put() -> None:
        time.sleep(1.5)
        call_gateway("kv/put", {"key": "YQ==", "value": "MQ=="})

    async def scenario(world: tercet.SimulatedWorld) -> None:
        world.clients[0].start(put)
        await trio.sleep(3)
        raise AssertionError

    report = report_of(scenario, members=1, plan=f"0,{fault}")
    assert re.search(text, report), report
