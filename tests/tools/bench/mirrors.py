"""Measure many mirrors of one table on three real members: when idle, in an overload and in a failover."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from statistics import median
from typing import Any, Final

import click
import trio

import tercet

from .nodes import Node, serve_calls
from tests.tools.cpu_time import cpu_seconds

_MODULE: Final = "tests.tools.bench.mirrors"
_FILL_ROWS: Final = 5000
_IDLE_MIRRORS: Final = 14


@dataclass
class Flag:
    is_on: bool
    version: int


class Flags(tercet.StateMachine):
    flags: tercet.Table[tuple[str, int], Flag]

    @tercet.command
    def put(self, start: int, stop: int, step: int, version: int) -> None:
        for number in range(start, stop, step):
            self.flags["acme", number] = Flag(True, version)

    @tercet.query
    def total(self, count: int) -> int:
        return sum(flag.version for flag in self.flags.values(stop=("acme", count)))


class _Readers:
    """The clients of one process, each with a mirror."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._clients: list[tercet.Client] = []
        self._reads: Counter[str] = Counter()

    async def open(self, endpoints: str, count: int, max_age: float) -> None:
        urls = endpoints.split(",")
        async with trio.open_nursery() as loading:
            for number in range(count):
                first = number % len(urls)
                client = tercet.connect(*urls[first:], *urls[:first], secret=False)
                self._clients.append(client)
                loading.start_soon(self._nursery.start, self._read, client, max_age)

    async def _read(self, db: tercet.Client, max_age: float, task_status: trio.TaskStatus[None]) -> None:
        async with db, db.mirror(Flags.flags, max_age=max_age) as flags:
            task_status.started()
            while True:
                self._reads["stale" if flags.age > max_age else "fresh"] += 1
                await trio.sleep(0.2)

    async def counts(self) -> dict[str, int]:
        texts = "".join([await db.metrics() for db in self._clients])
        reloads = re.findall(r"^tercet_mirror_reloads_total{.*} (\S+)$", texts, re.MULTILINE)
        return {**self._reads, "reloads": round(sum(map(float, reloads)))}


async def _serve() -> None:
    async with trio.open_nursery() as nursery:
        await serve_calls(_Readers(nursery))


def _members_cpu(cluster: tercet.LocalCluster) -> float:
    return sum(cpu_seconds(cluster._processes.pid(name)) for name in cluster.members)


def _measure_idle(cluster: tercet.LocalCluster, seconds: float) -> None:
    with ExitStack() as stack:
        Node(stack, _MODULE).call("open", cluster.endpoints, _IDLE_MIRRORS, 5)
        idle = _idle_share(cluster, seconds)
    without = _idle_share(cluster, seconds)
    click.echo(
        f"idle members: {without:.1%} of a core; with {_IDLE_MIRRORS} mirrors {idle:.1%}, "
        f"ratio {idle / without:.2f}"
    )


def _idle_share(cluster: tercet.LocalCluster, seconds: float) -> float:
    """Return the members' share of a core. The median leaves out their periodic check of all rows."""
    period = seconds / 5
    shares = []
    for _ in range(5):
        before = _members_cpu(cluster)
        time.sleep(period)
        shares.append((_members_cpu(cluster) - before) / period)
    return median(shares)


async def _load(endpoints: str, seconds: float, callers: int, call: Callable[..., Any]) -> int:
    """Return how many calls have succeeded in ``seconds``."""
    count = 0

    async def repeat(db: tercet.Client) -> None:
        nonlocal count
        while True:
            with suppress(tercet.TercetError):
                await call(db, count)
                count += 1

    async def run_client(url: str) -> None:
        async with tercet.connect(url, secret=False) as db, trio.open_nursery() as nursery:
            for _ in range(callers):
                nursery.start_soon(repeat, db)

    with trio.move_on_after(seconds):
        async with trio.open_nursery() as clients:
            for url in endpoints.split(","):
                clients.start_soon(run_client, url)
    return count


def _stress(cluster: tercet.LocalCluster, rows: int, mirrors: int, max_age: float, seconds: float) -> None:
    step = max(rows // 1000, 1)

    async def write(db: tercet.Client, count: int) -> None:
        await db.call(Flags.put, count % step, rows, step, count)

    async def scan(db: tercet.Client, _count: int) -> None:
        await db.call(Flags.total, 5000)

    def freeze_leader() -> None:
        fault = cluster.pause(cluster.leader)
        time.sleep(seconds)
        fault.heal()

    loads: dict[str, Callable[[], object]] = {
        "commands of 1,000 scattered rows": lambda: trio.run(_load, cluster.endpoints, seconds, 1, write),
        "queries of 5,000 rows, 60 callers": lambda: trio.run(_load, cluster.endpoints, seconds, 20, scan),
    }
    for name, load in loads.items():
        click.echo(f"without mirrors, {name}: {load()} calls")
    with ExitStack() as stack:
        nodes = [Node(stack, _MODULE), Node(stack, _MODULE)]

        def start() -> None:
            for number, node in enumerate(nodes):
                node.call("open", cluster.endpoints, (mirrors + number) // 2, max_age)

        def rest() -> None:
            time.sleep(seconds / 2)

        before: Counter[str] = Counter()
        phases = [("start", start), *loads.items(), ("rest", rest), ("frozen leader", freeze_leader)]
        for name, phase in [*phases, ("rest", rest)]:
            calls = phase()
            totals = sum((Counter(node.call("counts")) for node in nodes), Counter[str]())
            added = totals - before
            before = totals
            stale = added["stale"] / max(added["stale"] + added["fresh"], 1)
            outcome = f"{added['reloads']} reloads, {stale:.0%} of reads too old"
            click.echo(f"{name}: {outcome}" + (f", {calls} calls" if calls else ""))


@click.command()
@click.option(
    "--rows", default=100_000, show_default=True, type=click.IntRange(10), help="Rows of the table."
)
@click.option("--stress", default=0, type=click.IntRange(0), help="Put this many mirrors under load instead.")
@click.option("--max-age", default=5.0, show_default=True, help="The limit of those mirrors, in seconds.")
@click.option("--seconds", default=15.0, show_default=True, type=click.FloatRange(1),
              help="Duration of each phase.")  # fmt: skip
def main(rows: int, stress: int, max_age: float, seconds: float) -> None:
    """Measure the cost of idle mirrors, or count reloads under load. Use an idle host."""
    with (
        tercet.LocalCluster(flags=["--machine", f"{_MODULE}:Flags"]) as cluster,
        tercet.connect_sync(cluster.endpoints, secret=False, timeout=60) as db,
    ):
        for start in range(0, rows, _FILL_ROWS):
            db.call(Flags.put, start, min(start + _FILL_ROWS, rows), 1, 0)
        if stress:
            _stress(cluster, rows, stress, max_age, seconds)
        else:
            _measure_idle(cluster, seconds)


if __name__ == "__main__":
    trio.run(_serve)
