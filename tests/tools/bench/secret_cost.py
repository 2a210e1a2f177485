"""Measure the CPU time of calls, connections and command-line tools with a secret, and without TLS."""

from __future__ import annotations

import asyncio
import resource
import secrets
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, Literal

import click
import trio

import tercet
from tercet.net.real.launch import TERCET, environment, spawn

from .counter import COUNTER_FLAGS, Counter
from tests.support.e2e.processes import CTL, TIMEOUT, free_ports

_CALLS: Final = 500
_CONNECTIONS: Final = 50


class _Cluster:
    """Three nodes on loopback, and the operations of their client."""

    def __init__(self, stack: ExitStack, directory: Path, secret: str | Literal[False]) -> None:
        ports = free_ports(6)
        self._directory = directory
        self._secret = secret
        self._endpoint = f"127.0.0.1:{ports[3]}"
        self._variables = environment() | {"ETCDCTL_ENDPOINTS": self._endpoint}
        if secret:
            self._variables["TERCET_SECRET"] = secret
        peers = ",".join(f"n{number}=127.0.0.1:{ports[number]}" for number in range(3))
        self._members = []
        for number in range(3):
            flags = [
                f"--name=n{number}", f"--peers={peers}", f"--data-dir={directory}/n{number}",
                f"--listen-client-urls=http://127.0.0.1:{ports[3 + number]}", *COUNTER_FLAGS,
            ]  # fmt: skip
            member = spawn([*TERCET, *flags], directory / f"n{number}.log", self._variables)
            stack.callback(member.wait)
            stack.callback(member.kill)
            self._members.append(member)
        self._db = stack.enter_context(tercet.connect_sync(self._endpoint, secret=secret, timeout=TIMEOUT))
        self._db.call(Counter.add, 1)
        # The leader's work differs, so both clusters need it at the same place.
        [first] = [member for member in self._db.members() if member.name == "n0"]
        leader_url = f"--endpoints=127.0.0.1:{ports[3]},127.0.0.1:{ports[4]},127.0.0.1:{ports[5]}"
        variables = {name: value for name, value in self._variables.items() if name != "ETCDCTL_ENDPOINTS"}
        command = [*CTL, leader_url, "move-leader", f"{first.id:x}"]
        subprocess.run(command, env=variables, check=True, capture_output=True)

    def operations(self) -> dict[str, tuple[Callable[[], object], int]]:
        """Return each operation by name, with the number of times that it repeats its unit."""
        run = partial(subprocess.run, env=self._variables, check=True, capture_output=True)
        snapshot = str(self._directory / "snapshot.db")
        return {
            "get": (partial(trio.run, self._call, lambda db: db.get("key")), _CALLS),
            "put": (partial(trio.run, self._call, lambda db: db.put("key", "value")), _CALLS),
            "command": (partial(trio.run, self._call, lambda db: db.call(Counter.add, 1)), _CALLS),
            "command, 64 at once": (partial(trio.run, self._call_concurrently), 64 * _CALLS // 10),
            "connect and get, Trio": (partial(trio.run, self._connect), _CONNECTIONS),
            "connect and get, asyncio": (lambda: asyncio.run(self._connect()), _CONNECTIONS),
            "connect and get, blocking": (self._connect_blocking, _CONNECTIONS),
            "tercetctl get": (partial(run, [*CTL, "get", "key"]), 1),
            "tercetctl snapshot save": (partial(run, [*CTL, "snapshot", "save", snapshot]), 1),
            "tercet top --once": (partial(run, [*TERCET, "top", "--once"]), 1),
            # This comes last, because it enlarges the snapshot.
            "put of 50 kB": (partial(trio.run, self._call, lambda db: db.put("big", bytes(50_000))), _CALLS),
        }

    async def _call(self, call: Callable[[tercet.Client], Awaitable[object]]) -> None:
        async with tercet.connect(self._endpoint, secret=self._secret, timeout=TIMEOUT) as db:
            for _ in range(_CALLS):
                await call(db)

    async def _call_concurrently(self) -> None:
        async def add(db: tercet.Client) -> None:
            for _ in range(_CALLS // 10):
                await db.call(Counter.add, 1)

        async with tercet.connect(self._endpoint, secret=self._secret) as db, trio.open_nursery() as nursery:
            for _ in range(64):
                nursery.start_soon(add, db)

    async def _connect(self) -> None:
        for _ in range(_CONNECTIONS):
            async with tercet.connect(self._endpoint, secret=self._secret) as db:
                await db.get("key")

    def _connect_blocking(self) -> None:
        for _ in range(_CONNECTIONS):
            with tercet.connect_sync(self._endpoint, secret=self._secret) as db:
                db.get("key")

    def cpu_seconds(self) -> float:
        """Return the CPU time so far of the members, of this process, and of the tools that it has run."""
        tools = resource.getrusage(resource.RUSAGE_CHILDREN)
        clocks = ((~member.pid << 3) | 2 for member in self._members)  # see clock_getcpuclockid(3)
        return time.process_time() + tools.ru_utime + tools.ru_stime + sum(map(time.clock_gettime, clocks))


@click.command()
@click.option("--rounds", default=7, show_default=True, type=click.IntRange(1))
def main(rounds: int) -> None:
    """Print the CPU milliseconds of each operation, summed over three nodes and the client. Linux only."""
    with ExitStack() as stack:
        directories = [Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(2)]
        plain = _Cluster(stack, directories[0], secret=False)
        closed = _Cluster(stack, directories[1], secrets.token_hex(32))
        click.echo(f"{'operation':<28}{'plaintext':>10}{'secret':>10}{'ratio':>7}")
        for name in plain.operations():
            samples = [(_measure(plain, name), _measure(closed, name)) for _ in range(rounds)]
            without, with_secret = (median(column) for column in zip(*samples, strict=True))
            ratio = median(second / first for first, second in samples)
            click.echo(f"{name:<28}{without:>10.3f}{with_secret:>10.3f}{ratio:>7.2f}")


def _measure(cluster: _Cluster, name: str) -> float:
    operation, count = cluster.operations()[name]
    before = cluster.cpu_seconds()
    operation()
    return (cluster.cpu_seconds() - before) * 1000 / count
