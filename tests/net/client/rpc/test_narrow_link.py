"""On a link that is too narrow for all concurrent calls, batching must not fail those that it can carry."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
import trio

import tercet

from tests.support.plugins.tiers import costly, nightly

CALLS = 64
TIMEOUT_SECONDS = 5


class Archive(tercet.StateMachine):
    runs: tercet.Table[int, int]

    @tercet.command
    def accept(self, text: str) -> int:
        return len(text)

    @tercet.command
    def produce(self, number: int, size: int) -> str:
        self.runs[number] = self.runs.get(number, 0) + 1
        assert self.runs[number] == 1
        return text_of(number, size)

    @tercet.query
    def read(self, number: int, size: int) -> str:
        return text_of(number, size)


def text_of(number: int, size: int) -> str:
    return str(number).ljust(size)


async def get(db: tercet.Client, number: int, size: int) -> None:
    assert await db.get(str(number)) == text_of(number, size)


async def put(db: tercet.Client, number: int, size: int) -> None:
    await db.put(str(number), text_of(number, size))


async def query(db: tercet.Client, number: int, size: int) -> None:
    assert await db.call(Archive.read, number, size) == text_of(number, size)


async def command_with_result(db: tercet.Client, number: int, size: int) -> None:
    assert await db.call(Archive.produce, number, size) == text_of(number, size)


async def command_with_argument(db: tercet.Client, number: int, size: int) -> None:
    assert await db.call(Archive.accept, text_of(number, size)) == size


async def command_with_chinese_argument(db: tercet.Client, _number: int, size: int) -> None:
    assert await db.call(Archive.accept, "茶" * (size // 3)) == size // 3


@pytest.mark.parametrize(
    ("call", "size"),
    [
        (get, 10_000),
        costly(get, 100_000),
        costly(put, 10_000),
        costly(query, 10_000),
        (command_with_result, 10_000),
        nightly(command_with_result, 100_000),
        costly(command_with_argument, 10_000),
        (command_with_chinese_argument, 10_000),
    ],
)
def test_most_concurrent_calls_succeed_if_the_link_can_carry_most(
    call: Callable[[tercet.Client, int, int], Awaitable[None]], size: int
) -> None:
    """The link carries 50 of the 64 values within the timeout."""
    succeeded: list[int] = []

    async def try_call(db: tercet.Client, number: int) -> None:
        with suppress(tercet.OutcomeUnknown):
            await call(db, number, size)
            succeeded.append(number)

    async def call_concurrently() -> None:
        async with tercet.connect(timeout=TIMEOUT_SECONDS) as db, trio.open_nursery() as nursery:
            await db.call(Archive.accept, "")  # the client now expects small results
            for number in range(CALLS):
                nursery.start_soon(try_call, db, number)

    async def scenario(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            for number in range(CALLS):
                await put(db, number, size)
        world.host("remote").start(call_concurrently)
        world.inflict("bandwidth", "remote", amount=50 * size // TIMEOUT_SECONDS // 1000)
        await trio.sleep(TIMEOUT_SECONDS + 1)

    tercet.SimulatedWorld(1, members=1, machines=[Archive]).run(scenario)
    assert len(succeeded) > CALLS // 2
