"""The reads, writes and conflicts of an optimistic transaction."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

import tercet
from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown, Rejected
from tercet.net.client.keys.transaction import ATTEMPTS_MAX
from tercet.net.client.rpc.values import Put

from tests.support.net.client.proxy import (
    Proxy,
    after,
    lose_response,
    proxied,
    takes,
)

KEYS = ("a", "a\0", "aa", "ab", "abc", "b")
PREFIXES = ("", "a", "ab", "b")


async def read(txn: tercet.Transaction, pattern: str) -> None:
    """Read a key, or a prefix that ends with "*"."""
    if pattern.endswith("*"):
        await txn.range(prefix=pattern[:-1])
    else:
        await txn.get(pattern)


@proxied()
async def test_reads_and_commits_agree_with_a_dictionary(proxy: Proxy) -> None:
    rng = random.Random(1)
    model: dict[str, str] = {}

    async def change(txn: tercet.Transaction) -> None:
        for _ in range(rng.randint(1, 6)):
            key = rng.choice(KEYS)
            prefix = rng.choice(PREFIXES)
            match rng.choice(["put", "put", "delete", "delete prefix"]):
                case "put":
                    model[key] = str(rng.random())
                    txn.put(key, model[key])
                case "delete":
                    model.pop(key, None)
                    txn.delete(key)
                case _:
                    for covered in [name for name in model if name.startswith(prefix)]:
                        del model[covered]
                    txn.delete(prefix=prefix)
        assert await txn.get(key) == model.get(key)
        rows = [(row.key, row.value) for row in await txn.range(prefix="a")]
        assert rows == sorted(item for item in model.items() if item[0].startswith("a"))

    async with tercet.Client(proxy.client()) as db:
        for _ in range(30):
            model.update(dict.fromkeys(KEYS[1:], "old"))
            await proxy.direct.txn(success=[Put(key.encode(), b"old") for key in KEYS[1:]])
            await db.transaction(change)
            assert {row.key: row.value for row in await db.range(prefix="")} == model


@proxied()
async def test_deletion_of_a_prefix_alone_is_committed(proxy: Proxy) -> None:
    async def clear(txn: tercet.Transaction) -> None:
        txn.delete(prefix="a")

    async with tercet.Client(proxy.client()) as db:
        await db.put("ab", "1")
        await db.transaction(clear)
        assert await db.get("ab") is None


@proxied(max_txn_ops=2)
async def test_covered_deletions_do_not_count_toward_the_limit(proxy: Proxy) -> None:
    async def replace(txn: tercet.Transaction) -> None:
        for prefix in ("ab", "a", "ac"):
            txn.delete(prefix=prefix)
        txn.delete("ad")
        txn.put("a", "")

    async def exceed(txn: tercet.Transaction) -> None:
        for key in "abc":
            txn.put(key, "")

    async with tercet.Client(proxy.client()) as db:
        await db.transaction(replace)
        with pytest.raises(Rejected, match="--max-txn-ops"):
            await db.transaction(exceed)


@proxied()
async def test_buffered_put_has_its_lease_and_no_revisions(proxy: Proxy) -> None:
    async def write(txn: tercet.Transaction) -> None:
        txn.put("k", "", lease=lease)
        listing = await txn.range(prefix="k")
        [row] = listing
        assert (row.create_revision, row.mod_revision, row.version, row.lease) == (0, 0, 0, lease.id)
        assert (listing.revision, listing.more) == (1, False)
        for pattern in ("k", "k*"):
            with trio.testing.assert_checkpoints():
                await read(txn, pattern)

    async with tercet.Client(proxy.client()) as db:
        async with db.lease(10) as lease:
            await db.transaction(write)
        assert await db.get("k") is None


@proxied()
async def test_transaction_runs_again_exactly_if_what_it_has_read_changes(proxy: Proxy) -> None:
    async def count_attempts(pattern: str, interfere: Callable[[], Awaitable[object]]) -> int:
        attempts = 0

        async def function(txn: tercet.Transaction) -> int:
            nonlocal attempts
            attempts += 1
            await read(txn, pattern)
            if attempts == 1:
                await interfere()
            await txn.get("unchanged")
            txn.put("result", "")
            return attempts

        await db.put("a", "")
        return await db.transaction(function)

    async def compact() -> None:
        await proxy.direct.compact(await db.put("other", ""))

    async with tercet.Client(proxy.client()) as db:
        for pattern in ("a", "a*"):
            assert await count_attempts(pattern, partial(db.put, "other", "")) == 1
            assert await count_attempts(pattern, partial(db.put, "a", "")) == 2
            assert await count_attempts(pattern, partial(db.delete, "a")) == 2
        assert await count_attempts("a*", partial(db.put, "ab", "")) == 2
        assert await count_attempts("b", partial(db.put, "b", "")) == 2
        assert await count_attempts("a", compact) == 2


@proxied()
async def test_concurrent_and_later_reads_see_one_revision(proxy: Proxy) -> None:
    async def function(txn: tercet.Transaction) -> list[str | None]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(txn.get, "b")
            await trio.sleep(0.1)
            await txn.get("a")
            await proxy.direct.txn(success=[Put(key, b"new") for key in (b"a", b"b", b"c")])
        return [await txn.get(key) for key in "abc"]

    async with tercet.Client(proxy.client()) as db:
        proxy.inject("Range", after(0.2))
        assert await db.transaction(function) == [None] * 3
        assert (len(proxy.requests["Range"]), proxy.requests["Txn"]) == (4, [])


@proxied()
async def test_errors_other_than_conflicts_are_not_retried(proxy: Proxy) -> None:
    async def write(txn: tercet.Transaction) -> None:
        txn.put("k", "")

    async def do_nothing(txn: tercet.Transaction) -> None:
        pass

    not_async: Any = repr
    async with tercet.Client(proxy.client()) as db:
        proxy.inject("Txn", lose_response)
        with pytest.raises(OutcomeUnknown):
            await db.transaction(write)
        with pytest.raises(TypeError, match="async function"):
            await db.transaction(not_async)
        with trio.testing.assert_checkpoints():
            await db.transaction(do_nothing)


@proxied()
async def test_attempts_are_limited_and_pause_for_up_to_their_duration(proxy: Proxy) -> None:
    starts: list[float] = []

    async def function(txn: tercet.Transaction) -> None:
        starts.append(trio.current_time())
        await trio.sleep(0.01)
        raise rpc_errors.COMPACTED.fresh()

    async with tercet.Client(proxy.client()) as db:
        with takes(0.013 * ATTEMPTS_MAX, at_most=0.017 * ATTEMPTS_MAX), pytest.raises(tercet.Conflict):
            await db.transaction(function)
    assert len(starts) == ATTEMPTS_MAX


@proxied()
async def test_retries_run_one_at_a_time_only_if_they_write_what_they_read(proxy: Proxy) -> None:
    async def transact(pattern: str, written: str) -> None:
        has_failed = False

        async def function(txn: tercet.Transaction) -> None:
            nonlocal has_failed
            if has_failed:
                await trio.sleep(0.2)
                return
            await read(txn, pattern)
            if written.endswith("*"):
                txn.delete(prefix=written[:-1])
            else:
                txn.put(written, "")
            has_failed = True
            raise rpc_errors.COMPACTED.fresh()

        await db.transaction(function)

    contended = [("b", "b"), ("b", "b*"), ("b*", "bb"), ("*", "b")]
    # The last retry waits for longer than the timeout, because the earlier ones make progress.
    async with tercet.Client(proxy.client(request_timeout=0.25)) as db:
        for case in [*contended, ("b", "c"), ("b*", "a"), ("b*", "c")]:
            with takes(0.8 if case in contended else 0.2):
                async with trio.open_nursery() as nursery:
                    for _ in range(4):
                        nursery.start_soon(transact, *case)


@proxied()
async def test_new_transaction_does_not_overtake_a_retry_on_its_key(proxy: Proxy) -> None:
    is_retrying = trio.Event()
    has_failed = False

    async def slow(txn: tercet.Transaction) -> None:
        nonlocal has_failed
        txn.put("order", f"{await txn.get('order') or ''}slow ")
        if not has_failed:
            has_failed = True
            raise rpc_errors.COMPACTED.fresh()
        is_retrying.set()
        await trio.sleep(0.2)

    async def quick(txn: tercet.Transaction) -> None:
        txn.put("order", f"{await txn.get('order') or ''}quick ")

    async with tercet.Client(proxy.client()) as db:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(db.transaction, slow)
            await is_retrying.wait()
            await db.transaction(quick)
        assert await db.get("order") == "slow quick "
