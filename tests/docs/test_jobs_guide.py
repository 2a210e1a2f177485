"""Run the examples of ``docs/jobs.md`` as written, and without the lines that they need."""

from __future__ import annotations

import re
import time

import pytest
import trio

import tercet
from tercet.net.statemachine.jobs import options
from tercet.net.statemachine.jobs.stored import stored_job_tables

from tests.support.docs.recipes import cluster, load, run_worker
from tests.support.net.statemachine.harness import Harness
from tests.support.paths import DOCS

GUIDE = (DOCS / "jobs.md").read_text()
BLOCKS: list[str] = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
simulate_once = tercet.simulate(faults="none", seeds=0)


def source_with(text: str) -> str:
    return "\n".join(block for block in BLOCKS if text in block)


@pytest.mark.costly
@pytest.mark.parametrize(("timeout", "expected_attempts"), [("fail_after", 2), ("move_on_after", 1)])
@simulate_once
async def test_hung_parcel_is_retried_only_if_its_timeout_raises(
    world: tercet.SimulatedWorld, timeout: str, expected_attempts: int
) -> None:
    attempts: list[tuple[int, str]] = []

    async def send_parcel(number: int, address: str) -> None:
        attempts.append((number, address))
        if len(attempts) == 1:
            await trio.sleep_forever()

    recipe = load(source_with("Shop").replace("fail_after", timeout), send_parcel=send_parcel)
    async with cluster(world, recipe.Shop) as db:
        world.host("worker", run_worker, recipe)
        await db.call(recipe.Shop.order, 1, "Elm Street")
        with pytest.raises(tercet.Rejected):
            await db.call(recipe.Shop.order, 1, "Oak Street")
        await trio.sleep(40)
    assert attempts == [(1, "Elm Street")] * expected_attempts


def test_codes_go_first_and_only_unconfirmed_users_are_reminded() -> None:
    mail = load(source_with("Mail")).Mail()
    mail.outbox.add(("cy", "news"), "")
    mail.sign_up("ann", "12")
    mail.sign_up("bob", "34")
    assert list(iter(mail.outbox.start_attempt, None)) == [("ann", "code"), ("bob", "code"), ("cy", "news")]
    mail.confirm("ann")
    mail.advance_time(24 * 60 * 60)
    assert list(iter(mail.outbox.start_attempt, None)) == [("bob", "reminder")]


@pytest.mark.parametrize(("limit", "started"), [(None, [0, 3]), (2, [0, 1, 3]), (0, [3])])
def test_limit_applies_to_one_site(limit: int | None, started: list[int]) -> None:
    hosting = load(source_with("Hosting")).Hosting()
    hosting.set_limit("blog", limit)
    for number, site in enumerate(["blog", "blog", "blog", "wiki"]):
        hosting.deploy(number, site)
    assert list(iter(hosting.deployments.start_attempt, None)) == started


@pytest.mark.costly
@pytest.mark.parametrize("has_gpu", [True, False])
@simulate_once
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


class CardDeclined(Exception):
    pass


@pytest.mark.costly
@simulate_once
async def test_declined_card_is_charged_again_only_on_request(world: tercet.SimulatedWorld) -> None:
    errors = [ConnectionError(), CardDeclined()]
    charged: list[tuple[int, int]] = []

    async def charge_card(invoice: int, cents: int) -> None:
        if errors:
            raise errors.pop(0)
        charged.append((invoice, cents))

    recipe = load(source_with("Billing"), charge_card=charge_card, CardDeclined=CardDeclined)
    async with cluster(world, recipe.Billing) as db:
        world.host("worker", run_worker, recipe)
        await db.call(recipe.Billing.bill, 7, 500)
        await trio.sleep(8)
        assert await db.call(recipe.Billing.read_unpaid) == {7: "the card was declined"}
        assert charged == []
        await db.call(recipe.Billing.charge_again, 7)
        await trio.sleep(1)
        assert await db.call(recipe.Billing.read_unpaid) == {}
    assert charged == [(7, 500)]


def test_unit_test_passes() -> None:
    load(source_with("Billing")).test_invoice_is_unpaid_after_the_last_attempt()


