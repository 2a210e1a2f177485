"""Run the examples about spread, commands and leases as written, and without the lines that they need."""

from __future__ import annotations

import re
import sqlite3
import time
from contextlib import closing

import pytest
import trio

import tercet
from tercet.net.client.recipes.spread import table_view

from tests.support.docs.recipes import ENDPOINT, cluster, load, run_worker
from tests.support.paths import DOCS

pytestmark = pytest.mark.costly

PAGES = ("spread.md", "concepts/commands.md", "concepts/leases.md")
TEXT = "\n".join((DOCS / page).read_text() for page in PAGES)
BLOCKS: list[str] = re.findall(r"```(?:python|sql)\n(.*?)```", TEXT, re.DOTALL)
simulate_once = tercet.simulate(faults="none", seeds=0)


@pytest.fixture(autouse=True)
def few_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_view, "BUCKETS", 4)


def source_with(text: str) -> str:
    """Return the pages' code blocks that contain ``text``."""
    return "\n".join(block for block in BLOCKS if text in block)


async def render(text: str) -> str:
    await trio.sleep(1)
    return text.upper()


@simulate_once
async def test_feeds_move_when_their_node_dies(world: tercet.SimulatedWorld) -> None:
    recipe = load(source_with("def poll"), download=render)
    async with cluster(world) as db:
        world.host("first", run_worker, recipe)
        await trio.sleep(3)
        assert await db.get("headlines/news") == "NEWS"
        with world.crash("first"):
            await db.delete("headlines/news")
            world.host("second", run_worker, recipe)
            await trio.sleep(8)
            assert await db.get("headlines/news") == "NEWS"


@simulate_once
async def test_feed_is_retried_and_polled_until_its_row_is_deleted(world: tercet.SimulatedWorld) -> None:
    attempts: list[str] = []

    async def download(feed: str) -> str:
        attempts.append(feed)
        if len(attempts) == 1:
            raise ConnectionError
        return "headline"

    recipe = load(source_with("poll"), download=download)
    async with cluster(world, recipe.Reader) as db:
        world.host("worker", run_worker, recipe)
        await db.call(recipe.Reader.follow, "news", "World news")
        await trio.sleep(3)
        assert await db.get("headlines/news") == "headline"
        await db.call(recipe.Reader.unfollow, "news")
        await trio.sleep(60)
    assert attempts == ["news", "news"]


@simulate_once
async def test_thread_of_a_task_ends_with_the_block(world: tercet.SimulatedWorld) -> None:
    recipe = load(source_with("def upload"))
    async with cluster(world) as db:
        with trio.fail_after(3):
            async with db.spread("uploads", ["photos"], recipe.upload_in_thread):
                await trio.sleep(1)


@pytest.mark.parametrize("has_key", [True, False])
@simulate_once
async def test_second_click_buys_nothing_only_with_the_key(
    world: tercet.SimulatedWorld, has_key: bool
) -> None:
    source = source_with("Theater")
    if not has_key:
        source = source.replace(", idempotency_key=order_id", "")
    recipe = load(source)
    async with cluster(world, recipe.Theater) as db:
        assert await recipe.purchase(db, "ann", "order-1") == "ticket 1"
        assert await recipe.purchase(db, "ann", "order-1") == ("ticket 1" if has_key else "ticket 2")
        with world.pause("n1"):
            assert await recipe.purchase(db, "bob", "order-2") == "not confirmed yet, please retry"


@pytest.mark.parametrize("is_fenced", [True, False])
@simulate_once
async def test_late_write_is_rejected_only_with_held(world: tercet.SimulatedWorld, is_fenced: bool) -> None:
    async def download() -> str:
        if started.is_set():
            return "new"
        started.set()
        await trio.sleep(0.5)
        return "old"

    async def first_holder() -> None:
        async with tercet.connect(ENDPOINT, timeout=60) as db:
            with pytest.raises(tercet.LeaseLost):
                await recipe.update_prices(db)
            cancelled.set()
            await trio.sleep_forever()

    started = trio.Event()
    cancelled = trio.Event()
    source = source_with("def update_prices")
    if not is_fenced:
        source = source.replace("held=held", "held=tercet.UNFENCED")
    recipe = load(source, download=download)
    async with cluster(world) as db:
        world.host("first", first_holder)
        await started.wait()
        with world.cut("first", "n1"):
            await recipe.update_prices(db)
            assert cancelled.is_set()
        await trio.sleep(10)
        assert await db.get("prices") == ("new" if is_fenced else "old")


@simulate_once
async def test_thread_keeps_the_lock_and_stops_after_its_loss(world: tercet.SimulatedWorld) -> None:
    resized: list[int] = []

    def resize(picture: int) -> None:
        time.sleep(1)
        resized.append(picture)

    async def delete_lock_later() -> None:
        await trio.sleep(7.5)
        await db.delete(prefix="thumbnails/")

    recipe = load(source_with("def resize_all"), resize=resize)
    async with cluster(world) as db, trio.open_nursery() as nursery:
        await db.get("ready")
        nursery.start_soon(delete_lock_later)
        with pytest.raises(tercet.LeaseLost):
            await recipe.update_thumbnails(db, range(20))
    assert resized == list(range(8))


def test_sql_update_rejects_only_a_lower_token() -> None:
    update = source_with("UPDATE prices")
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE prices AS SELECT 'tea' AS item, 0 AS cents, 0 AS token")
        for token, changed_rows in [(9, 1), (12, 1), (12, 1), (9, 0)]:
            cursor = database.execute(update, {"item": "tea", "cents": 150, "token": token})
            assert cursor.rowcount == changed_rows
