"""``Client.spread`` on Trio and asyncio: with an embedded member, and against Tercet and etcd 3.4 to 3.7."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import pytest
import trio

import tercet
from tercet.net.client.holding import lease
from tercet.net.client.recipes.spread import pacer, participant

from tests.support.e2e.etcd_servers import cluster_of, etcd_cases
from tests.support.e2e.processes import TIMEOUT
from tests.support.net.client.blocks.member import member_options
from tests.support.net.client.spread import KEYS, PREFIX, Nodes, open_nodes, until

pytestmark = pytest.mark.costly

Scenario = Callable[[Nodes], Awaitable[None]]
Run = Callable[[Scenario], None]
TTL = 600
only_asyncio = pytest.mark.parametrize("library", ["asyncio"])


@pytest.fixture(scope="module", params=["embedded", "tercet", *etcd_cases(in_ci=["etcd37"])])
def open_client(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    folder = tmp_path_factory.mktemp("spread")
    if request.param == "embedded":
        with member_options(folder) as options:
            yield partial(tercet.member, **options)
    else:
        with cluster_of(request.param, folder) as cluster:
            yield partial(tercet.connect, cluster.endpoints, timeout=TIMEOUT)


@pytest.fixture(params=["trio", "asyncio"])
def library(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def run(open_client: Any, library: str, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.setattr(lease, "REVOKE_SECONDS", TIMEOUT)  # a busy host must not make a revocation fail
    monkeypatch.setattr(participant, "PAUSE_SECONDS", 0.005)
    monkeypatch.setattr(participant, "OF_NODES", participant.OF_NODES._replace(first_pause=0.005))
    monkeypatch.setattr(pacer, "PAUSE_SECONDS", 0.005)

    async def main(scenario: Scenario) -> None:
        async with open_client() as db:
            async with open_nodes(db) as nodes:
                await scenario(nodes)
            assert not await db.range(prefix="tercet/spread/")

    return partial(anyio.run, main, backend=library)


def test_successor_starts_after_the_cleanup_with_a_higher_token(run: Run) -> None:
    async def scenario(nodes: Nodes) -> None:
        nodes.cleanup_seconds = 0.03
        await nodes.join("x")
        await nodes.until_shares(x=4)
        await nodes.join("y")
        await nodes.until_shares(x=2, y=2)
        for task in nodes.started:
            assert task.held.lost == (task not in nodes.running)
        nodes.leave("x")
        await nodes.until_shares(y=4)
        for key in KEYS:
            old, new = [task.held for task in nodes.started if task.key == key]
            assert old.revision < new.revision
            await nodes.db.put("result", "new", held=new)
            with pytest.raises(tercet.Conflict):
                await nodes.db.put("result", "old", held=old)

    run(scenario)


def test_sixth_node_takes_a_sixth_of_the_keys_and_no_other_task_restarts(run: Run) -> None:
    async def scenario(nodes: Nodes) -> None:
        keys = [str(number) for number in range(1000)]
        for node in "abcde":
            await nodes.join(node, keys)
        await until(lambda: not any(t.held.lost for t in nodes.running) and nodes.shares() == five_shares)
        nodes.started.clear()
        await nodes.join("f", keys)
        await until(lambda: sorted(nodes.shares().values()) == [166] * 2 + [167] * 4)
        assert [task.node for task in nodes.started] == ["f"] * 166
        assert len({row.lease for row in await nodes.db.range(prefix=PREFIX)}) == 6

    five_shares = dict.fromkeys("abcde", 200)
    run(scenario)


def test_keys_run_on_nodes_that_list_them_and_an_observer_follows(run: Run) -> None:
    async def scenario(nodes: Nodes) -> None:
        work = await nodes.join("observer", [])
        changes = work.changes()

        async def expect(names: list[str], **owners: str) -> None:
            expected = tercet.Placement(["observer", *names], owners)
            with anyio.fail_after(TIMEOUT):
                while await anext(changes) != expected:
                    pass
            assert await work.placement() == expected
            await until(lambda: {task.key: task.node for task in nodes.running} == owners)

        await expect([])
        await nodes.join("old", ["a", "b"])
        await nodes.until_shares(old=2)
        await nodes.join("new", ["b", "c"])
        await expect(["old", "new"], a="old", b="old", c="new")
        nodes.leave("old")
        await expect(["new"], b="new", c="new")

    run(scenario)


def test_task_starts_again_after_an_operator_has_changed_its_rows(run: Run) -> None:
    async def scenario(nodes: Nodes) -> None:
        db = nodes.db
        await nodes.join("x", ["a"])
        await nodes.until_shares(x=1)
        for change in (
            partial(db.delete, f"{PREFIX}owners/a"),
            partial(db.put, f"{PREFIX}owners/a", "nobody"),
            partial(db.delete, prefix=f"{PREFIX}nodes/"),
            partial(db.delete, prefix=PREFIX),
        ):
            old = nodes.started.pop()
            await change()
            await until(lambda: nodes.started)
            assert old.held.lost
            assert nodes.started[0].held.revision > old.held.revision

    run(scenario)


def test_task_that_ends_is_reported_and_restarted_alone(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    starts: list[str] = []

    async def task(key: str, held: tercet.LockHandle) -> None:
        starts.append(key)
        if key == "raises":
            raise ZeroDivisionError
        if key == "stays":
            try:
                await anyio.sleep_forever()
            finally:
                raise LookupError(held.lost)

    async def scenario(nodes: Nodes) -> None:
        async with nodes.db.spread("work", ["raises", "returns", "stays"], task, ttl=TTL):
            await until(lambda: min(starts.count("raises"), starts.count("returns")) >= 3)

    run(scenario)
    assert starts.count("stays") == 1
    errors = {repr(record.exc_info[1]) for record in caplog.records if record.exc_info}
    assert errors == {"ZeroDivisionError()", "LookupError(True)"}
    assert "the task of 'returns' in spread 'work' has returned, and starts again" in caplog.messages


def test_any_callable_gets_its_arguments_and_context_unchanged(run: Run) -> None:
    variable = ContextVar[str]("variable")
    calls: list[tuple[object, ...]] = []

    class Service:
        async def __call__(self, *arguments: object) -> None:
            calls.append((*arguments[:-1], variable.get(), threading.current_thread()))
            await anyio.sleep_forever()

    async def scenario(nodes: Nodes) -> None:
        service = Service()
        arguments = (nodes.db, service, scenario)
        variable.set("inherited")
        tasks: list[Any] = [service, service.__call__, partial(service), lambda *given: service(*given[:])]
        for task in tasks:
            async with nodes.db.spread("work", iter(["a"]), task, *arguments, ttl=TTL):
                await until(lambda: calls)
            assert calls.pop() == (*arguments, "a", "inherited", threading.current_thread())

    run(scenario)


def test_block_waits_for_a_thread_that_tests_its_handle(run: Run) -> None:
    steps: list[str] = []
    has_exited = threading.Event()

    def compute(held: tercet.LockHandle) -> None:
        steps.append("started")
        while not held.lost:
            has_exited.wait(0.001)
        steps.append("abandoned" if has_exited.wait(0.05) else "ended")

    async def task(key: str, held: tercet.LockHandle) -> None:
        await anyio.to_thread.run_sync(compute, held)

    async def scenario(nodes: Nodes) -> None:
        async with nodes.db.spread("work", ["a"], task, ttl=TTL):
            await until(lambda: steps)
        has_exited.set()
        assert steps == ["started", "ended"]

    run(scenario)


@only_asyncio
def test_cleanup_on_asyncio_can_write_without_a_shield(run: Run) -> None:
    async def task(nodes: Nodes, key: str, held: tercet.LockHandle) -> None:
        try:
            await nodes.run("x", key, held)
        finally:
            await nodes.db.put("checkpoint", "saved", held=held)

    async def scenario(nodes: Nodes) -> None:
        async with nodes.db.spread("work", ["a"], task, nodes, ttl=TTL):
            await nodes.until_shares(x=1)
        assert await nodes.db.get("checkpoint") == "saved"

    run(scenario)


@only_asyncio
def test_asyncio_task_restarts_after_a_foreign_or_an_ignored_cancellation(run: Run) -> None:
    tasks: list[Any] = []

    async def task(key: str, held: tercet.LockHandle) -> None:
        tasks.append(asyncio.current_task())
        if len(tasks) == 2:
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        await asyncio.Event().wait()

    async def scenario(nodes: Nodes) -> None:
        async with nodes.db.spread("work", ["a"], task, ttl=TTL):
            await until(lambda: tasks)
            tasks[0].cancel()
            await until(lambda: len(tasks) == 2)
            await nodes.db.delete(f"{PREFIX}owners/a")
            await until(lambda: len(tasks) == 3)

    run(scenario)


def test_invalid_input_is_rejected_before_any_write(run: Run) -> None:
    cases: list[tuple[dict[str, Any], type[Exception], str]] = [
        ({"keys": "ab"}, TypeError, "keys must be a list of strings"),
        ({"keys": 3}, TypeError, "keys must be a list of strings"),
        ({"keys": range(3)}, TypeError, "a key must be a string, got 0"),
        ({"keys": ["a", "b", "a"]}, ValueError, "duplicate key 'a'"),
        ({"keys": [""]}, ValueError, "a key must have 1 to 256 bytes"),
        ({"keys": ["é" * 129]}, ValueError, "a key must have 1 to 256 bytes"),
        ({"keys": map(str, itertools.count())}, ValueError, "more than 4096 keys"),
        ({"keys": [f"{number:256}" for number in range(4096)]}, ValueError, "1 MiB"),
        ({"name": ""}, ValueError, "the name must have"),
        ({"node": 1}, TypeError, "the node's name must be a string"),
        ({"ttl": 0.5}, ValueError, "ttl must be a whole number"),
        ({"task": None}, TypeError, "spread calls `await task"),
        ({"task": lambda key: None}, TypeError, "too many positional arguments"),
        ({"task": lambda db, key, held: None}, TypeError, r"<lambda>\(db, key, held\) .* 2 arguments"),
    ]

    async def scenario(nodes: Nodes) -> None:
        valid: dict[str, Any] = {"name": "work", "keys": KEYS, "task": partial(nodes.run, "x")}
        revision = await nodes.db.put("before", "")
        for invalid, error, message in cases:
            with pytest.raises(error, match=message):
                nodes.db.spread(**valid | invalid)
        assert await nodes.db.put("after", "") == revision + 1

    run(scenario)


def test_task_that_is_not_async_ends_the_block(run: Run) -> None:
    def report(key: str, held: object) -> Any:
        pass

    async def scenario(nodes: Nodes) -> None:
        with pytest.raises(TypeError, match=r"report returned NoneType.*`async def`"):
            async with nodes.db.spread("work", KEYS, report, ttl=TTL):
                await anyio.sleep_forever()
        assert not await nodes.db.range(prefix=PREFIX)

    run(scenario)


async def test_embedded_member_exports_the_metrics_of_its_tasks(tmp_path: Path) -> None:
    with member_options(tmp_path) as options:
        async with tercet.member(**options) as db, open_nodes(db) as nodes:
            probe: Any = db._client.world.probe
            async with db.spread("work", KEYS, nodes.run, "x", ttl=TTL):
                await nodes.until_shares(x=4)
                assert b'tercet_spread_tasks{block="work"} 4' in probe.metrics.render()
            assert b'tercet_spread_tasks{block="work"} 0' in probe.metrics.render()
            assert b'tercet_spread_task_ends_total{block="work",reason="left"} 4' in probe.metrics.render()


async def test_thread_of_a_task_can_write_with_its_own_client(tmp_path: Path) -> None:
    tokens: list[int] = []

    def write(key: str, held: tercet.LockHandle) -> None:
        with tercet.connect_sync(options["listen_client_urls"], timeout=TIMEOUT) as db:
            db.put(key, "written", held=held)
        tokens.append(held.revision)

    with member_options(tmp_path) as options:
        async with tercet.member(**options) as db:
            async with db.spread("work", ["a"], anyio.to_thread.run_sync, write, ttl=TTL):
                await until(lambda: len(tokens) >= 2)
            assert await db.get("a") == "written"
    assert tokens[0] == tokens[1]


async def test_call_of_another_loop_that_outlasts_its_run_is_fenced(tmp_path: Path) -> None:
    tokens: list[int] = []
    is_sent = threading.Event()

    async def send() -> None:
        is_sent.set()
        await until(lambda: len(tokens) >= 2)

    async def task(key: str, held: tercet.LockHandle) -> None:
        tokens.append(held.revision)
        if len(tokens) == 1:
            threads.start_soon(anyio.to_thread.run_sync, trio.run, held.fenced_call, send)
            await until(is_sent.is_set)

    with member_options(tmp_path) as options:
        async with (
            tercet.member(**options) as db,
            anyio.create_task_group() as threads,
            db.spread("work", ["a"], task, ttl=TTL),
        ):
            await until(lambda: len(tokens) >= 2)
    assert tokens[0] < tokens[1]
