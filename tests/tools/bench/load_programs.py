"""The small programs that ``python -m tests.tools loads`` measures in the simulator.

Earlier builds run this file too, so it imports nothing from ``tests``, and the loads use only the public API.
``python -P FILE`` reads one JSON list of the arguments of ``_report`` per line, and prints each result.
"""

from __future__ import annotations

import json
import multiprocessing
import random
import resource
import signal
import statistics
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import trio

import tercet

#: A load with few tasks repeats its operation until it has this many latencies.
_SAMPLES: Final = 120
# RFC 9113, sections 3.4, 4.1 and 6.1.
_PREFACE_BYTES: Final = 24
_FRAME_HEADER_BYTES: Final = 9
_DATA_FRAME: Final = 0


@dataclass
class Added:
    number: int


class Counts(tercet.StateMachine):
    counts: tercet.Table[int, int]
    events = (Added,)

    @tercet.command
    def add(self, number: int) -> None:
        self.counts[number] = self.counts.get(number, 0) + 1

    @tercet.command
    def announce(self, number: int) -> None:
        self.emit(Added(number))

    @tercet.query
    def count(self, number: int) -> int:
        return self.counts.get(number, 0)


class Quiet(tercet.StateMachine):
    events = (Added,)

    @tercet.command
    def announce(self, number: int) -> None:
        self.emit(Added(number))


