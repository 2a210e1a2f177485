"""Systems on Trio. Servers keep their state in objects of the test, so a crash does not lose it."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import trio

import tercet

FAILURES = (OSError, trio.BrokenResourceError, trio.TooSlowError, json.JSONDecodeError)
REPLICAS = ("r1", "r2", "r3")


async def receive_all(stream: trio.SocketStream) -> Any:
    return json.loads(b"".join([part async for part in stream]))


async def serve(handle: Callable[..., Awaitable[object]]) -> None:
    async def connection(stream: trio.SocketStream) -> None:
        with suppress(*FAILURES):
            await stream.send_all(json.dumps(await handle(*await receive_all(stream))).encode())

    await trio.serve_tcp(connection, 80)


async def call(host: str, *request: object, timeout: float = 1.0) -> Any:
    with trio.fail_after(timeout):
        async with await trio.open_tcp_stream(host, 80) as stream:
            await stream.send_all(json.dumps(request).encode())
            await stream.send_eof()
            return await receive_all(stream)


async def start_replicas(world: tercet.SimulatedWorld) -> None:
    async def handle(state: list[Any], *newer: Any) -> list[Any]:
        if newer and newer[0] > state[0]:
            state[:] = newer
        return state

    for name in REPLICAS:
        world.host(name, serve, partial(handle, [0, None]))
    await trio.sleep(0.01)


async def majority(*request: object) -> list[Any]:
    """Send a request to all replicas, and return the first two responses."""
    responses: list[Any] = []

    async def one(name: str) -> None:
        with suppress(*FAILURES):
            responses.append(await call(name, *request))
            if len(responses) == 2:
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for name in REPLICAS:
            nursery.start_soon(one, name)
    if len(responses) < 2:
        raise ConnectionError("no majority")
    return responses


async def quorum_register(
    world: tercet.SimulatedWorld, fixed: bool, rounds: int = 5, pause: float = 0.05
) -> None:
    """One writer and two readers, each on its own host. Reads skip the write-back."""
    history, versions = tercet.History(), iter(range(1, 1000))

    async def write(value: int) -> None:
        await majority(value, value)

    async def read() -> Any:
        newest = max(await majority(), key=lambda state: state[0])
        if fixed:
            await majority(*newest)
        return newest[1]

    async def work(is_writer: bool) -> None:
        for _ in range(rounds):
            with suppress(*FAILURES):
                await (history.record(write, next(versions)) if is_writer else history.record(read))
            await trio.sleep(world.random.random() * pause)

    await start_replicas(world)
    programs = [world.host(name).start(work, name == "w") for name in ("w", "x", "y")]
    for program in programs:
        await program.wait()
    history.check("register")


async def quorum_register_without_pauses(world: tercet.SimulatedWorld, fixed: bool) -> None:
    """The same with three calls per client, in a few milliseconds."""
    await quorum_register(world, fixed, rounds=3, pause=0)


async def quorum_register_in_the_test(world: tercet.SimulatedWorld, fixed: bool) -> None:
    """The test is the only client, and makes one call at a time. It reads from replicas in a fixed order."""
    history = tercet.History()

    async def write(value: int) -> None:
        await majority(value, value)

    async def read() -> Any:
        states = []
        for name in REPLICAS:
            with suppress(*FAILURES):
                states.append(await call(name, timeout=0.2))
            if len(states) == 2:
                newest = max(states, key=lambda state: state[0])
                if fixed:
                    await majority(*newest)
                return newest[1]
        raise ConnectionError("no majority")

    await start_replicas(world)
    for value in (1, 2, 3):
        with suppress(*FAILURES):
            await history.record(write, value)
        for _ in range(3):
            with suppress(*FAILURES):
                await history.record(read)
    history.check("register")


async def primary_with_heartbeats(world: tercet.SimulatedWorld, fixed: bool) -> None:
    """The backup takes over after 2 s without heartbeats. The old primary still serves reads."""
    history, values = tercet.History(), iter(range(1, 1000))
    state: dict[str, Any] = {"a": None, "b": None, "heard": 0.0, "promoted": False}
    lock = {"a": trio.Lock()}

    async def on_primary(*value: int) -> Any:
        async with lock["a"]:
            if value or fixed:
                if await call("b", "primary", *value, timeout=0.3) == "no":
                    return "no"
                state["a"] = value[0] if value else state["a"]
            return state["a"]

    async def on_backup(*request: Any) -> Any:
        if (request[:1] == ("primary",)) == state["promoted"]:
            return "no"
        state["heard"] = trio.current_time()
        state["b"] = next((value for value in request if value != "primary"), state["b"])
        return state["b"]

    async def send_heartbeats() -> None:
        lock["a"] = trio.Lock()
        while True:
            with suppress(*FAILURES):
                await call("b", "primary")
            await trio.sleep(0.5)

    async def watch_primary() -> None:
        while trio.current_time() < state["heard"] + 2:  # noqa: ASYNC110
            await trio.sleep(0.25)
        state["promoted"] = True

    async def work() -> None:
        servers = ["a", "b"]

        async def write(*value: int) -> Any:
            if (result := await call(servers[0], *value, timeout=0.5)) == "no":
                raise ConnectionError("not the primary")
            return result

        async def read() -> Any:
            return await write()

        for _ in range(12):
            try:
                await (
                    history.record(write, next(values))
                    if world.random.random() < 0.4
                    else history.record(read)
                )
            except FAILURES:
                servers.reverse()
            await trio.sleep(0.4)

    world.host("a", serve, on_primary).start(send_heartbeats)
    world.host("b", serve, on_backup).start(watch_primary)
    await trio.sleep(0.01)
    for program in [world.host(name).start(work) for name in ("x", "y")]:
        await program.wait()
    history.check("register")


async def primary_with_a_lease(world: tercet.SimulatedWorld, fixed: bool) -> None:
    """The holder of a 5 s lease increments a counter in a store that ignores fencing tokens."""
    lease, store, results = {"token": 0, "until": 0.0}, {"token": 0, "value": 0}, []

    async def on_lease(released: int | None = None) -> int | None:
        if released is not None:
            lease["until"] *= released != lease["token"]
        elif trio.current_time() >= lease["until"]:
            lease.update(token=lease["token"] + 1, until=trio.current_time() + 5)
            return int(lease["token"])
        return None

    async def on_store(token: int, value: int | None = None) -> int | None:
        if fixed and token < store["token"]:
            return None
        store.update(token=token, value=store["value"] if value is None else value)
        return store["value"]

    async def work() -> None:
        for _ in range(3):
            with suppress(*FAILURES):
                while (token := await call("leases")) is None:  # noqa: ASYNC110
                    await trio.sleep(0.3)
                if (value := await call("store", token)) is not None:
                    await trio.sleep(0.02)
                    results.append(await call("store", token, value + 1))
                await call("leases", token)
            await trio.sleep(0.1)

    world.host("leases", serve, on_lease)
    world.host("store", serve, on_store)
    await trio.sleep(0.01)
    for program in [world.host(name).start(work) for name in ("x", "y")]:
        await program.wait()
    written = [value for value in results if value is not None]
    assert len(written) == len(set(written)), f"an increment was lost: {written}"
