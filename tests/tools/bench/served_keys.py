"""Measure calls between processes at scale, on real nodes that embed members."""

from __future__ import annotations

import os
import re
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from typing import Any, Final
from urllib.request import urlopen

import click
import trio

import tercet
from tercet.core.remote.shortcuts import SHORTCUT_CALLS
from tercet.jepsen_like.real.port_reservation import HOST, held_ports

from .nodes import TIMEOUT_SECONDS, Node, serve_calls

_MODULE: Final = "tests.tools.bench.served_keys"
#: The keys that are served, moved or found in one measurement.
_SAMPLE: Final = 1000
_ROUNDS: Final = 3
#: The entries or calls that a process has in progress.
_CONCURRENCY: Final = 64
#: Calls share packets only between the same two clients, so each size of a cluster gets the same number.
_CALLS_PER_PAIR: Final = 8
_DEFAULT_TTL: Final = 5
_LONG_TTL: Final = 600  # a busy host must not end a measurement of CPU time


class Agent:
    @tercet.remote
    async def ping(self) -> None:
        pass

    @tercet.remote
    async def wait(self) -> None:
        await trio.sleep_forever()


def _metric(page: str, name: str) -> float:
    return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)", page, re.MULTILINE)))


class _Process:
    """The methods of a node, or of a process with connected clients. A key is a number."""

    def __init__(self, clients: list[tercet.Client], nursery: trio.Nursery) -> None:
        self._clients = clients
        self._nursery = nursery
        self._scopes: dict[int, trio.CancelScope] = {}
        self._lost = 0
        self._longest_wait = 0.0
        nursery.start_soon(self._watch_loop)

    async def _watch_loop(self) -> None:
        while True:
            before = time.thread_time()
            await trio.sleep(0.02)
            self._longest_wait = max(self._longest_wait, time.thread_time() - before)

    async def _serve(self, key: int, ttl: int, task_status: trio.TaskStatus[None]) -> None:
        db = self._clients[key % len(self._clients)]
        has_entered = False
        try:
            with trio.CancelScope() as self._scopes[key]:
                async with db.serve(Agent(), str(key), ttl=ttl):
                    has_entered = True
                    task_status.started()
                    await trio.sleep_forever()
        except tercet.LeaseLost:
            if not has_entered:
                raise
            self._lost += 1
        finally:
            del self._scopes[key]

    async def serve(self, start: int, stop: int, ttl: int) -> None:
        keys = iter(range(start, stop))

        async def enter() -> None:
            for key in keys:
                await self._nursery.start(self._serve, key, ttl)

        async with trio.open_nursery() as nursery:
            for _ in range(_CONCURRENCY):
                nursery.start_soon(enter)

    async def end(self, start: int, stop: int) -> None:
        for key in range(start, stop):
            self._scopes[key].cancel()
        await self.wait_for_end(start, stop)

    async def wait_for_end(self, start: int, stop: int) -> None:
        for key in range(start, stop):
            while key in self._scopes:  # noqa: ASYNC110
                await trio.sleep(0.02)

    async def ping(self, start: int, stop: int, rounds: int = 1, concurrency: int = _CONCURRENCY) -> None:
        """Call each key from each client."""
        keys = range(start, stop)
        calls = ((db, key) for _ in range(rounds) for key in keys for db in self._clients)

        async def call() -> None:
            for db, key in calls:
                await db.at(str(key)).call(Agent.ping)

        async with trio.open_nursery() as nursery:
            for _ in range(concurrency):
                nursery.start_soon(call)

    async def reach(self, key: int) -> None:
        """Call a key from one client after the other. They share one loop, which may be far behind."""
        for db in self._clients:
            while True:
                with suppress(tercet.OutcomeUnknown):
                    await db.at(str(key)).call(Agent.ping)
                    break

    async def open_calls(self, key: int, count: int) -> None:
        for _ in range(count):
            self._nursery.start_soon(self._clients[0].at(str(key)).call, Agent.wait)

    async def is_served(self, key: int) -> bool:
        return bool(await self._clients[0].range(prefix=f"tercet/serve/Agent/{key}/"))

    async def remote_tasks(self) -> float:
        return _metric(await self._clients[0].metrics(), "tercet_remote_tasks")

    async def term(self) -> int:
        return (await self._clients[0].status()).raft_term

    async def lost(self) -> int:
        return self._lost

    async def longest_wait(self) -> float:
        """Return the most CPU seconds for which a task has waited for the loop since the previous call."""
        seconds = self._longest_wait
        self._longest_wait = 0.0
        return seconds

    async def cpu_seconds(self) -> float:
        return time.process_time()

    async def megabytes(self) -> float:
        [kibibytes] = re.findall(r"RssAnon:\s+(\d+)", await trio.Path("/proc/self/status").read_text())
        return int(kibibytes) * 1024 / 1e6

    async def pid(self) -> int:
        return os.getpid()