class Relay:
    """Forwards connections to the member and counts requests, since a simulated member has no /metrics.

    A request is an HTTP/2 DATA frame with a payload: a call, a batch, or a message on a stream.
    """

    PORT: Final = 12379
    ENDPOINT: Final = f"127.0.0.1:{PORT}"

    def __init__(self) -> None:
        self.requests = 0

    async def serve(self, client: trio.SocketStream) -> None:
        async with await trio.open_tcp_stream("n1", 2379) as member, trio.open_nursery() as nursery:
            nursery.start_soon(self._forward_responses, member, client)
            with suppress(trio.BrokenResourceError):
                await self._forward_requests(client, member)
            nursery.cancel_scope.cancel()

    async def _forward_responses(self, member: trio.SocketStream, client: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in member:
                await client.send_all(data)
            await client.send_eof()

    async def _forward_requests(self, client: trio.SocketStream, member: trio.SocketStream) -> None:
        received = bytearray()
        frame_start = _PREFACE_BYTES
        async for data in client:
            received += data
            while frame_start + _FRAME_HEADER_BYTES <= len(received):
                length = int.from_bytes(received[frame_start : frame_start + 3])
                if received[frame_start + 3] == _DATA_FRAME and length > 0:
                    self.requests += 1
                frame_start += _FRAME_HEADER_BYTES + length
            await member.send_all(data)


@dataclass
class Run:
    """One load with one number of tasks, and what it has measured."""

    world: tercet.SimulatedWorld
    relay: Relay
    db: tercet.Client
    #: Its tasks are cancelled when the load returns.
    background: trio.Nursery
    rng: random.Random
    tasks: int
    latencies: list[float] = field(default_factory=list)
    failures: int = 0
    requests: int = 0
    #: By the number of an operation that ends in another task, such as a worker.
    arrivals: dict[int, trio.Event] = field(default_factory=lambda: defaultdict(trio.Event))

    @asynccontextmanager
    async def _counting_requests(self) -> AsyncIterator[trio.Nursery]:
        await trio.sleep(1)  # background tasks begin to wait
        before = self.relay.requests
        async with trio.open_nursery() as nursery:
            yield nursery
        self.requests = self.relay.requests - before

    async def _time(self, operation: Callable[[int], Awaitable[object]], number: int) -> None:
        started_at = self.world.now
        try:
            with trio.fail_after(60):
                await operation(number)
        except* (tercet.TercetError, trio.TooSlowError):
            self.failures += 1
        self.latencies.append(self.world.now - started_at)

    async def in_each_task(self, operation: Callable[[int], Awaitable[object]], scale: int = 1) -> None:
        """Measure a closed loop with ``scale`` times the samples. ``number % tasks`` identifies the task."""

        async def repeat(task: int) -> None:
            for turn in range(max(1, scale * _SAMPLES // self.tasks)):
                await self._time(operation, turn * self.tasks + task)

        async with self._counting_requests() as nursery:
            for task in range(self.tasks):
                nursery.start_soon(repeat, task)

    async def at_rate(self, operation: Callable[[int], Awaitable[object]], rate: float, count: int) -> None:
        """Measure an open loop, with Poisson arrivals of ``rate`` operations per second."""
        pauses = [self.rng.expovariate(rate) for _ in range(count)]
        async with self._counting_requests() as nursery:
            for number, pause in enumerate(pauses):
                await trio.sleep(pause)
                nursery.start_soon(self._time, operation, number)

    def start_tasks(self, function: Callable[[int], Awaitable[object]]) -> None:
        """Start ``function(task)`` for each task, in the background. An error counts as a failure."""

        async def count_failure(task: int) -> None:
            try:
                await function(task)
            except* tercet.TercetError:
                self.failures += 1

        for task in range(self.tasks):
            self.background.start_soon(count_failure, task)


async def _put(run: Run) -> None:
    await run.in_each_task(lambda number: run.db.put(f"keys/{number}", "value"))


async def _get(run: Run) -> None:
    await run.db.put("key", "value")
    await run.in_each_task(lambda _: run.db.get("key"))


async def _txn(run: Run) -> None:
    async def create(number: int) -> None:
        key = tercet.Key(f"keys/{number}")
        await run.db.txn(when=[key.missing], then=[key.put("value")])

    await run.in_each_task(create)


async def _transfer(db: tercet.Client, rng: random.Random) -> None:
    payer, payee = (f"accounts/{account}" for account in rng.sample(range(10), 2))

    async def move(txn: tercet.Transaction) -> None:
        txn.put(payer, str(int(await txn.get(payer) or 0) - 1))
        txn.put(payee, str(int(await txn.get(payee) or 0) + 1))

    await db.transaction(move)


async def _transfers(run: Run) -> None:
    await run.in_each_task(lambda _: _transfer(run.db, run.rng), scale=1 if run.tasks == 1 else 5)


async def _steady_transfers(run: Run) -> None:
    """Three clients start one transfer for each task, at a rate at which about two overlap."""
    async with tercet.connect(Relay.ENDPOINT) as second, tercet.connect(Relay.ENDPOINT) as third:
        clients = (run.db, second, third)
        await run.at_rate(lambda number: _transfer(clients[number % 3], run.rng), 400, run.tasks)


async def _watch(run: Run) -> None:
    """Each task watches its own key. An operation lasts from a put to its event."""

    async def follow(task: int) -> None:
        async for event in run.db.watch(f"keys/{task}", since=1):
            run.arrivals[int(event.value or 0)].set()

    async def change(number: int) -> None:
        await run.db.put(f"keys/{number % run.tasks}", str(number))
        await run.arrivals[number].wait()

    run.start_tasks(follow)
    await run.in_each_task(change)


async def _block(open_block: Callable[[Run, int], Any], run: Run) -> None:
    """An operation enters a block, works for 1 ms, and exits."""

    async def hold(number: int) -> None:
        async with open_block(run, number):
            await trio.sleep(0.001)

    await run.in_each_task(hold)


async def _work(run: Run, db: tercet.Client, task: int) -> None:
    while True:
        async with db.queue("jobs").take(ttl=30) as job:
            run.arrivals[int(job.value)].set()


async def _submit(run: Run, number: int) -> None:
    await run.db.queue("jobs").put(str(number))
    await run.arrivals[number].wait()


async def _queue(run: Run) -> None:
    """There are as many workers as producers. An operation lasts until a worker has the job."""
    run.start_tasks(partial(_work, run, run.db))
    await run.in_each_task(partial(_submit, run))


async def _idle_workers(run: Run) -> None:
    run.start_tasks(partial(_work, run, run.db))
    await run.at_rate(partial(_submit, run), 10, _SAMPLES // 2)


async def _dead_workers(run: Run) -> None:
    async def serve() -> None:
        async with tercet.connect() as db, trio.open_nursery() as nursery:
            for task in range(16):
                nursery.start_soon(_work, run, db, task)

    run.world.host("workers", serve)
    await trio.sleep(1)
    run.world.inflict("kill", "workers")
    await _idle_workers(run)


async def _command(run: Run) -> None:
    await run.in_each_task(lambda number: run.db.call(Counts.add, number))


async def _keyed_command(run: Run) -> None:
    await run.in_each_task(lambda number: run.db.call(Counts.add, number, idempotency_key=str(number)))


async def _held_command(run: Run) -> None:
    async with run.db.lock("lock") as held:
        await run.in_each_task(lambda number: run.db.call(Counts.add, number, held=held))


async def _query(run: Run) -> None:
    await run.in_each_task(lambda number: run.db.call(Counts.count, number))


async def _subscriptions(run: Run) -> None:
    """Each task subscribes. An operation lasts until its task has the event that the first task causes."""

    async def follow(task: int) -> None:
        async for _, event in run.db.subscribe(Counts, Added, since=0):
            run.arrivals[event.number + task].set()

    async def receive(number: int) -> None:
        if number % run.tasks == 0:
            await run.db.call(Counts.announce, number)
        await run.arrivals[number].wait()

    run.start_tasks(follow)
    await run.in_each_task(receive)
    # The polls that follow the last event belong to its cost.
    before = run.relay.requests
    await trio.sleep(0.1)
    run.requests += run.relay.requests - before


async def _idle_subscriptions(run: Run) -> None:
    """Each task subscribes to a quiet state machine, while one subscriber of another receives events."""

    async def follow(machine: type[tercet.StateMachine], since: int) -> None:
        async for _, event in run.db.subscribe(machine, Added, since=since):
            run.arrivals[event.number].set()

    async def announce(number: int) -> None:
        await run.db.call(Counts.announce, number)
        await run.arrivals[number].wait()

    await run.db.call(Quiet.announce, 0)
    run.background.start_soon(follow, Counts, 0)
    run.start_tasks(lambda _: follow(Quiet, 1))
    await run.at_rate(announce, 50, _SAMPLES)


async def _spread(run: Run) -> None:
    """An operation enters a block with one key for each task, and exits when all tasks have started."""
    keys = [str(task) for task in range(run.tasks)]

    async def serve(number: int, key: str, held: tercet.LockHandle) -> None:
        run.arrivals[number * run.tasks + int(key)].set()
        await trio.sleep_forever()

    async def start_all(number: int) -> None:
        async with run.db.spread(f"block-{number}", keys, serve, number):
            for task in range(run.tasks):
                await run.arrivals[number * run.tasks + task].wait()

    await run.at_rate(start_all, 1, 3)


async def _spread_rows(run: Run) -> None:
    """An operation lasts from the insertion of a row to the start of the row's task."""

    async def serve(number: int, held: tercet.LockHandle) -> None:
        run.arrivals[number].set()
        await trio.sleep_forever()

    async def insert(number: int) -> None:
        await run.db.call(Counts.add, number)
        await run.arrivals[number].wait()

    async with run.db.spread("rows", Counts.counts, serve):
        await run.arrivals[-1].wait()
        await run.in_each_task(insert)


@dataclass(frozen=True)
class Load:
    program: Callable[[Run], Awaitable[None]]
    task_counts: tuple[int, ...] = (1, 30, 1000)


#: With 1,000 tasks, each of these loads would take more than 10 CPU seconds.
_FEWER: Final = (1, 30, 200)

LOADS: Final = {
    "put": Load(_put),
    "get": Load(_get),
    "txn": Load(_txn),
    "transfers": Load(_transfers, task_counts=(1, 30)),
    "transfers-steady": Load(_steady_transfers, task_counts=(1000,)),
    "watch": Load(_watch),
    "lease": Load(partial(_block, lambda run, _: run.db.lease(ttl=30))),
    "lock": Load(partial(_block, lambda run, _: run.db.lock("lock", ttl=30)), _FEWER),
    "semaphore": Load(partial(_block, lambda run, _: run.db.semaphore("slots", 10, ttl=30)), _FEWER),
    "election": Load(
        partial(_block, lambda run, _: run.db.election("primary").campaign("a", ttl=30)), _FEWER
    ),
    "barrier": Load(partial(_block, lambda run, _: run.db.barrier("barrier", run.tasks)), (1, 30, 100)),
    "registry": Load(partial(_block, lambda run, number: run.db.registry("web").register(str(number)))),
    "queue": Load(_queue, _FEWER),
    "queue-idle": Load(_idle_workers, _FEWER),
    "queue-dead": Load(_dead_workers, task_counts=(1, 30)),
    "command": Load(_command),
    "command-keyed": Load(_keyed_command),
    "command-held": Load(_held_command),
    "query": Load(_query),
    "subscribe": Load(_subscriptions),
    "subscribe-idle": Load(_idle_subscriptions),
    "spread": Load(_spread),
    "spread-rows": Load(_spread_rows),
}


def measure(load: str, tasks: int, seed: int) -> dict[str, float]:
    """Run a load on one simulated member. The latencies include those of failed operations."""

    async def scenario(world: tercet.SimulatedWorld) -> Run:
        """Close the client before the relay, which it needs to revoke its leases."""
        relay = Relay()
        async with trio.open_nursery() as relaying:
            await relaying.start(trio.serve_tcp, relay.serve, Relay.PORT)
            async with tercet.connect(Relay.ENDPOINT) as db, trio.open_nursery() as background:
                await db.call(Counts.add, -1)  # connects, and activates the state machine
                run = Run(world, relay, db, background, random.Random(seed), tasks)
                await LOADS[load].program(run)
                background.cancel_scope.cancel()
            relaying.cancel_scope.cancel()
        return run

    # Even without faults, the simulator stalls members at random, which would determine the 99th percentile.
    with (
        patch("tercet.sim.world.user_code._SLOW_RATE", 0),
        patch("tercet.sim.simulation.delayed_checkpoints", nullcontext),
    ):
        run = tercet.SimulatedWorld(seed, members=1, machines=[Counts, Quiet]).run(scenario)
    return {
        "median ms": 1000 * statistics.median(run.latencies),
        "p99 ms": 1000 * statistics.quantiles(run.latencies, n=100, method="inclusive")[-1],
        "requests": run.requests / len(run.latencies),
        "failures": run.failures,
    }


def _report(load: str, tasks: int, seed: int, cpu_seconds: int) -> None:
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_seconds, cpu_seconds))
    print(json.dumps(measure(load, tasks, seed)), flush=True)


def _serve() -> None:
    """Measure each load in a child process, which the kernel kills at its limit of CPU time."""
    # The children inherit the modules that the first run imports.
    measure("get", tasks=30, seed=1)
    for line in sys.stdin:
        child = multiprocessing.get_context("fork").Process(target=_report, args=json.loads(line))
        child.start()
        child.join()
        if child.exitcode != 0:
            print(json.dumps("CPU limit" if child.exitcode == -signal.SIGKILL else "error"), flush=True)


if __name__ == "__main__":
    _serve()
