"""The report of a test shows the messages and states of the user's own protocol, with their causes."""

from __future__ import annotations

import asyncio
import json
import queue
import re
import socket
import threading
import time
from contextlib import suppress

import pytest
import trio

import tercet
from tercet.sim.recording import messages
from tercet.sim.recording.timeline import MessageEvent, MessageReadEvent, StateEvent
from tercet.sim.search.failure_report import events_of
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.story.folding import fold_events
from tercet.sim.story.selection import tell_story
from tercet.sim.story.text import Labels, line_text

PORT = 7


def record(test, plan="1", decode=None):
    """Return the events of a report's run, which must equal the plain run."""
    config = WorldConfig(members=0, clients=0, limit=60, decode=decode)
    result = run_test(test, config, read_plan(plan), records_calls=True)
    assert result.digest == run_test(test, config, read_plan(plan)).digest
    assert result.error is None or isinstance(result.error, AssertionError), result.error
    return events_of(result)


def messages_of(events):
    return [event for event in events if isinstance(event, MessageEvent)]


def story_of(events):
    texts = [line_text(line, Labels(events)) for line in tell_story(events).lines]
    return [f"{text.actor} {text.text}".strip() for text in texts]


async def udp(port=0):
    sock = trio.socket.socket(type=socket.SOCK_DGRAM)
    await sock.bind(("0.0.0.0", port))
    return sock


async def sink():
    with await udp(PORT) as sock:
        while True:
            await sock.recv(100)


async def send(host, *datagrams, pause=0):
    with await udp() as sock:
        for data in datagrams:
            await sock.sendto(data, (host, PORT))
            await trio.sleep(pause)


# Each relay forwards a datagram after slow work in another task or thread, and also sends heartbeats.


async def trio_relay():
    sender, receiver = trio.open_memory_channel(9)

    async def work():
        async for data in receiver:
            await sock.sendto(b"forward " + data, ("sink", PORT))

    async def beat():
        while True:
            await sock.sendto(b"beat", ("sink", PORT))
            await trio.sleep(0.01)

    with await udp(PORT) as sock:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(beat)
            received = [await sock.recv(100)]
            sender.send_nowait(received[0])
            sender.send_nowait(await sock.recv(100))
            await trio.sleep(0.2)
            nursery.start_soon(work)
            while True:
                sender.send_nowait(await sock.recv(100))


async def asyncio_relay():
    inbox = asyncio.Queue()

    class Protocol(asyncio.DatagramProtocol):
        def datagram_received(self, data, _):
            inbox.put_nowait(data)

    def beat():
        transport.sendto(b"beat", ("sink", PORT))
        loop.call_later(0.01, beat)

    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(Protocol, ("0.0.0.0", PORT))
    beat()
    await asyncio.sleep(0.25)
    while True:
        data = await inbox.get()
        await asyncio.to_thread(len, data)
        transport.sendto(b"forward " + data, ("sink", PORT))


def thread_relay():
    inbox = queue.Queue()

    def work():
        time.sleep(0.25)
        while True:
            sock.sendto(b"forward " + inbox.get(), ("sink", PORT))

    sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.bind(("0.0.0.0", PORT))
    sock.settimeout(0.01)
    threading.Thread(target=work, daemon=True).start()
    while True:
        try:
            inbox.put(sock.recv(100))
        except TimeoutError:
            sock.sendto(b"beat", ("sink", PORT))


@pytest.mark.costly
@pytest.mark.parametrize(
    "relay",
    [trio_relay, lambda: asyncio.run(asyncio_relay()), thread_relay],
    ids=["trio", "asyncio", "threads"],
)
def test_cause_follows_a_queue_with_a_backlog_and_a_heartbeat_has_none(relay):
    async def test(world):
        world.host("sink", sink)
        world.host("relay", relay)
        await trio.sleep(0.05)
        await world.host("client").run(send, "relay", b"1", b"2")
        await trio.sleep(0.5)
        await world.host("client").run(send, "relay", b"3")
        await trio.sleep(0.1)

    sent = messages_of(record(test))
    contents = {0: None} | {message.number: message.content for message in sent}
    causes = {(message.content, contents[message.cause]) for message in sent if message.host == "relay"}
    assert causes == {("beat", None), ("forward 1", "1"), ("forward 2", "2"), ("forward 3", "3")}


async def call(host, request):
    async with await trio.open_tcp_stream(host, PORT) as stream:
        await stream.send_all(request[:2])
        await stream.send_all(request[2:] + b"\n")
        return (await stream.receive_some()).decode()


async def receive_line(stream):
    line = b""
    while not line.endswith(b"\n"):
        line += await stream.receive_some(1)
    return line.strip()