async def _run(role: str, arguments: list[str]) -> None:
    async with AsyncExitStack() as stack:
        if role == "node":
            name, directory, cluster, endpoint, slack = arguments
            member = tercet.member(
                name, data_dir=directory, initial_cluster=cluster, listen_client_urls=f"http://{endpoint}",
                timeout=TIMEOUT_SECONDS, log_level="error", election_timeout=1000 * int(slack),
            )  # fmt: skip
            clients = [await stack.enter_async_context(member)]
        else:
            connecting = (tercet.connect(endpoint, timeout=TIMEOUT_SECONDS) for endpoint in arguments)
            clients = [await stack.enter_async_context(client) for client in connecting]
        async with trio.open_nursery() as nursery:
            await serve_calls(_Process(clients, nursery))
            os._exit(0)  # the tool has exited


class _Cluster:
    """Nodes, of which the first leads at the start."""

    def __init__(self, stack: ExitStack, size: int, slack: int) -> None:
        self._stack = stack
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="tercet-bench-"))
        addresses = [f"{HOST}:{port}" for port in held_ports(2 * size, stack)]
        cluster = ",".join(f"m{number}=http://{addresses[size + number]}" for number in range(size))
        self._endpoints = {}
        for number, endpoint in enumerate(addresses[:size]):
            name = f"m{number}"
            node = Node(stack, _MODULE, "node", name, f"{directory}/{name}", cluster, endpoint, slack)
            self._endpoints[node] = endpoint
        for node in self._endpoints:
            node.call("term")
        self.nodes = sorted(self._endpoints, key=lambda node: -self.metric(node, "etcd_server_is_leader"))

    def metric(self, node: Node, name: str) -> float:
        with urlopen(f"http://{self._endpoints[node]}/metrics", timeout=TIMEOUT_SECONDS) as response:
            return _metric(response.read().decode(), name)

    def connect(self, nodes: list[Node]) -> Node:
        """Start a process with one client for each item."""
        return Node(self._stack, _MODULE, "clients", *(self._endpoints[node] for node in nodes))


@contextmanager
def _open_cluster(size: int, slack: int) -> Iterator[_Cluster]:
    with ExitStack() as stack:
        yield _Cluster(stack, size, slack)


def _each(nodes: list[Node], method: str, *arguments: object) -> list[Any]:
    return [node.call(method, *arguments) for node in nodes]


def _wait_for(node: Node, expected: object, method: str, *arguments: object) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while node.call(method, *arguments) != expected:
        if time.monotonic() > deadline:
            raise click.ClickException(f"{method}{arguments} has not become {expected}")
        time.sleep(0.2)