@pytest.mark.costly
@pytest.mark.parametrize("is_fenced", [True, False])
@simulate_once
async def test_replaced_job_gets_the_new_result_only_with_held(
    world: tercet.SimulatedWorld, is_fenced: bool
) -> None:
    async def render(text: str) -> str:
        started.set()
        await trio.sleep(0.5 if text == "old" else 3)
        return text.upper()

    started = trio.Event()
    source = source_with("Pages")
    if not is_fenced:
        source = source.replace(", held=held", "")
    recipe = load(source, render=render)
    async with cluster(world, recipe.Pages) as db:
        world.host("worker", run_worker, recipe)
        await db.call(recipe.Pages.submit, "home", "old")
        await started.wait()
        with world.cut("worker", "n1"):  # the worker sends its result before it learns of the change
            await db.call(recipe.Pages.submit, "home", "new")
            await trio.sleep(0.6)
        assert await recipe.wait_for_page(db, "home") == ("NEW" if is_fenced else "OLD")


@pytest.mark.costly
@simulate_once
async def test_wait_ends_with_its_own_job(world: tercet.SimulatedWorld) -> None:
    async def render(text: str) -> str:
        await trio.sleep(1)
        if text == "broken":
            raise ConnectionError
        return text.upper()

    async def expect(name: str, result: str | None) -> None:
        assert await recipe.wait_for_page(db, name) == result

    recipe = load(source_with("Pages").replace("on_failure", "max_attempts=1, on_failure"), render=render)
    async with cluster(world, recipe.Pages) as db:
        world.host("worker", run_worker, recipe)
        async with trio.open_nursery() as nursery:
            for name, result in {"home": "HOME", "draft": None, "broken": None}.items():
                await db.call(recipe.Pages.submit, name, name)
                nursery.start_soon(expect, name, result)
            await trio.sleep(0.5)
            await db.call(recipe.Pages.cancel, "draft")
        await expect("home", "HOME")  # it has already ended
        await expect("unknown", None)


def test_schedule_survives_a_slow_import_and_a_failed_one() -> None:
    recipe = load(source_with("Catalog"))
    catalog = recipe.Catalog()
    catalog.start()
    assert catalog.imports.start_attempt() == "prices"
    catalog.advance_time(recipe.HOUR)
    catalog.imports.finish_attempt("prices")
    catalog.start()
    assert not catalog.imports
    catalog.advance_time(recipe.HOUR)
    catalog.imports.fail("prices", "no response")
    catalog.advance_time(recipe.HOUR)
    assert catalog.imports.start_attempt() == "prices"


class Albums(tercet.StateMachine):
    pending: tercet.JobTable[str, list[int]]

    @tercet.command
    def add(self) -> None:
        self.pending.add("summer", list(range(20)))


@pytest.mark.costly
@simulate_once
async def test_thread_outlasts_the_ttl_and_ends_with_the_block(world: tercet.SimulatedWorld) -> None:
    resized: list[int] = []

    def resize(picture: int) -> None:
        time.sleep(1)
        resized.append(picture)

    recipe = load(source_with("resize_all"), resize=resize)
    async with cluster(world, Albums) as db:
        await db.call(Albums.add)
        async with db.work(Albums.pending, recipe.resize_album, slots=1):
            await trio.sleep(7.5)
        assert resized == list(range(8))


def test_timer_moves_all_rows_in_order() -> None:
    class Warehouse(tercet.StateMachine):
        unsent: tercet.Table[int, str]

        @tercet.command
        def fill(self) -> None:
            self.unsent.update(dict.fromkeys(range(250), "Elm Street"))

    leader = Harness(Warehouse)
    leader.call("fill")
    assert not leader.deploy(load(source_with("Warehouse")).Warehouse)
    for _ in range(2):
        leader.time += 1
        leader.run()
    parcels = stored_job_tables(leader.member.custom.groups, "warehouse")["parcels"]
    assert list(parcels.keys_in("ready")) == list(range(250))


def test_limits_and_defaults_match_the_code() -> None:
    defaults = tercet.job_options()
    assert f"After {defaults.max_attempts} attempts" in GUIDE
    assert f"up to {defaults.max_backoff / 60:g} to" in GUIDE
    assert f"at most {options.SLOTS_MAX:,} slots and {options.LABELS_MAX} labels" in GUIDE
    assert f"at most {options.NAME_BYTES_MAX} bytes" in GUIDE
