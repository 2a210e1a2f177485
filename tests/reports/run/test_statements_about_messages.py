"""Under random faults, the story and the diagram agree with the programs' own logs of their messages."""

from __future__ import annotations

import asyncio
import io
import os
import random
import re
import socket
import threading
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import NamedTuple

import pytest
import trio

from tercet.reports.run.sequence import NONE, sequence_of
from tercet.sim.recording.timeline import LATE_MESSAGE_SECONDS
from tercet.sim.search.failure_report import events_of
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.story.selection import tell_story
from tercet.sim.story.text import Labels, line_text

HOSTS = "abc"
PORT = 7
#: This host only sends, each time after a blocking fsync, which makes it run ahead of virtual time.
WRITER = "w"
ROUNDING = 0.00051  # of a printed time, in seconds


class Message(NamedTuple):
    source: str
    target: str
    content: str


@dataclass
class Send:
    number: int  # in the order of the calls
    called_at: float
    returned_at: float | None = None


class Programs:
    """Each host broadcasts datagrams, and sends lines to the next host over TCP. All of them keep one log."""

    def __init__(self, world):
        self.world = world
        self.sends = {}
        self.receipts = defaultdict(list)  # the times, by message
        self.read_order = defaultdict(list)  # the messages, by host and protocol
        self.copies = Counter()  # that the diagram shows, by message
        self.rounds = count(1)

    async def send(self, message, call):
        send = self.sends[message] = Send(len(self.sends), self.world.now)
        try:
            await call(f"{message.content}\n".encode())
        except (OSError, trio.BrokenResourceError):
            del self.sends[message]
            raise
        send.returned_at = self.world.now

    def receive(self, host, data):
        for content in data.decode().split():
            message = Message(content[-1], host, content)
            self.receipts[message].append(self.world.now)
            self.read_order[host, content[0]].append(message)

    async def read_datagrams(self, host):
        with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
            await sock.bind(("0.0.0.0", PORT))
            while True:
                self.receive(host, await sock.recv(100))

    async def read_stream(self, host, stream):
        with suppress(trio.BrokenResourceError):
            async for data in stream:
                self.receive(host, data)

    async def send_rounds(self, host):
        peers = [peer for peer in HOSTS if peer != host]
        stream = None
        with trio.socket.socket(type=socket.SOCK_DGRAM) as sock, io.FileIO("log", "w") as log:
            while True:
                await trio.sleep(self.world.random.uniform(0.1, 0.3))
                number = next(self.rounds)
                for peer in peers:
                    if host == WRITER:
                        log.write(b"x")
                        os.fsync(log.fileno())
                    message = Message(host, peer, f"udp{number}{host}")
                    await self.send(message, lambda data, peer=peer: sock.sendto(data, (peer, PORT)))
                try:
                    if stream is None:
                        with trio.fail_after(0.1):
                            stream = await trio.open_tcp_stream(peers[0], PORT)
                    await self.send(Message(host, peers[0], f"tcp{number}{host}"), stream.send_all)
                except (OSError, trio.BrokenResourceError, trio.TooSlowError):
                    stream = None

    async def run_node(self, host):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.read_datagrams, host)
            nursery.start_soon(trio.serve_tcp, partial(self.read_stream, host), PORT)
            await self.send_rounds(host)


class BlockingPrograms(Programs):
    """The same programs with threads. Only the coroutine ``send`` is shared, which never suspends."""

    def send_now(self, message, call):
        async def call_now(data):
            call(data)

        with suppress(StopIteration):
            self.send(message, call_now).send(None)

    def read_socket(self, host, sock):
        with sock, suppress(OSError):
            while data := sock.recv(1000):
                self.receive(host, data)

    def accept(self, host):
        with socket.create_server(("0.0.0.0", PORT)) as listener:
            while True:
                threading.Thread(target=self.read_socket, args=(host, listener.accept()[0])).start()

    def send_rounds(self, host):
        peers = [peer for peer in HOSTS if peer != host]
        stream = None
        with socket.socket(type=socket.SOCK_DGRAM) as sock, ExitStack() as streams:
            while True:
                time.sleep(self.world.random.uniform(0.1, 0.3))
                number = next(self.rounds)
                for peer in peers:
                    message = Message(host, peer, f"udp{number}{host}")
                    self.send_now(message, lambda data, peer=peer: sock.sendto(data, (peer, PORT)))
                try:
                    if stream is None:
                        stream = streams.enter_context(
                            socket.create_connection((peers[0], PORT), timeout=0.1)
                        )
                    self.send_now(Message(host, peers[0], f"tcp{number}{host}"), stream.sendall)
                except OSError:
                    stream = None

    def run_node(self, host):
        sock = socket.socket(type=socket.SOCK_DGRAM)
        sock.bind(("0.0.0.0", PORT))
        threading.Thread(target=self.read_socket, args=(host, sock)).start()
        threading.Thread(target=self.accept, args=(host,)).start()
        self.send_rounds(host)


