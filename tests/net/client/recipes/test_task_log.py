"""What the log of ``db.work`` and ``db.spread`` says about the user's tasks, on Trio and asyncio."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any

import anyio
import pytest
import trio
from trio.testing import MockClock

import tercet
from tercet import Client, SimulatedWorld
from tercet.net.client.recipes.task_log import TaskLog
from tercet.net.common.warning_limiter import INTERVAL_SECONDS, LINES_MAX

from tests.support.net.statemachine.jobs import Queue
from tests.support.plugins.tiers import costly, nightly

NODE = ContextVar("node", default="")
CUSTOMER = ContextVar("customer", default="")

Task = Callable[[int], Awaitable[None]]


class Log(logging.Handler):
    """Keeps each record, with the context variables that it was logged with."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.records: list[Any] = []

    def emit(self, record: logging.LogRecord) -> None:
        record.context = (NODE.get(), CUSTOMER.get())
        self.records.append(record)

    def errors(self) -> list[str]:
        return [str(record.exc_info[1]) for record in self.records if record.exc_info]

    def matching(self, text: str) -> list[Any]:
        return [record for record in self.records if text in record.getMessage()]

    def suppressed(self) -> int:
        text = "\n".join(record.getMessage() for record in self.records)
        return sum(map(int, re.findall(r"suppressed (\d+) log line", text)))


@pytest.fixture
def log() -> Iterator[Log]:
    handler = Log()
    loggers = [logging.getLogger("tercet.work"), logging.getLogger("tercet.spread")]
    for logger in loggers:
        logger.addHandler(handler)
    yield handler
    for logger in loggers:
        logger.removeHandler(handler)


class Block:
    """Runs a program with a block of ``method`` on ``library``."""

    def __init__(self, method: str, library: str) -> None:
        self._method = method
        self._library = library

    async def open(self, db: Client, task: Task, count: int) -> AbstractAsyncContextManager[object]:
        """Return a block that runs ``task`` for the keys below ``count``."""
        if self._method == "spread":
            return db.spread("feeds", list(map(str, range(count))), lambda key, _: task(int(key)))
        await db.call(Queue.add, list(range(count)))
        return db.work(Queue.jobs, lambda key, *_: task(key), slots=count)

    def run(self, program: Callable[[Client], Awaitable[None]]) -> None:
        async def main() -> None:
            NODE.set("n1")
            async with tercet.connect() as db:
                await program(db)

        async def scenario(world: SimulatedWorld) -> None:
            if self._library == "trio":
                await main()
            else:
                await world.host("app").start(lambda: asyncio.run(main())).wait()

        SimulatedWorld(1, members=1, machines=[Queue]).run(scenario)


@pytest.fixture(
    params=["work-trio", costly("work-asyncio"), nightly("spread-trio"), costly("spread-asyncio")]
)
def block(request: pytest.FixtureRequest) -> Block:
    return Block(*request.param.split("-"))


@pytest.mark.parametrize("seconds", [2, INTERVAL_SECONDS + 2], ids=["at-the-exit", "in-the-block"])
def test_each_failure_is_logged_or_counted(block: Block, log: Log, seconds: float) -> None:
    failed: set[int] = set()

    async def fail_once(key: int) -> None:
        if key in failed:
            await anyio.sleep_forever()
        failed.add(key)
        raise ConnectionError(key)

    async def program(db: Client) -> None:
        async with await block.open(db, fail_once, 25):
            await anyio.sleep(seconds)
            assert log.suppressed() == (25 - LINES_MAX if seconds > INTERVAL_SECONDS else 0)

    block.run(program)
    assert (len(log.errors()), log.suppressed()) == (LINES_MAX, 25 - LINES_MAX)


def test_flood_hides_no_error_from_another_caller_of_the_same_function(block: Block, log: Log) -> None:
    def send(text: str) -> None:
        raise ConnectionError(text)

    async def task(key: int) -> None:
        if key:
            send("flood")
        await anyio.sleep(0.5)
        send("rare")

    async def program(db: Client) -> None:
        async with await block.open(db, task, 25):
            await anyio.sleep(2)

    block.run(program)
    assert log.errors() == ["flood"] * LINES_MAX + ["rare"]


def test_records_have_the_context_of_the_task_or_else_of_the_block(block: Block, log: Log) -> None:
    async def task(key: int) -> None:
        CUSTOMER.set(f"customer {key}")
        raise ConnectionError(f"customer {key}")

    async def program(db: Client) -> None:
        async with await block.open(db, task, LINES_MAX + 1):
            await anyio.sleep(2)

    block.run(program)
    *failures, summary = log.records
    assert [record.context for record in failures] == [("n1", customer) for customer in log.errors()]
    assert summary.context == ("n1", "")


@pytest.mark.parametrize("is_block_cancelled", [False, True])
def test_task_that_outlives_its_cancellation_is_logged_once(
    block: Block, log: Log, is_block_cancelled: bool
) -> None:
    logged_while_running = []

    async def task(key: int) -> None:
        CUSTOMER.set(f"customer {key}")
        try:
            await anyio.sleep_forever()
        finally:
            with anyio.CancelScope(shield=True):
                await anyio.sleep(4 if key else 0.5)
            logged_while_running.append(len(log.matching("has not ended")))

    async def program(db: Client) -> None:
        with anyio.move_on_after(2):
            async with await block.open(db, task, 2):
                await anyio.sleep(3 if is_block_cancelled else 1)

    block.run(program)
    assert logged_while_running == [0, 1]
    assert [record.context for record in log.records] == [("n1", "customer 1")]


def test_task_that_outlives_its_deleted_job_is_logged(log: Log) -> None:
    async def task(key: int) -> None:
        with trio.CancelScope(shield=True):
            await trio.sleep(5)

    async def program(db: Client) -> None:
        async with await block.open(db, task, 1):
            await trio.sleep(1)
            await db.call(Queue.cancel, 0)
            await trio.sleep(2)
            assert log.matching("the task of the job 0 in queue.jobs was cancelled")

    block = Block("work", "trio")
    block.run(program)
    assert len(log.records) == 1


@pytest.mark.parametrize(("count", "lines"), [(1, "1 log line"), (2, "2 log lines")])
def test_summary_is_a_sentence_that_quotes_the_first_warning(log: Log, count: int, lines: str) -> None:
    async def main() -> None:
        logger = ContextVar[logging.Logger]("logger")
        logger.set(logging.getLogger("tercet.work"))
        clock: Any = SimpleNamespace(monotonic=trio.current_time, timeout=trio.move_on_after)
        task_log = TaskLog(clock, logger, "the worker")
        async with task_log.open():
            for number in range(LINES_MAX + count):
                task_log.warn("{jobs} joins again: {error}", jobs="parcels", error=f"error {number}")

    trio.run(main, clock=MockClock())
    summary = log.records[-1].getMessage()
    assert summary == f"the worker suppressed {lines} similar to: parcels joins again: error 0"
