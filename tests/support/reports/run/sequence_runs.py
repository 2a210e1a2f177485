"""Failed runs with messages and states, for the tests of the sequence diagram."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import suppress

import trio

import tercet
from tercet.reports.run.simulated_test import render_test_page
from tercet.sim.recording.timeline import (
    MessageEvent,
    MessageReadEvent,
    StateChange,
    StateEvent,
    TimelineEvent,
)
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test

PORT = 7


def page_of(result: SimulationResult) -> str:
    assert result.error is not None
    return render_test_page("test_protocol", result, result.error, ["pytest"])


def result_of(events: Sequence[TimelineEvent]) -> SimulationResult:
    """Return a failed run that has these events."""
    return SimulationResult(
        plan=read_plan("1"),
        error=AssertionError("wrong"),
        digest="",
        seconds=events[-1].at,
        hosts=(),
        timeline=list(events),
    )


def long_run(messages: int) -> SimulationResult:
    """Return a run of ten hosts. The first message is read last, and every tenth one changes a state."""
    events: list[TimelineEvent] = []
    for number in range(1, messages + 1):
        at = number / 1000
        target = f"n{(number + 3) % 10}"
        content = f'["append", {number}]'
        read_at = at if number > 1 else messages / 1000
        send = MessageEvent(
            at=at, host=f"n{number % 10}", target=target, number=number, content=content, read_at=read_at
        )
        events.append(send)
        if number > 1:
            events.append(MessageReadEvent(at=at, host=target, number=number))
        if number % 10 == 0:
            change = StateChange("last", None, str(number))
            events.append(StateEvent(at=at, host=target, fields={"last": str(number)}, changes=(change,)))
    return result_of([*events, MessageReadEvent(at=messages / 1000, host="n4", number=1)])


async def _replica() -> None:
    state = {"value": None, "log": []}
    tercet.expose(state)

    async def greet(stream: trio.SocketStream) -> None:
        await stream.send_all(await stream.receive_some())

    with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
        await sock.bind(("0.0.0.0", PORT))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.serve_tcp, greet, PORT)
            while True:
                state["value"] = (await sock.recv(100)).decode()
                state["log"].append(state["value"])


async def _send(text: str, *hosts: str) -> None:
    with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
        for host in hosts:
            await sock.sendto(text.encode(), (host, PORT))
    await trio.sleep(0.02)


async def _greet(host: str) -> None:
    with suppress(OSError):
        async with await trio.open_tcp_stream(host, PORT) as stream:
            await stream.send_all(b"hello")
            await stream.receive_some()


def disturbed_run() -> SimulationResult:
    """Return a real run of ten hosts with each kind of arrow, a crash and a restart."""
    names = [f"node{number}" for number in range(1, 10)]

    async def test(world):
        replicas = {name: world.host(name, _replica) for name in names}
        client = world.host("client")
        history = tercet.History()

        async def write(value):
            await _send(value, *names[:5])

        async def read():
            await _greet("node9")  # and return the initial value

        await trio.sleep(0.1)
        world.inflict("delay-message", "client", "node1", amount=300)
        world.inflict("duplicate-message", "client", "node2", amount=100)
        world.inflict("drop-message", "client", "node3")
        await client.run(history.record, write, "first")
        await replicas["node4"].run(_send, "to myself", "node4")
        crash = world.inflict("kill", "node5")
        await client.run(_greet, "node5")
        await trio.sleep(0.5)
        crash.heal()
        await trio.sleep(0.1)
        world.inflict("pause", "node6")
        await client.run(_send, "unread", "node6")
        await trio.sleep(0.1)
        await client.run(history.record, read)
        history.check("register")

    result = run_test(test, WorldConfig(members=0, clients=0, limit=60), read_plan("1"), records_calls=True)
    assert "linearizability" in str(result.error), result.error
    return result


def two_leaders(names: Sequence[str], texts: Sequence[str]) -> SimulationResult:
    """Return a real run in which the first host sends texts to the second. Then an invariant fails."""
    sender, receiver, *_ = names

    async def test(world):
        states = {name: {"leads": name == sender, "motto": texts[0]} for name in names}

        async def node(name):
            tercet.expose(states[name])
            with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
                await sock.bind(("0.0.0.0", PORT))
                while await sock.recv(10_000) != texts[-1].encode():
                    pass
                states[name]["leads"] = True
                await trio.sleep_forever()

        @world.always
        def one_leader(states):
            leaders = sum(state.leads for state in states.values())
            assert leaders <= 1, f"assert {leaders} <= 1"

        hosts = {name: world.host(name, node, name) for name in names}
        await trio.sleep(0.1)
        for text in texts:
            await hosts[sender].run(_send, text, receiver)

    return run_test(test, WorldConfig(members=0, clients=0, limit=60), read_plan("1"), records_calls=True)