class AsyncioPrograms(Programs):
    """The same programs on asyncio."""

    async def read_socket(self, host, sock):
        with sock, suppress(OSError):
            while data := await asyncio.get_running_loop().sock_recv(sock, 1000):
                self.receive(host, data)

    async def listen(self, host, tasks):
        sock = socket.socket(type=socket.SOCK_DGRAM)
        sock.bind(("0.0.0.0", PORT))
        sock.setblocking(False)
        tasks.create_task(self.read_socket(host, sock))
        with socket.create_server(("0.0.0.0", PORT)) as listener:
            listener.setblocking(False)
            while True:
                connection, _ = await asyncio.get_running_loop().sock_accept(listener)
                tasks.create_task(self.read_socket(host, connection))

    async def main(self, host, sockets):
        loop = asyncio.get_running_loop()
        peers = [peer for peer in HOSTS if peer != host]
        stream = None
        sock = sockets.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        sock.setblocking(False)
        async with asyncio.TaskGroup() as tasks:
            if host != WRITER:
                tasks.create_task(self.listen(host, tasks))
            while True:
                await asyncio.sleep(self.world.random.uniform(0.1, 0.3))
                number = next(self.rounds)
                for peer in peers:
                    message = Message(host, peer, f"udp{number}{host}")
                    await self.send(message, partial(loop.sock_sendto, sock, address=(peer, PORT)))
                try:
                    if stream is None:
                        stream = sockets.enter_context(socket.socket())
                        stream.setblocking(False)
                        await asyncio.wait_for(loop.sock_connect(stream, (peers[0], PORT)), 0.1)
                    message = Message(host, peers[0], f"tcp{number}{host}")
                    await self.send(message, partial(loop.sock_sendall, stream))
                except OSError:
                    stream.close()
                    stream = None

    def run_node(self, host):
        with ExitStack() as sockets:
            asyncio.run(self.main(host, sockets))

    send_rounds = run_node


def draw_plan(seed):
    rng = random.Random(seed)

    def fault(form):
        source, target = rng.sample(HOSTS, 2)
        return form.format(
            at=rng.randrange(900),
            ms=rng.choice((20, 300, 700, 5000)),
            source=source,
            link=f"{source}/{target}",
            host=rng.choice(HOSTS + WRITER),
            nth=rng.randint(1, 4),
        )

    pauses = ("pause@{at}+{ms}:{source}", *["pause@{at}+{ms}:{source}^send{nth}:{link}"] * 3)
    others = (
        "drop-message@{at}:{link}~send{nth}:{link}",
        "delay-message@{at}:{link}={ms}~send{nth}:{link}",
        "delay-message@{at}:{link}={ms}",
        "duplicate-message@{at}:{link}={ms}",
        "slow-link@{at}+300:{link}={ms}",
        "cut-link@{at}+{ms}:{link}",
        "isolate@{at}+{ms}:{host}",
        "loss@{at}+{ms}:{host}=30",
        "kill@{at}+{ms}:{host}",
        "power-cut@{at}+{ms}:{host}",
    )
    return ",".join([str(seed), *map(fault, [rng.choice(pauses), *rng.sample(others, 3)])])


def check_statement(programs, message, at, remark, *, is_delayed):
    """Compare the time and the remark of a message with the logs."""
    send = programs.sends[message]
    receipts = programs.receipts[message]
    if send.returned_at is None:
        assert "never sent" in remark
        assert not receipts
        return
    assert "never sent" not in remark
    stated = re.search(r"sent at ([\d.]+)", remark)
    if at is not None:
        assert float(stated[1] if stated else at) == pytest.approx(send.returned_at, abs=ROUNDING)
    delays = [read_at - send.returned_at for read_at in receipts]
    if stated := re.search(r"read at ([\d.]+)", remark):
        assert pytest.approx(float(stated[1]), abs=ROUNDING) in receipts
        assert max(delays) > LATE_MESSAGE_SECONDS or (is_delayed and max(delays) >= 0.02)
    elif re.search("lost|never|in flight|not read", remark):
        assert len(receipts) <= 1 if programs.copies[message] > 1 else not receipts
    else:
        assert delays and min(delays) <= LATE_MESSAGE_SECONDS


