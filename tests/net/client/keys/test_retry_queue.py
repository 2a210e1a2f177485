"""Transactions that contend for a key."""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import partial

import pytest
import trio

import tercet

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.costly


class Counter:
    """Increments of one key. Each attempt takes ``seconds``."""

    def __init__(self, seconds: float = 0.01) -> None:
        self.attempts = 0
        self.seconds = seconds

    async def increment(self, txn: tercet.Transaction, other_key: str = "") -> None:
        self.attempts += 1
        for key in filter(None, ("hot", other_key)):
            txn.put(key, str(int(await txn.get(key) or "0") + 1))
        await trio.sleep(self.seconds)


@pytest.mark.parametrize(("clients", "has_own_keys"), [nightly(1, False), (1, True), (5, False)])
def test_transaction_in_a_backlog_takes_few_attempts(clients: int, has_own_keys: bool) -> None:
    async def test(env: ClusterEnv) -> None:
        counter = Counter()
        async with AsyncExitStack() as stack:
            dbs = [await stack.enter_async_context(env.connect()) for _ in range(clients)]
            async with trio.open_nursery() as nursery:
                for number in range(60):
                    increment = partial(counter.increment, other_key=f"a/{number}" if has_own_keys else "")
                    nursery.start_soon(dbs[number % clients].transaction, increment)
            assert await dbs[0].get("hot") == "60"
            assert counter.attempts <= (2 + clients) * 60  # each client has one retry in flight
            assert not any(db._retry_queues._queues for db in dbs)

    with_cluster(test)


def test_conflicts_of_one_transaction_do_not_delay_the_others() -> None:
    async def test(env: ClusterEnv) -> None:
        async def conflict_five_times(counter: Counter, txn: tercet.Transaction) -> None:
            await counter.increment(txn)
            if counter.attempts <= 5:
                await db.put("hot", "0")

        async with env.connect() as db:
            with trio.fail_after(1):
                async with trio.open_nursery() as nursery:
                    for _ in range(4):
                        nursery.start_soon(db.transaction, partial(conflict_five_times, Counter()))

    with_cluster(test)


def test_backlog_drains_while_new_transactions_keep_the_key_busy() -> None:
    async def test(env: ClusterEnv) -> None:
        counter = Counter(seconds=0.05)
        async with env.connect() as db, trio.open_nursery() as nursery:
            for _ in range(15):
                nursery.start_soon(db.transaction, counter.increment)
            for _ in range(70):
                nursery.start_soon(db.transaction, counter.increment)
                await trio.sleep(0.075)
            assert len(nursery.child_tasks) <= 1

    with_cluster(test)


def test_quick_transactions_do_not_starve_a_slow_one() -> None:
    async def test(env: ClusterEnv) -> None:
        async def start_quick_transactions() -> None:
            while True:
                nursery.start_soon(db.transaction, Counter(seconds=0).increment)
                await trio.sleep(0.02)

        slow = Counter(seconds=0.05)
        async with env.connect() as db, trio.open_nursery() as nursery:
            nursery.start_soon(start_quick_transactions)
            await db.transaction(slow.increment)
            nursery.cancel_scope.cancel()
        # A quick transaction that has already sent its commit can still defeat the first retry.
        assert 2 <= slow.attempts <= 3

    with_cluster(test)


def test_retry_that_waits_for_nested_transactions_does_not_block_them() -> None:
    async def test(env: ClusterEnv) -> None:
        outer = Counter()

        async def nest(txn: tercet.Transaction) -> None:
            await outer.increment(txn)
            if outer.attempts <= 2:
                async with trio.open_nursery() as nursery:
                    for _ in range(3):
                        nursery.start_soon(db.transaction, Counter().increment)

        async with env.connect() as db:
            with trio.fail_after(3):
                await db.transaction(nest)
            assert await db.get("hot") == "7"

    with_cluster(test)


def test_transactions_that_only_read_a_common_key_retry_concurrently() -> None:
    async def copy(key: str, txn: tercet.Transaction) -> None:
        txn.put(key, await txn.get("setting") or "old")
        await trio.sleep(0.5)

    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            with trio.fail_after(2):
                async with trio.open_nursery() as nursery:
                    for number in range(10):
                        nursery.start_soon(db.transaction, partial(copy, f"copy/{number}"))
                    await trio.sleep(0.25)
                    await db.put("setting", "new")
            assert {row.value for row in await db.range(prefix="copy/")} == {"new"}

    with_cluster(test)


def test_waiting_retries_report_an_outage_together() -> None:
    async def increment(db: tercet.Client) -> None:
        with pytest.raises((tercet.Unavailable, tercet.OutcomeUnknown)):
            await db.transaction(Counter(seconds=0.5).increment)

    async def test(env: ClusterEnv) -> None:
        with trio.fail_after(15):
            async with env.connect() as db, trio.open_nursery() as nursery:
                for _ in range(30):
                    nursery.start_soon(increment, db)
                await trio.sleep(0.25)
                await db.put("hot", "0")  # every first attempt conflicts
                await trio.sleep(0.5)
                env.sim.kill("n1")

    with_cluster(test)
