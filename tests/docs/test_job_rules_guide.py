"""Run the examples of ``docs/job-rules.md`` as written."""

from __future__ import annotations

import re
from datetime import datetime
from itertools import pairwise
from zoneinfo import ZoneInfo

import httpx
import pytest
import trio

import tercet
from tercet.net.statemachine.jobs import options

from tests.support.docs.recipes import cluster, load, run_worker
from tests.support.paths import DOCS

GUIDE = (DOCS / "job-rules.md").read_text()
BLOCKS: list[str] = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
DAY = 24 * 60 * 60


def source_with(text: str) -> str:
    return "\n".join(block for block in BLOCKS if text in block)


def test_codes_go_first_and_only_unconfirmed_users_are_reminded() -> None:
    mail = load(source_with("Mail")).Mail()
    mail.outbox.add(("cy", "news"), "")
    mail.sign_up("ann", "12")
    mail.sign_up("bob", "34")
    assert list(iter(mail.outbox.start_attempt, None)) == [("ann", "code"), ("bob", "code"), ("cy", "news")]
    mail.confirm("ann")
    mail.advance_time(24 * 60 * 60)
    assert list(iter(mail.outbox.start_attempt, None)) == [("bob", "reminder")]


@pytest.mark.parametrize(("limit", "started"), [(None, [0, 3]), (2, [0, 1, 3])])
def test_limit_applies_to_one_site(limit: int | None, started: list[int]) -> None:
    hosting = load(source_with("Hosting")).Hosting()
    hosting.set_limit("blog", limit)
    for number, site in enumerate(["blog", "blog", "blog", "wiki"]):
        hosting.deploy(number, site)
    assert list(iter(hosting.deployments.start_attempt, None)) == started


@pytest.mark.costly
@pytest.mark.parametrize("has_gpu", [True, False])
@tercet.simulate(faults="none", seeds=0)
async def test_large_video_needs_a_gpu(world: tercet.SimulatedWorld, has_gpu: bool) -> None:
    encoded: set[str] = set()

    async def encode(name: str, _height: int, _held: tercet.Attempt) -> None:
        encoded.add(name)

    recipe = load(source_with("Studio"), encode=encode)
    async with cluster(world, recipe.Studio) as db:
        world.host("worker", run_worker, recipe, has_gpu)
        await db.call(recipe.Studio.upload, "large", 2160)
        await db.call(recipe.Studio.upload, "small", 720)
        await trio.sleep(2)
    assert encoded == ({"large", "small"} if has_gpu else {"small"})


def starts_within(hooks: tercet.StateMachine, seconds: int) -> list[int]:
    """Return the orders in the sequence in which a fast worker would start them."""
    started = []
    for _ in range(seconds * 20):
        while (order := hooks.outbox.start_attempt()) is not None:
            started.append(order)
            hooks.outbox.finish_attempt(order)
        hooks.advance_time(0.05)
    return started


@pytest.mark.parametrize(("rate", "expected"), [(None, 8), (0.5, 2)])
def test_rate_saves_up_no_time(rate: float | None, expected: int) -> None:
    hooks = load(source_with("class Hooks")).Hooks()
    hooks.set_rate("ann", rate)
    hooks.advance_time(3600)
    for order in range(20):
        hooks.notify(order, "url", "ann")
    assert len(starts_within(hooks, 4)) == expected


@pytest.mark.parametrize(("fair", "place"), [("True", 1), ("False", 4)])
def test_small_customer_gets_a_turn(fair: str, place: int) -> None:
    source = source_with("class Hooks").replace("rate=50, group_rate=2, ", "")
    hooks = load(source.replace("fair=True", f"fair={fair}")).Hooks()
    for order in range(4):
        hooks.notify(order, "url", "ann")
    hooks.notify(99, "url", "bob")
    assert starts_within(hooks, 1).index(99) == place


def test_maintenance_stops_only_one_customer() -> None:
    hooks = load(source_with("class Hooks")).Hooks()
    hooks.set_maintenance("ann", True)
    hooks.notify(1, "url", "ann")
    hooks.notify(2, "url", "bob")
    assert starts_within(hooks, 1) == [2]
    hooks.set_maintenance("ann", False)
    assert starts_within(hooks, 1) == [1]