def check_order(programs, messages):
    """Check that the messages of each host are in the order of its calls."""
    for host in HOSTS + WRITER:
        numbers = [programs.sends[message].number for message in messages if message.source == host]
        assert numbers == sorted(numbers)


def check_diagram(programs, diagram, is_delayed):
    texts, hosts = diagram.texts, diagram.hosts
    times = [step.at for step in diagram.steps]
    assert times == sorted(times)
    sends = [
        step for step in diagram.steps if texts[step.kind] == "send" and "connect" not in texts[step.text]
    ]
    messages = [Message(hosts[step.host], hosts[step.peer], texts[step.text]) for step in sends]
    programs.copies = Counter(messages)
    # A pause may suspend a thread between the entry in its log and its call.
    returned = {message for message, send in programs.sends.items() if send.returned_at is not None}
    assert returned <= set(messages) <= set(programs.sends)
    assert set(messages) == set(programs.sends) or type(programs) is not Programs
    check_order(programs, messages)
    read_times = defaultdict(list)
    for message, step in zip(messages, sends, strict=True):
        check_statement(programs, message, step.at, texts[step.remark], is_delayed=is_delayed)
        if step.read != NONE:
            read_times[message].append(diagram.steps[step.read].at)
    for message in messages:
        assert sorted(read_times[message]) == pytest.approx(programs.receipts[message], abs=ROUNDING)
    read_order = defaultdict(list)
    for step in diagram.steps:
        if texts[step.kind] == "read":
            message = Message(hosts[step.peer], hosts[step.host], texts[step.text])
            read_order[message.target, message.content[0]].append(message)
    assert read_order == programs.read_order
    return [texts[step.remark] for step in sends]


def check_story(programs, events, story, is_delayed):
    shown = []
    for line in story.lines:
        columns = line_text(line, Labels(events))
        if " > " not in columns.actor or "connect" in columns.text:
            continue
        source, targets = columns.actor.split(" > ")
        content, _, remark = columns.text.partition(" ")
        messages = [Message(source, event.target, content) for event in line.events]
        assert sorted({message.target for message in messages}) == targets.split()
        last_time = re.search(r"(?:\(to \w|the last) at ([\d.]+)\)", remark)
        times = [columns.at, *[None] * (len(messages) - 2), float(last_time[1]) if last_time else columns.at]
        for message, at in zip(messages, times, strict=False):
            check_statement(programs, message, at, remark, is_delayed=is_delayed)
        shown += messages
    assert shown
    check_order(programs, shown)
    # Each message is shown, or counted in a gap.
    assert sum(len(line.events) + line.omitted_before for line in story.lines) >= len(programs.copies)


def check_run(seed, kind=Programs):
    """Check one run, and return the remarks of its messages."""
    programs = None

    async def test(world):
        nonlocal programs
        programs = kind(world)
        for host in HOSTS:
            world.host(host, programs.run_node, host)
        world.host(WRITER, programs.send_rounds, WRITER)
        await trio.sleep(1.8)
        raise AssertionError

    plan = draw_plan(seed)
    if kind is not Programs:
        # A thread returns from a send that a pause holds, so its log lacks the time when the message left.
        plan = plan.replace("^send", "~send")
    result = run_test(test, WorldConfig(members=0, clients=0, limit=60), read_plan(plan), records_calls=True)
    assert type(result.error) is AssertionError, plan
    events = events_of(result)
    story = tell_story(events)
    is_delayed = "delay" in plan or "slow" in plan
    try:
        remarks = check_diagram(programs, sequence_of(events, story, result.hosts).diagram, is_delayed)
        check_story(programs, events, story, is_delayed)
    except AssertionError as error:
        error.add_note(f"The plan: {plan}")
        raise
    return remarks


@pytest.mark.costly
@pytest.mark.parametrize(
    "seeds", [range(40), pytest.param(range(40, 400), marks=pytest.mark.nightly)], ids=["few", "many"]
)
def test_story_and_diagram_agree_with_the_logs_of_the_programs(seeds):
    remarks = " ".join(remark for seed in seeds for remark in check_run(seed))
    for situation in (
        "never sent",
        "never arrived",
        "never read",
        "read at",
        "duplicate",
        "is cut",
        "is down",
    ):
        assert situation in remarks


@pytest.mark.costly
@pytest.mark.parametrize("kind", [BlockingPrograms, AsyncioPrograms])
@pytest.mark.parametrize(
    "seeds", [range(15), pytest.param(range(15, 100), marks=pytest.mark.nightly)], ids=["few", "many"]
)
def test_statements_hold_for_threads_and_asyncio(seeds, kind):
    assert "read at" in " ".join(remark for seed in seeds for remark in check_run(seed, kind))
