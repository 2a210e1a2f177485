"""An embedded member compacts its history by default, and its recipes continue."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet.net.embed.embedded import RETENTION_SECONDS

from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.costly

QUOTA_BYTES = 4 << 20
VALUE = "x" * (QUOTA_BYTES // 128)


@dataclass
class Written:
    size: int


class Document(tercet.StateMachine):
    text: str = ""
    events = (Written,)

    @tercet.command
    def write(self, text: str) -> None:
        self.text = text
        self.emit(Written(len(text)))


def member(**flags: Any) -> Any:
    return tercet.member("n1", machines=[Document], quota_backend_bytes=QUOTA_BYTES, **flags)


def run(test: Any) -> None:
    tercet.SimulatedWorld(1, clients=0).run(test)


async def overwrite(db: tercet.Client, *, quotas: float) -> None:
    """Write the given multiple of the quota to one key."""
    for _ in range(int(quotas * QUOTA_BYTES / len(VALUE))):
        await db.put("large", VALUE, held=tercet.UNFENCED)
        await trio.sleep(0.05)


async def is_compacted(db: tercet.Client, revision: int) -> bool:
    try:
        await db.range(prefix="key", revision=revision)
    except tercet.Rejected as error:
        assert "compacted" in str(error)
        return True
    return False


def test_history_expires_although_the_member_restarts_within_the_retention() -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        async with member() as db:
            revision = await db.put("key", "old")
            await overwrite(db, quotas=0.25)
        compacted = []
        for _start in range(4):
            async with member(heartbeat_interval=1000, election_timeout=5000) as db:
                await trio.sleep(0.4 * RETENTION_SECONDS)
                compacted.append(await is_compacted(db, revision))
        assert compacted[:2] == [False, False]
        assert compacted[-1]

    run(test)


@pytest.mark.parametrize("starts", [nightly(1), 32])
def test_busy_member_stays_within_its_quota(starts: int) -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        for _start in range(starts):
            async with member() as db:
                await overwrite(db, quotas=1.5 / starts)

    run(test)


@pytest.mark.nightly
def test_busy_cluster_stays_within_its_quota_while_its_members_take_turns_to_crash() -> None:
    peers = {name: name for name in ("c1", "c2", "c3")}

    async def program(name: str) -> None:
        async with tercet.member(name, peers=peers, machines=[Document], quota_backend_bytes=QUOTA_BYTES):
            await trio.sleep_forever()

    async def test(world: tercet.SimulatedWorld) -> None:
        for host in world.clients:
            host.start(program, str(host))
        for victim in peers:
            await trio.sleep(5)
            with world.crash(victim):
                await trio.sleep(3)
                async with tercet.connect([f"{name}:2379" for name in peers if name != victim]) as db:
                    for number in range(64):
                        await db.call(Document.write, f"{number}{VALUE}")
                        await db.put("large", VALUE)
                        await trio.sleep(0.05)

    tercet.SimulatedWorld(1, clients=3).run(test)


def test_large_live_data_does_not_shorten_a_small_history() -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        async with member() as db:
            for number in range(72):
                await db.put(f"large/{number}", VALUE)
            await trio.sleep(2)
            assert (await db.status()).db_size > QUOTA_BYTES / 2
            revision = await db.put("key", "old")
            for _ in range(10):
                await db.put("key", "new")
                await trio.sleep(1)
            assert not await is_compacted(db, revision)

    run(test)


@pytest.mark.nightly
@pytest.mark.parametrize("retention", ["0", "1h"])
def test_only_the_retention_zero_disables_compaction_by_size(retention: str) -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        async with member(auto_compaction_retention=retention) as db:
            with pytest.raises(tercet.DatabaseFull) if retention == "0" else nullcontext():
                await overwrite(db, quotas=1.5)

    run(test)


@pytest.mark.parametrize("retention", [None, nightly("0"), nightly("1h")])
def test_configuration_file_follows_the_same_rule(tmp_path: Path, retention: str | None) -> None:
    path = tmp_path / "tercet.yml"
    line = "" if retention is None else f"auto-compaction-retention: {retention}"
    path.write_text(f"name: n1\nquota-backend-bytes: {QUOTA_BYTES}\n{line}")

    async def test(_: tercet.SimulatedWorld) -> None:
        async with tercet.member("n1", config_file=str(path)) as db:
            with pytest.raises(tercet.DatabaseFull) if retention == "0" else nullcontext():
                await overwrite(db, quotas=1.5)

    run(test)


def test_watches_events_and_recipes_continue_after_compactions() -> None:
    started: list[str] = []

    async def task(key: str, held: tercet.LockHandle) -> None:
        started.append(key)
        await trio.sleep_forever()

    async def wait_for_lock(db: tercet.Client) -> None:
        async with db.lock("lock") as held:
            await db.put("key", "new", held=held)

    async def test(_: tercet.SimulatedWorld) -> None:
        async with member() as db, db.spread("work", ["a"], task), trio.open_nursery() as nursery:
            await db.call(Document.write, "first")
            async with db.watch("key") as changes:
                async with db.lock("lock"):
                    nursery.start_soon(wait_for_lock, db)
                    revision = await db.put("key", "old", held=tercet.UNFENCED)
                    await overwrite(db, quotas=1.5)
                    assert await is_compacted(db, revision)
                assert [(await anext(changes)).value for _ in range(2)] == ["old", "new"]
            async with db.subscribe(Document, Written, since=0) as events:
                assert await anext(events) == (1, Written(5))
            with pytest.raises(tercet.Compacted):
                await anext(db.watch("key", since=revision))
            assert started == ["a"]

    run(test)