async def trio_node(successor):
    """Handle one request at a time: wait, and forward it to the successor."""
    state = {"seen": []}
    tercet.expose(state)
    lock = trio.Lock()

    async def handle(stream):
        request = await receive_line(stream)
        await trio.sleep(0.1)
        async with lock:
            reply = await call(successor, request) if successor else f"ok {request.decode()}"
            state["seen"].append(request.decode())
            await stream.send_all(reply.encode())

    await trio.serve_tcp(handle, PORT)


async def asyncio_node(successor):
    state = {"seen": []}
    tercet.expose(state)
    lock = asyncio.Lock()

    async def handle(reader, writer):
        request = await reader.readline()
        await asyncio.sleep(0.1)
        async with lock:
            replies, requests = await asyncio.open_connection(successor, PORT)
            requests.write(request)
            reply = await replies.read(100)
            requests.close()
            state["seen"].append(request.decode().strip())
            writer.write(reply)
        writer.close()

    await (await asyncio.start_server(handle, "0.0.0.0", PORT)).serve_forever()


@pytest.mark.costly
@pytest.mark.parametrize(
    "head", [trio_node, lambda host: asyncio.run(asyncio_node(host))], ids=["trio", "asyncio"]
)
def test_concurrent_handlers_keep_their_own_requests_across_a_sleep_and_a_lock(head):
    async def test(world):
        world.host("head", head, "tail")
        world.host("tail", trio_node, None)
        await trio.sleep(0.05)
        programs = [world.host(f"c{number}").start(call, "head", b"PUT %d" % number) for number in (1, 2)]
        for program in programs:
            await program.wait()

    events = record(test, "3")
    for number in "12":
        chain = [
            event for event in events if event.kind in ("message", "state") and f"PUT {number}" in event.text
        ]
        chain = [
            event for event in chain if not isinstance(event, StateEvent) or f"{number}']" in event.text[-3:]
        ]
        hosts = [f"c{number}", "head", "tail", "tail", "head", "head"]
        assert [event.host for event in chain] == hosts
        request, forward, tail_change, reply, head_change, response = chain
        assert request.content == f"PUT {number}"
        assert [event.cause for event in chain] == [
            0,
            request.number,
            *[forward.number] * 2,
            *[reply.number] * 2,
        ]
        assert (tail_change.kind, head_change.kind, response.target) == ("state", "state", f"c{number}")
    read = [event.number for event in events if isinstance(event, MessageReadEvent)]
    assert sorted(read) == [message.number for message in messages_of(events)]


def test_response_of_a_timer_has_the_cause_of_its_request():
    async def commit_in_batches():
        waiting = []

        async def handle(stream):
            await receive_line(stream)
            waiting.append(stream)
            await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.serve_tcp, handle, PORT)
            await trio.sleep(1)
            await waiting[0].send_all(b"committed")

    async def test(world):
        world.host("server", commit_in_batches)
        await trio.sleep(0.05)
        await world.host("client").run(call, "server", b"write")

    request, response = messages_of(record(test))
    assert response.cause == request.number


@pytest.mark.costly
@pytest.mark.parametrize(
    ("data", "decode", "content"),
    [
        (b"a  b\r\n", None, "a  b"),
        (b"a\nb\n", None, "a\\nb"),
        (b"\x1b[2J", None, "<4 bytes: 1b 5b 32 4a>"),
        (b"\xff" * 30, None, f"<30 bytes: {'ff ' * 24}...>"),
        (b"", None, "<empty>"),
        ("a\u3000👩\u200d💻".encode(), None, "a\u3000👩\u200d💻"),
        (b'["a\\u3000b"]', json.loads, "['a\u3000b']"),
        ("a\u202eb".encode(), None, "a\\u202eb"),
        (b'{"a":1}', json.loads, "{'a': 1}"),
        (b"{", lambda _: 1 / 0, "<1 bytes: 7b> (decode raised ZeroDivisionError: division by zero)"),
        (b"x", lambda _: "\x1b\n", "\\x1b\\n"),
    ],
)
def test_content_is_one_line_of_text(data, decode, content):
    async def test(world):
        await world.host("client").run(send, "client", data)

    assert [message.content for message in messages_of(record(test, decode=decode))] == [content]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("kind", "targets", "remarks"),
    [
        ("cut-link", ("client", "sink"), ["lost: the link is cut"]),
        ("clog", ("sink",), ["lost: the link is clogged"]),
        ("power-cut", ("sink",), ["lost: a host is down"]),
        ("stale-dns", ("sink",), ["lost: the host has another address"]),
        ("kill", ("sink",), ["never read: the port is closed"]),
        ("pause", ("sink",), ["never read"]),
        ("drop-message", ("client", "sink"), ["lost"]),
        ("delay-message", ("client", "sink"), ["read at 1.5"]),
        ("duplicate-message", ("client", "sink"), ["", "duplicate, read at 1.5"]),
    ],
)
def test_datagram_has_its_fate(kind, targets, remarks):
    async def test(world):
        world.host("sink", sink)
        world.host("client")
        await trio.sleep(1)
        world.inflict(kind, *targets, amount=500 if kind.startswith(("delay", "duplicate")) else 0)
        await world.host("client").run(send, "sink", b"hello")
        await trio.sleep(1)

    events = record(test)
    shown = sorted(message.remark for message in messages_of(events))
    assert [remark[:-2] if "read at" in remark else remark for remark in shown] == remarks


