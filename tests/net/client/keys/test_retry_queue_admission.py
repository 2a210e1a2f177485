"""Which queue a retry joins, and when that admits it."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from tercet.net.client.keys.retry_queue import EXCLUSIVE_SECONDS, RetryQueue, RetryQueues
from tercet.net.client.rpc.client import open_client
from tercet.net.world import World

from tests.support.net.client.proxy import (
    about,
    urls,
)
from tests.support.simulated_host import run_in_world

A = (b"a", b"")
B = (b"b", b"")


def test_transactions_share_the_queue_of_their_most_contended_key() -> None:
    async def main(world: World) -> None:
        queues = RetryQueues(open_client(world, urls("a")))
        with queues.join([B]) as first:
            for _ in range(2):
                with queues.join([A, B]) as second:
                    assert second is first
            assert not queues.is_retrying([A, B])
            async with first.admit():
                assert queues.is_retrying([A, B]) and not queues.is_retrying([A])
            assert not queues.is_retrying([A, B])
        with queues.join([B]) as later:
            assert later is not first

    run_in_world(main)


@pytest.mark.parametrize(
    ("seconds", "has_outcomes", "expected"),
    [
        (0.5, True, [0, 0.5, 1, 1.5, 2, 2.5, 3, 3.5, 4]),
        (0.5, False, [0, 0.5, 1, 1.2, 1.2]),
        (10, False, [0, EXCLUSIVE_SECONDS, 1.2, 1.2]),
    ],
)
def test_retries_wait_while_the_earlier_ones_have_outcomes(
    seconds: float, has_outcomes: bool, expected: list[float]
) -> None:
    starts: list[float] = []

    async def retry(queue: RetryQueue) -> None:
        async with queue.admit():
            starts.append(trio.current_time())
            await trio.sleep(seconds)
            if has_outcomes:
                queue.record_outcome()

    async def main(world: World) -> None:
        queue = RetryQueue(open_client(world, urls("a"), request_timeout=1.2))
        async with trio.open_nursery() as nursery:
            for _ in expected:
                nursery.start_soon(retry, queue)

    run_in_world(main)
    assert starts == about(expected)
