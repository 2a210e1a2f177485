"""The conditions, operations and results of ``Client.txn``, with and without a fence."""

from __future__ import annotations

import operator
from typing import Any

import pytest

import tercet
from tercet import Key, Prefix

from tests.support.net.client.proxy import Proxy, proxied


@proxied()
async def test_conditions_agree_with_the_stored_key(proxy: Proxy) -> None:
    async with tercet.Client(proxy.client()) as db:
        for key in ("other", "other", "a/1", "a/1"):
            await db.put(key, "m")
        row = await db.entry("a/1")
        for field in ("value", "version", "create_revision", "mod_revision"):
            stored = getattr(row, field)
            for wanted in ("l", "m", "n") if field == "value" else (stored - 1, stored, stored + 1):
                for relation in (operator.eq, operator.ne, operator.lt, operator.gt):
                    result = await db.txn(when=[relation(getattr(Key("a/1"), field), wanted)])
                    assert (result.succeeded, result.results) == (relation(stored, wanted), ())
        revision = await db.put("once", "")
        for condition, is_true in [
            (Key("once").exists, True),
            (Key("once").missing, False),
            (Key("a/").exists, False),
            (Key("a/").missing, True),
            (Prefix("a/").empty, False),
            (Prefix("b/").empty, True),
        ]:
            result = await db.txn(when=[condition])
            assert (bool(result), result.revision) == (is_true, revision)


@pytest.mark.parametrize("is_fenced", [False, True])
@pytest.mark.parametrize("branch", ["then", "otherwise"])
@proxied()
async def test_only_one_branch_runs_and_has_a_result_for_each_operation(
    proxy: Proxy, branch: str, is_fenced: bool
) -> None:
    async with tercet.Client(proxy.client()) as db, db.lease(60) as lease, db.lock("l") as lock:
        held = lock if is_fenced else tercet.UNFENCED
        for key in ("old", "olds/1", "olds/2"):
            await db.put(key, "", held=held)
        when = [Key("old").exists, Key("old").exists if branch == "then" else Key("old").missing]
        branches: dict[str, Any] = {"then": [Key("wrong").put("")], "otherwise": [Key("wrong").put("")]}
        branches[branch] = [
            Key("a/1").put("1", lease=lease),
            Key("a/2").put("2"),
            Key("old").delete(),
            Prefix("olds/").delete(),
            Key("a/1").get(),
            Key(b"a/2").get(),
            Key("a/").get(),
            Prefix("a/").range(),
        ]
        result = await db.txn(when=when, held=held, **branches)
        listing = await db.range(prefix="a/")
        assert (bool(result), result.revision) == (branch == "then", listing.revision)
        *others, rows = result.results
        assert others == [None, None, 1, 2, listing[0], await db.entry(b"a/2"), None]
        assert (list(rows), rows.revision, rows.more) == (list(listing), listing.revision, False)
        assert [row.lease for row in listing] == [lease.id, 0]
        assert branch in repr(result)

        skipped = await db.txn(when=[Key("old").exists], then=[Key("wrong").put("")], held=held)
        assert (skipped.succeeded, skipped.results) == (False, ())
        assert await db.get("wrong") is None
        assert await db.txn(held=held)
        only_then = await db.txn(when=[Key("a/2").exists], then=[Key("a/2").delete()], held=held)
        assert only_then.results == (1,)


@proxied()
async def test_invalid_conditions_and_operations_are_rejected(proxy: Proxy) -> None:
    wrong: Any = ["hello"]
    async with tercet.Client(proxy.client()) as db:
        with pytest.raises(TypeError, match=r"expected a condition such as .* got False"):
            await db.txn(when=[Key("a") == "hello"])  # type: ignore[list-item]
        for branch in ("then", "otherwise"):
            with pytest.raises(TypeError, match="expected an operation such as"):
                await db.txn(**{branch: wrong})
        with pytest.raises(TypeError, match="must be compared with an integer"):
            await db.txn(when=[Key("a").version == "1"])
        assert proxy.requests["Txn"] == []
