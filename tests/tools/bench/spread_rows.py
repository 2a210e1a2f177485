"""Measure ``Client.spread`` over a large table, on three processes that embed members."""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import Any, Final

import click
import trio

import tercet

from .nodes import MEMBERS, TIMEOUT_SECONDS, Node, embed_member, open_cluster, serve_calls

_FEW_ROWS: Final = 10
_BATCH_ROWS: Final = 500
_LATENCY_SAMPLES: Final = 100
_SETTLE_SECONDS: Final = 8.0  # a node gets its full share after one TTL


class Work(tercet.StateMachine):
    rows: tercet.Table[int, None]

    @tercet.command
    def insert(self, start: int, stop: int) -> None:
        self.rows.update(dict.fromkeys(range(start, stop)))

    @tercet.command
    def delete(self, start: int, stop: int) -> None:
        for key in range(start, stop):
            del self.rows[key]


class _Node:
    def __init__(self, db: tercet.Client, block: AsyncExitStack) -> None:
        self._db = db
        self._block = block
        self._started_at: dict[int, float] = {}  # of the running tasks
        self._starts = 0

    async def _task(self, key: int, held: tercet.LockHandle) -> None:
        self._started_at[key] = time.monotonic()
        self._starts += 1
        try:
            await trio.sleep_forever()
        finally:
            del self._started_at[key]

    async def enter(self) -> None:
        await self._block.enter_async_context(self._db.spread("work", Work.rows, self._task))

    async def leave(self) -> float:
        """Exit the block, and return the CPU seconds that this took."""
        before = time.process_time()
        await self._block.aclose()
        return time.process_time() - before

    async def change(self, command: str, start: int, stop: int) -> tuple[float, float]:
        """Insert or delete a range of rows. Return when that began, and its seconds."""
        began = time.monotonic()
        for first in range(start, stop, _BATCH_ROWS):
            await self._db.call(f"work.{command}", first, min(first + _BATCH_ROWS, stop))
        return began, time.monotonic() - began

    async def started_at(self, key: int) -> float:
        return self._started_at.get(key, 0.0)

    async def running(self) -> int:
        return len(self._started_at)

    async def starts(self) -> int:
        return self._starts

    async def cpu_seconds(self) -> float:
        return time.process_time()

    async def storage(self) -> tuple[int, int]:
        status = await self._db.status()
        return status.db_size, status.header.revision


async def _serve() -> None:
    async with embed_member(Work, sys.argv[1:]) as db, AsyncExitStack() as block:
        await serve_calls(_Node(db, block))


class _Cluster:
    def __init__(self, nodes: list[Node]) -> None:
        self._nodes = nodes

    def call(self, number: int, method: str, *arguments: object) -> Any:
        return self._nodes[number].call(method, *arguments)

    def total(self, method: str, *arguments: object) -> Any:
        return sum(node.call(method, *arguments) for node in self._nodes)

    def wait_for_tasks(self, count: int) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while (running := self.total("running")) != count:
            if time.monotonic() > deadline:
                raise click.ClickException(f"{running} tasks are running instead of {count}")
            time.sleep(0.02)

    def idle_cpu_ms(self, seconds: float) -> float:
        """Return the CPU time of all nodes per second."""
        time.sleep(_SETTLE_SECONDS)
        before: float = self.total("cpu_seconds")
        time.sleep(seconds)
        after: float = self.total("cpu_seconds")
        return (after - before) / seconds * 1000

    def latencies_ms(self, rows: int) -> tuple[float, float]:
        """Return the medians from the start of a command to its return, and to the start of its task."""
        commands = []
        starts = []
        for key in range(rows, rows + _LATENCY_SAMPLES):
            began, seconds = self.call(key % MEMBERS, "change", "insert", key, key + 1)
            time.sleep(0.03)  # the requests below would compete with the start
            self.wait_for_tasks(key + 1)
            commands.append(seconds * 1000)
            starts.append((self.total("started_at", key) - began) * 1000)
        self.call(0, "change", "delete", rows, rows + _LATENCY_SAMPLES)
        return statistics.median(commands), statistics.median(starts)

    def churn(self, rows: int, count: int, *, has_block: bool) -> str:
        """Insert and delete ``count`` further rows, each of which gets a task. Describe the database."""
        time.sleep(1)  # the backend commits in the background
        size_before, revision_before = self.call(0, "storage")
        for start in range(rows, rows + count, _BATCH_ROWS):
            self.call(0, "change", "insert", start, start + _BATCH_ROWS)
            self.wait_for_tasks(rows + _BATCH_ROWS if has_block else 0)
            self.call(0, "change", "delete", start, start + _BATCH_ROWS)
            self.wait_for_tasks(rows if has_block else 0)
        time.sleep(1)
        size, revision = self.call(0, "storage")
        return f"{size_before:,} -> {size:,} bytes, {revision - revision_before} new revisions"


@contextmanager
def _open_cluster() -> Iterator[_Cluster]:
    with open_cluster(__name__) as nodes:
        yield _Cluster(nodes)


@click.command()
@click.option("--rows", default=10_000, show_default=True, type=click.IntRange(_FEW_ROWS),
              help="Rows that exist throughout.")  # fmt: skip
@click.option("--churn", default=100_000, show_default=True, type=click.IntRange(0),
              help="Further rows that are inserted and deleted; 0 skips this.")  # fmt: skip
@click.option("--seconds", default=20.0, show_default=True, type=click.FloatRange(1),
              help="Duration of each idle period.")  # fmt: skip
def main(rows: int, churn: int, seconds: float) -> None:
    """Measure the idle cost, the start latency and the storage of one task for each row. Use an idle host."""
    with _open_cluster() as cluster:
        cluster.call(0, "change", "insert", 0, _FEW_ROWS)
        for number in range(MEMBERS):
            cluster.call(number, "enter")
        cluster.wait_for_tasks(_FEW_ROWS)
        few = cluster.idle_cpu_ms(seconds)
        cluster.call(0, "change", "insert", _FEW_ROWS, rows)
        cluster.wait_for_tasks(rows)
        many = cluster.idle_cpu_ms(seconds)
        click.echo(f"idle CPU: {many:.1f} ms/s, with {_FEW_ROWS} rows {few:.1f} ms/s, ratio {many / few:.2f}")
        command, start = cluster.latencies_ms(rows)
        click.echo(f"median start: {start:.1f} ms, command {command:.1f} ms, ratio {start / command:.2f}")
        if churn:
            click.echo(f"database with the block: {cluster.churn(rows, churn, has_block=True)}")
        cluster.wait_for_tasks(rows)
        share = cluster.call(0, "running")
        starts_before = cluster.total("starts")
        began = time.monotonic()
        cpu_seconds = cluster.call(0, "leave")
        cluster.wait_for_tasks(rows)
        click.echo(
            f"a node leaves: it ends {share:,} tasks in {cpu_seconds:.2f} CPU s, and the others start "
            f"{cluster.total('starts') - starts_before:,} within {time.monotonic() - began:.2f} s"
        )
    if churn:
        with _open_cluster() as cluster:
            cluster.call(0, "change", "insert", 0, rows)
            click.echo(f"database without the block: {cluster.churn(rows, churn, has_block=False)}")


if __name__ == "__main__":
    trio.run(_serve)