@pytest.mark.costly
@pytest.mark.parametrize(("kind", "fate"), [("kill", "refused"), ("isolate", "lost: the link is cut")])
def test_failed_connection_attempt_is_shown(kind, fate):
    async def try_call():
        with suppress(OSError), trio.move_on_after(0.5):
            await call("tail", b"hello")

    async def test(world):
        world.host("tail", trio_node, None)
        await trio.sleep(0.05)
        await world.host("client").run(try_call)
        world.inflict(kind, "tail")
        await world.host("client").run(try_call)

    assert [message.text for message in messages_of(record(test))] == [
        "hello",
        "ok hello",
        f"connect to port 7  ({fate})",
    ]


@pytest.mark.costly
@pytest.mark.parametrize(
    "request_bytes", [b"GET / HTTP/1.1\r\nHost: a\r\n\r", b"\x16\x03\x01\x00\x04hell"], ids=["http", "tls"]
)
def test_protocols_with_a_decoder_and_tls_have_no_messages(request_bytes):
    async def test(world):
        world.host("tail", trio_node, None)
        await trio.sleep(0.05)
        await world.host("client").run(call, "tail", request_bytes)

    assert messages_of(record(test)) == []


def test_message_that_is_read_in_part_has_that_fate():
    async def test(world):
        world.host("server", trio.serve_tcp, lambda stream: stream.receive_some(1), PORT)
        await trio.sleep(0.05)
        with suppress(trio.BrokenResourceError):
            await world.host("client").run(call, "server", b"hello")

    assert [message.text for message in messages_of(record(test))] == ["hello  (only 1 bytes were read)"]


def test_oldest_datagrams_are_discarded_with_a_note(monkeypatch):
    monkeypatch.setattr(messages, "_BYTES_MAX", 2500)

    async def test(world):
        await world.host("client").run(send, "client", b"1", b"2", b"3")

    events = record(test)
    assert [message.content for message in messages_of(events)] == ["2", "3"]
    assert events[-2].text == "there was too much traffic, so 1 packets are not shown"


async def replica():
    state = {"votes": {}, "log": list(range(9))}
    tercet.expose(state)
    with await udp(PORT) as sock:
        while True:
            data, sender = await sock.recvfrom(100)
            if data.startswith(b"vote"):
                state["votes"][7] = data.decode()
                state["log"].append(9)
            if data != b"beat":
                await sock.sendto(b"done", sender)


async def broadcast(data):
    with await udp() as sock:
        for name in "ab":
            await sock.sendto(data.encode(), (name, PORT))
        await sock.recv(100)
        await sock.recv(100)


async def start_replicas(world):
    for name in "ab":
        world.host(name, replica)
    await trio.sleep(0.05)
    world.host("client", lambda: send("a", *[b"beat"] * 200, pause=0.0005))


def test_story_of_named_calls_has_their_effects_and_no_heartbeat():
    history = None

    async def write(value):
        await broadcast(f"vote {value}")

    async def read():
        await broadcast("get")
        return 0

    async def test(world):
        nonlocal history
        history = tercet.History()
        await start_replicas(world)
        await world.host("client").run(history.record, write, 1)
        await trio.sleep(0.01)
        await world.host("client").run(history.record, read)
        history.check("register")

    story = [re.sub(r"( \(\w+)? at .*", "", line) for line in story_of(record(test, "3"))]
    assert not [line for line in story if "beat" in line]
    assert story[-4:-1] == ["client read() -> 0", "client > a b get", "a b > client done"]


def test_story_of_an_invariant_has_the_change_by_path_after_its_cause():
    async def test(world):
        world.always(lambda states: not getattr(states.get("b"), "votes", None))
        await start_replicas(world)
        await world.host("client").run(send, "b", b"vote x")
        await trio.sleep(1)

    story = story_of(record(test, "3"))
    assert story.index("client > b vote x") < story.index("b state: votes[7] = 'vote x', log[9] = 9")


def test_story_has_the_events_that_mention_a_value_in_the_error():
    async def test(world):
        await start_replicas(world)
        await world.host("client").run(broadcast, "prepare t41")
        await world.host("client").run(broadcast, "prepare t42")
        raise AssertionError("t41 was lost")

    assert [line for line in story_of(record(test, "3")) if " > " in line] == ["client > a b prepare t41"]