@pytest.mark.costly
@tercet.simulate(faults="none", seeds=0)
async def test_busy_server_uses_no_attempt(world: tercet.SimulatedWorld) -> None:
    responses = [
        httpx.Response(429, headers={"Retry-After": "5"}),
        httpx.Response(429, headers={"Retry-After": "Fri, 31 Dec 2100 23:59:59 GMT"}),
        httpx.Response(200),
    ]
    times = []

    def respond(_request: httpx.Request) -> httpx.Response:
        times.append(trio.current_time())
        return responses.pop(0)

    recipe = load(source_with("Hooks").replace("fair=True", "max_attempts=1"))
    async with (
        cluster(world, recipe.Hooks) as db,
        httpx.AsyncClient(transport=httpx.MockTransport(respond)) as http,
        db.work(recipe.Hooks.outbox, recipe.deliver, db, http, slots=1),
    ):
        await db.call(recipe.Hooks.notify, 1, "http://ann/hook", "ann")
        await trio.sleep(70)
    assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([5, 60], abs=1)


def test_only_the_last_rendering_is_published() -> None:
    wiki = load(source_with("Wiki")).Wiki()

    def finish(html: str) -> None:
        with wiki.pending.holding("home"):
            wiki.finish("home", html)

    wiki.save("home", "first")
    assert wiki.pending.start_attempt() == "home"
    wiki.save("home", "second")
    wiki.save("home", "third")
    finish("FIRST")
    assert (dict(wiki.previews), dict(wiki.published)) == ({"home": "FIRST"}, {})
    assert wiki.pending.start_attempt() == "home"
    finish(wiki.pending["home"].upper())
    assert (dict(wiki.published), len(wiki.pending)) == ({"home": "THIRD"}, 0)


def test_missed_times_merge() -> None:
    done: list[object] = []

    async def purge(before: float) -> None:
        time = datetime.fromtimestamp(before + 7 * DAY, ZoneInfo("Europe/Berlin"))
        done.append(f"purge at {time:%H:%M}")

    async def sync() -> None:
        done.append("sync")

    recipe = load(source_with("Maintenance"), purge=purge, sync=sync)
    maintenance = recipe.Maintenance()
    maintenance.advance_time(3 * DAY)
    for name in iter(maintenance.chores.start_attempt, None):
        trio.run(recipe.do_chore, name, maintenance.chores[name], None)
    assert sorted(done) == ["purge at 03:00", "sync"]


def test_schedule_survives_a_slow_import_and_a_failed_one() -> None:
    class Catalog(tercet.StateMachine):
        imports: tercet.JobTable[str, float] = tercet.job_options(periodic={"prices": "0 * * * *"})

    hour = 60 * 60
    catalog = Catalog()
    catalog.advance_time(hour)
    assert catalog.imports.start_attempt() == "prices"
    assert catalog.imports["prices"] % hour == 0
    catalog.advance_time(hour)
    catalog.imports.finish_attempt("prices")
    assert not catalog.imports
    catalog.advance_time(hour)
    catalog.imports.fail("prices", "no response")
    catalog.advance_time(hour)
    assert catalog.imports.start_attempt() == "prices"


def test_query_gives_the_obstacles_of_one_document() -> None:
    class Scans(tercet.StateMachine):
        pages: tercet.JobTable[tuple[str, int], str]

        @tercet.query
        def read_obstacles(self, document: str) -> dict[int, str | None]:
            return {key[1]: self.pages.status(key).waits_for for key in self.pages.keys(prefix=(document,))}

    scans = Scans()
    scans.pages.add(("atlas", 1), "")
    scans.pages.add(("atlas", 2), "", delay=60)
    scans.pages.add(("memo", 1), "", delay=60)
    scans.pages.start_attempt()
    assert scans.read_obstacles("atlas") == {1: None, 2: "time"}


def test_defaults_match_the_code() -> None:
    assert f"After {tercet.job_options().max_postponements:,} postponements" in GUIDE
    assert f"at most {options.NAME_BYTES_MAX} bytes" in GUIDE
