"""Systems in blocking code, with UDP or without a network."""

from __future__ import annotations

import itertools
import json
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio

import tercet

from .files import Log, replace_file


def serve(handle: Callable[..., object]) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("0.0.0.0", 53))
        while True:
            data, address = udp.recvfrom(9000)
            udp.sendto(json.dumps([socket.gethostname(), handle(*json.loads(data))]).encode(), address)


def call(hosts: list[str], needed: int, *request: object, tries: int = 3) -> list[Any]:
    """Return the first ``needed`` responses. Raises ``TimeoutError``."""
    responses: dict[str, Any] = {}
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(0.1)
        for _ in range(tries):
            for host in hosts:
                udp.sendto(json.dumps(request).encode(), (host, 53))
            with suppress(TimeoutError):
                while len(responses) < needed:
                    responses.update([json.loads(udp.recv(9000))])
                return list(responses.values())
    raise TimeoutError


async def quorum_register_over_udp(world: tercet.SimulatedWorld, fixed: bool) -> None:
    """One writer and a single reader, which retry their datagrams."""
    history, values, names = tercet.History(), itertools.count(1), ["r1", "r2", "r3"]

    def replica() -> None:
        log = Log("log")

        def handle(*value: int) -> int:
            if value and value[0] > max(log.records, default=0):
                log.append(value[0])
                log.sync()
            return int(max(log.records, default=0))

        serve(handle)

    def write(value: int) -> None:
        call(names, 2, value)

    def read() -> int | None:
        value = max(call(names, 2))
        if fixed:
            write(value)
        return value or None

    def client(is_writer: bool) -> None:
        for _ in range(4 if is_writer else 10):
            with suppress(OSError):
                history.record_blocking(write, next(values)) if is_writer else history.record_blocking(read)
            time.sleep(0.5 if is_writer else 0.2)

    for name in names:
        world.host(name, replica)
    await trio.sleep(0.1)
    for program in [world.host(name).start(client, name == "writer") for name in ("writer", "reader")]:
        await program.wait()
    history.check("register")


async def checkpoints(world: tercet.SimulatedWorld, *, sync_file: bool, sync_directory: bool) -> None:
    """A job saves its progress, and checks at each start that it resumes from its last checkpoint."""
    saved = [0]

    def job() -> None:
        text = Path("progress").read_bytes() if Path("progress").exists() else b"0"
        assert text.isdigit(), f"the checkpoint is corrupt: {text!r}"
        assert int(text) >= saved[-1], f"step {saved[-1]} was saved, but the job resumes from {text!r}"
        for step in range(int(text) + 1, 6):
            time.sleep(2)
            replace_file("progress", b"%d" % step, sync_file=sync_file, sync_directory=sync_directory)
            saved.append(step)

    await world.host("job").run(job)


async def rename_without_any_fsync(world: tercet.SimulatedWorld, fixed: bool) -> None:
    await checkpoints(world, sync_file=fixed, sync_directory=fixed)


async def rename_without_fsync_of_the_file(world: tercet.SimulatedWorld, fixed: bool) -> None:
    await checkpoints(world, sync_file=fixed, sync_directory=True)


async def rename_without_fsync_of_the_directory(world: tercet.SimulatedWorld, fixed: bool) -> None:
    await checkpoints(world, sync_file=True, sync_directory=fixed)


async def rename_just_before_fsync(world: tercet.SimulatedWorld, fixed: bool) -> None:
    """The file is synced only after the rename, so a crash in between can leave it empty."""

    def job() -> None:
        assert not Path("state").exists() or Path("state").read_bytes() == b"ok", "the file is corrupt"
        for _ in range(3):
            time.sleep(1)
            replace_file("state", b"ok", sync_file=fixed, sync_directory=False)
            with open("state", "rb") as file:
                os.fsync(file.fileno())

    await world.host("job").run(job)


async def ack_of_a_ticket_before_fsync(world: tercet.SimulatedWorld, fixed: bool) -> None:
    """A server issues increasing numbers, and syncs its log only at every fourth one."""
    tickets: list[int] = []

    def server() -> None:
        log = Log("log")

        def handle() -> int:
            log.append(len(log.records))
            if fixed or len(log.records) % 4 == 0:
                log.sync()
            return len(log.records)

        serve(handle)

    def client() -> None:
        for _ in range(10):
            time.sleep(0.03)
            with suppress(OSError):
                tickets.extend(call(["tickets"], 1))

    world.host("tickets", server)
    await world.host("client").run(client)
    assert len(tickets) == len(set(tickets)), f"a ticket was issued twice: {tickets}"