@pytest.mark.parametrize(("kind", "fate"), [("isolate", "never arrived"), ("pause", "never read")])
def test_story_has_the_message_that_a_fault_holds_up_on_an_open_connection(kind, fate):
    async def commit():
        async with await trio.open_tcp_stream("tail", PORT) as stream:
            await trio.sleep(1)
            await stream.send_all(b"commit")
            await trio.sleep(9)

    async def test(world):
        world.host("tail", trio_node, None)
        await trio.sleep(0.05)
        world.host("client", commit)
        await trio.sleep(0.5)
        world.inflict(kind, "tail")
        await trio.sleep(2)
        raise AssertionError

    assert f"client > tail commit  ({fate})" in story_of(record(test))


@pytest.mark.parametrize(("second", "lines"), [("ok", [[1, 2, 3]]), ("no", [[1], [2], [3]])])
def test_equal_replies_share_a_line_unless_another_line_lies_between(second, lines):
    events = [
        MessageEvent(at=0.001, host="a", target="client", number=1, content="ok"),
        MessageEvent(at=0.002, host="b", target="client", number=2, content=second),
        MessageEvent(at=0.003, host="c", target="client", number=3, content="ok"),
    ]
    assert [[message.number for message in fold] for fold in fold_events(events, set())] == lines


def test_repetitions_of_a_lost_message_share_a_line_with_its_fault():
    async def test(world):
        world.host("sink", sink)
        world.host("client")
        world.cut("client", "sink")
        await world.host("client").run(lambda: send("sink", *[b"hello"] * 5, pause=0.1))
        raise AssertionError

    assert story_of(record(test))[1:-1] == ["client > sink hello  (lost: the link is cut)"]


@pytest.mark.parametrize("amount", [20, 500])
def test_only_the_message_that_a_fault_has_delayed_is_late(amount):
    async def test(world):
        world.host("sink", sink)
        world.host("client")
        world.inflict("delay-message", "client", "sink", amount=amount)
        await world.host("client").run(lambda: send("sink", b"first", b"second", b"third", pause=0.6))
        raise AssertionError

    late = [line for line in story_of(record(test)) if re.search("read at|late", line)]
    assert [line.partition("  (")[0] for line in late] == ["client > sink first"]


def test_message_stays_at_its_call_if_its_paused_host_has_a_later_event():
    def send_and_note(world):
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.sendto(b"hello", ("sink", PORT))
            world.note("sent")

    async def test(world):
        world.host("sink", sink)
        await world.host("client").run(send_and_note, world)
        await trio.sleep(2)

    [message] = messages_of(record(test, "1,pause@0+1000:client^send1:client/sink"))
    assert message.at < 0.01
    assert message.remark == f"sent at {message.at + 1:.3f}"


def test_connection_attempt_that_succeeds_after_a_loss_says_so():
    async def test(world):
        world.host("tail", trio_node, None)
        world.host("client")
        await trio.sleep(0.05)
        with world.cut("client", "tail"):
            program = world.host("client").start(call, "tail", b"hello")
            await trio.sleep(0.5)
        await program.wait()

    assert re.fullmatch(r"lost: the link is cut, connected at 1\.05\d", messages_of(record(test))[0].remark)


@pytest.mark.parametrize(
    ("fault", "remark"), [(None, "not read yet"), ("kill", "never read: the port is closed")]
)
def test_datagram_that_has_just_arrived_is_not_in_flight(fault, remark):
    async def bind():
        with await udp(PORT):
            await trio.sleep_forever()

    async def test(world):
        world.host("sink", bind)
        await world.host("client").run(lambda: send("sink", b"hello", pause=0.01))
        if fault:
            world.inflict(fault, "sink")

    assert [message.remark for message in messages_of(record(test))] == [remark]


@pytest.mark.parametrize(
    ("initial", "fault", "text"),
    [
        ({"total": 0}, "kill", "total 3 -> 0"),
        ({"total": 0}, "power-cut", "total 3 -> 0"),
        ({"total": 0}, "kill-process", "total 3 -> 0"),
        ({}, "kill", "total removed"),
        ({"total": 3}, "kill", "total = 3"),
    ],
)
def test_story_has_the_state_after_a_restart_and_counts_the_omitted_changes(initial, fault, text):
    async def count():
        state = dict(initial)
        tercet.expose(state)
        for total in range(3, 30):
            await trio.sleep(0.1)
            state["total"] = total

    async def test(world):
        world.host("a", count)
        await trio.sleep(1.5)
        raise AssertionError

    events = record(test, f"1,{fault}@150+10:a")
    assert f"a state after the restart: {text}" in story_of(events)
    last_change = tell_story(events).lines[-2]
    assert last_change.events[0].kind == "state"
    assert last_change.omitted_before > 0