def _serve_evenly(nodes: list[Node], start: int, stop: int, ttl: int) -> None:
    bounds = [start + (stop - start) * number // len(nodes) for number in range(len(nodes) + 1)]
    for number, node in enumerate(nodes):
        node.call("serve", bounds[number], bounds[number + 1], ttl)


def _measure_costs(sizes: tuple[int, ...], slack: int) -> None:
    with _open_cluster(3, slack) as cluster:
        first, second, third = nodes = cluster.nodes
        served = 0
        for size in sorted(sizes):
            _serve_evenly(nodes, served, size, _LONG_TTL)
            served = size
            sample = (size, size + _SAMPLE)
            steps: dict[str, list[tuple[Any, ...]]] = {
                "serve": [(second, "serve", *sample, _LONG_TTL)],
                "move": [(third, "serve", *sample, _LONG_TTL), (second, "wait_for_end", *sample)],
                "find and call": [(first, "ping", *sample)],
                "end": [(third, "end", *sample)],
            }
            costs = defaultdict(list)
            for _ in range(_ROUNDS):
                for name, calls in steps.items():
                    before = sum(_each(nodes, "cpu_seconds"))
                    for node, method, *arguments in calls:
                        node.call(method, *arguments)
                    costs[name].append((sum(_each(nodes, "cpu_seconds")) - before) / _SAMPLE * 1e6)
            medians = ", ".join(f"{name} {sorted(each)[_ROUNDS // 2]:.0f}" for name, each in costs.items())
            wait = max(_each(nodes, "longest_wait"))
            memory = max(_each(nodes, "megabytes"))
            click.echo(f"{size:,} keys, CPU µs of all nodes per key: {medians}")
            click.echo(f"  longest wait for a node's loop {wait:.2f} CPU s, largest node {memory:.0f} MB")


@contextmanager
def _disturbance(what: str, nodes: list[Node]) -> Iterator[None]:
    """Report what the body has cost these nodes."""
    term = nodes[0].call("term")
    lost = sum(_each(nodes, "lost"))
    cpu_seconds = sum(_each(nodes, "cpu_seconds"))
    _each(nodes, "longest_wait")
    yield
    click.echo(
        f"{what}: {sum(_each(nodes, 'cpu_seconds')) - cpu_seconds:.1f} CPU s on the nodes, longest wait for "
        f"a loop {max(_each(nodes, 'longest_wait')):.2f} CPU s, {nodes[0].call('term') - term} elections, "
        f"{sum(_each(nodes, 'lost')) - lost} keys lost"
    )


def _measure_deaths(keys: int, clients: int, slack: int) -> None:
    ttl = _DEFAULT_TTL * slack
    with _open_cluster(3, slack) as cluster:
        *survivors, victim = cluster.nodes
        _serve_evenly(survivors, keys, keys + 2, ttl)  # bystanders
        with _disturbance(f"a follower serves {keys:,} keys", cluster.nodes):
            victim.call("serve", 0, keys, ttl)
        callers = cluster.connect([survivors[number % 2] for number in range(clients)])
        with _disturbance(f"{clients} clients load {keys:,} keys", cluster.nodes):
            callers.call("reach", 0)
        loaded_cpu_seconds = callers.call("cpu_seconds")
        with _disturbance(f"a follower with {keys:,} keys dies, and its lease expires", survivors):
            os.kill(victim.call("pid"), signal.SIGKILL)
            _wait_for(survivors[0], False, "is_served", 0)
        with _disturbance("the others serve them again", survivors):
            _serve_evenly(survivors, 0, keys, ttl)
            callers.call("reach", keys - 1)
        cpu_seconds = callers.call("cpu_seconds") - loaded_cpu_seconds
        click.echo(
            f"  each client has spent {cpu_seconds / clients / (2 * keys) * 1e6:.0f} CPU µs per change"
        )
        count = 9000
        callers.call("open_calls", keys, count)
        _wait_for(survivors[0], count, "remote_tasks")
        with _disturbance(f"a caller with {count:,} open calls to the leader dies", survivors):
            os.kill(callers.call("pid"), signal.SIGKILL)
            _wait_for(survivors[0], 0, "remote_tasks")


def _measure_division(size: int, calls: int, slack: int) -> None:
    with _open_cluster(size, slack) as cluster:
        nodes = cluster.nodes
        callees = cluster.connect(nodes)
        callers = cluster.connect(nodes)
        callees.call("serve", 0, size, _LONG_TTL)
        callers.call("ping", 0, size, 2 * SHORTCUT_CALLS)
        rounds = max(1, calls // size**2)
        bytes_before = [cluster.metric(node, "tercet_relay_bytes_total") for node in nodes]
        cpu_before = _each(nodes, "cpu_seconds")
        callers.call("ping", 0, size, rounds, _CALLS_PER_PAIR * size**2)
        cpu = [after - before for before, after in zip(cpu_before, _each(nodes, "cpu_seconds"), strict=True)]
        bytes_after = [cluster.metric(node, "tercet_relay_bytes_total") for node in nodes]
        relayed = [after - before for before, after in zip(bytes_before, bytes_after, strict=True)]
        costs = [seconds / (rounds * size**2) * 1e6 for seconds in cpu]
        click.echo(
            f"{size} nodes, CPU µs per call: leader {costs[0]:.1f}, busiest follower {max(costs[1:]):.1f}, "
            f"all {sum(costs):.1f}; largest share of the relayed bytes {max(relayed) / sum(relayed):.0%}"
        )


@click.command()
@click.option("--part", "parts", multiple=True, type=click.Choice(["costs", "deaths", "division"]),
              help="Measure only this; may be repeated.")  # fmt: skip
@click.option("--size", "sizes", multiple=True, default=(1000, 50_000), show_default=True,
              type=click.IntRange(3), help="Served keys, for the costs; may be repeated.")  # fmt: skip
@click.option("--keys", default=10_000, show_default=True, type=click.IntRange(2),
              help="Keys of the node that dies.")  # fmt: skip
@click.option("--clients", default=50, show_default=True, type=click.IntRange(1),
              help="Callers that follow those keys.")  # fmt: skip
@click.option("--calls", default=30_000, show_default=True, type=click.IntRange(1),
              help="Calls between connected clients, for the division of the relay's work.")  # fmt: skip
@click.option("--slack", default=1, show_default=True, type=click.IntRange(1, 50),
              help="On a busy host, multiply the election timeout and the keys' TTL by this.")  # fmt: skip
def main(
    parts: tuple[str, ...], sizes: tuple[int, ...], keys: int, clients: int, calls: int, slack: int
) -> None:
    """Measure the cost of a served key, the death of a node with many, and how the relay's work divides."""
    if not parts or "costs" in parts:
        _measure_costs(sizes, slack)
    if not parts or "deaths" in parts:
        _measure_deaths(keys, clients, slack)
    if not parts or "division" in parts:
        for size in (3, 5, 9):
            _measure_division(size, calls, slack)


if __name__ == "__main__":
    os.setsid()  # Linux divides the CPU among sessions, so each process gets a share of its own
    trio.run(_run, sys.argv[1], sys.argv[2:])
