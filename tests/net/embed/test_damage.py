"""How an embedding program learns of a damaged row in a real backend, through each kind of call."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.faults.operator import call_unary

from tests.support.net.client.interruptions import save_snapshot

Call = Callable[[tercet.Client], Awaitable[object]]


async def watch_from_the_start(db: tercet.Client) -> None:
    async with db.watch("greeting", since=1) as events:
        await anext(events)


async def run_with_damaged_value(directory: Path, call: Call) -> None:
    options: dict[str, Any] = {"data_dir": directory, "listen_client_urls": [], "listen_peer_urls": []}
    async with tercet.member("n1", **options) as db:
        await db.put("greeting", "a value with a flipped bit")
    async with tercet.member("n1", **options) as db:
        with (directory / "member/backend").open("r+b") as file:
            file.seek(file.read().rindex(b"flipped"))
            file.write(b"g")
        await call(db)


READS: dict[str, Call] = {
    "get": lambda db: db.get("greeting"),
    "range": lambda db: db.range(prefix="g"),
    "watch": watch_from_the_start,
}
CHECKS: dict[str, Call] = {
    "backup": save_snapshot,
    "hash": lambda db: call_unary(db._rpc, "Maintenance/Hash", rpc.HashRequest()),
    "hash of keys": lambda db: call_unary(db._rpc, "Maintenance/HashKV", rpc.HashKVRequest()),
}


@pytest.mark.costly
@pytest.mark.parametrize("name", READS)
def test_read_of_a_damaged_row_ends_the_block_with_advice(tmp_path: Path, name: str) -> None:
    with pytest.raises(tercet.MemberStopped, match=r"(?s)is damaged.*snapshot restore"):
        trio.run(run_with_damaged_value, tmp_path, READS[name])


@pytest.mark.costly
@pytest.mark.parametrize("name", CHECKS)
def test_reader_of_the_whole_backend_fails_and_the_member_continues(tmp_path: Path, name: str) -> None:
    async def check(db: tercet.Client) -> None:
        with pytest.raises(tercet.TercetError, match="the database of this member is damaged"):
            await CHECKS[name](db)
        await db.put("other", "value")

    trio.run(run_with_damaged_value, tmp_path, check)
