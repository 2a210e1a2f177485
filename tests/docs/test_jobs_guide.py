"""Run the examples of ``docs/jobs.md`` as written, and without the lines that they need."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest
import trio
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import tercet
from tercet.net.statemachine.jobs import options

from tests.support.docs.recipes import cluster, load, run_worker
from tests.support.e2e.processes import TIMEOUT, free_ports
from tests.support.paths import DOCS

GUIDE = (DOCS / "jobs.md").read_text()
BLOCKS: list[str] = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
simulate_once = tercet.simulate(faults="none", seeds=0)


def source_with(text: str) -> str:
    return "\n".join(block for block in BLOCKS if text in block)


@pytest.mark.costly
@pytest.mark.parametrize(("timeout", "expected_attempts"), [("timeout=30, ", 2), ("", 1)])
@simulate_once
async def test_hung_parcel_is_retried_only_with_a_timeout(
    world: tercet.SimulatedWorld, timeout: str, expected_attempts: int
) -> None:
    attempts: list[tuple[int, str]] = []

    async def send_parcel(number: int, address: str) -> None:
        attempts.append((number, address))
        if len(attempts) == 1:
            await trio.sleep_forever()

    recipe = load(source_with("class Shop").replace("timeout=30, ", timeout), send_parcel=send_parcel)
    async with cluster(world, recipe.Shop) as db:
        world.host("worker", run_worker, recipe)
        await db.call(recipe.Shop.order, 1, "Elm Street")
        with pytest.raises(tercet.Rejected):
            await db.call(recipe.Shop.order, 1, "Oak Street")
        await trio.sleep(40)
    assert attempts == [(1, "Elm Street")] * expected_attempts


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
        source = source.replace("held=held", "held=tercet.UNFENCED")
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


class Albums(tercet.StateMachine):
    pending: tercet.JobTable[str, list[int]]

    @tercet.command
    def add(self) -> None:
        self.pending.add("summer", list(range(20)))


@pytest.mark.costly
@pytest.mark.parametrize(("options", "pictures"), [({}, 8), ({"timeout": 6.9}, 7)])
@simulate_once
async def test_thread_outlasts_the_ttl_and_ends_with_the_block_or_the_timeout(
    world: tercet.SimulatedWorld, options: dict[str, float], pictures: int
) -> None:
    resized: list[int] = []

    def resize(picture: int) -> None:
        time.sleep(1)
        resized.append(picture)

    recipe = load(source_with("resize_all"), resize=resize)
    async with cluster(world, Albums) as db:
        await db.call(Albums.add)
        async with db.work(Albums.pending, recipe.resize_album, slots=1, **options):
            await trio.sleep(7.5)
        assert resized == list(range(pictures))


THUMBNAILS = """
import os, pathlib, signal, sys
import anyio, tercet

class Pictures(tercet.StateMachine):
    pending: tercet.JobTable[str, str]

    @tercet.command
    def replace(self, path: str) -> None:
        self.pending.discard("cat")
        self.pending.add("cat", path)

def shrink_picture(path):
    os.symlink(str(os.getpid()), path)  # unlike a file, a link never lacks its content
    if path == "huge":
        signal.pause()

async def process_of(path):
    while not pathlib.Path(path).is_symlink():
        await anyio.sleep(0.02)
    return int(os.readlink(path))

async def main():
    async with tercet.member("n1", peers={"n1": sys.argv[2]}, machines=[Pictures]) as db:
        async with db.work(Pictures.pending, make_thumbnail, slots=1):
            await db.call(Pictures.replace, "huge")
            first = await process_of("huge")
            await db.call(Pictures.replace, "small")
            await process_of("small")
            try:
                os.kill(first, 0)
            except ProcessLookupError:
                print("killed")

if __name__ == "__main__":
    anyio.run(main, backend=sys.argv[1])
"""


@pytest.mark.costly
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_cancellation_kills_the_process_of_the_pool(tmp_path: Path, loop: str) -> None:
    (tmp_path / "thumbnails.py").write_text(source_with("make_thumbnail") + THUMBNAILS)
    command = [sys.executable, "thumbnails.py", loop, f"127.0.0.1:{free_ports(1)[0]}"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=TIMEOUT) == "killed\n"


SEND_PARCEL = """
import tercet, trio

async def send_parcel(number, address):
    await trio.sleep(10)
    print("sent", number, flush=True)

"""


@pytest.mark.costly
def test_worker_program_finishes_only_its_running_jobs_after_sigterm(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SEND_PARCEL + source_with("class Shop"))
    (tmp_path / "worker.py").write_text(source_with("# worker.py"))
    shop = load(source_with("class Shop")).Shop

    async def scenario(world: tercet.SimulatedWorld) -> None:
        async with cluster(world, shop) as db:
            program = world.host("worker", directory=tmp_path).start("python worker.py")
            await db.call(shop.order, 1, "Elm Street")
            await trio.sleep(5)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(program.stop, 60)
                await trio.sleep(1)
                await db.call(shop.order, 2, "Oak Street")
                with trio.fail_after(6):
                    assert await program.wait() == "sent 1\n"

    tercet.SimulatedWorld(1).run(scenario)


@pytest.mark.costly
@simulate_once
async def test_each_attempt_is_a_child_of_the_request(world: tercet.SimulatedWorld) -> None:
    errors = [ConnectionError()]

    async def write(_topic: str) -> None:
        if errors:
            raise errors.pop()

    exporter = InMemorySpanExporter()
    provider = TracerProvider(resource=Resource.get_empty(), shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    recipe = load(source_with("Reports"), write=write)
    vars(recipe).update(tracer=provider.get_tracer("reports"))  # a global provider would outlive this test
    async with cluster(world, recipe.Reports) as db:
        with recipe.tracer.start_as_current_span("request"):
            await recipe.request_report(db, 1, "sales")
        async with db.work(recipe.Reports.pending, recipe.write_report, slots=1):
            await trio.sleep(4)
    request, *attempts = exporter.get_finished_spans()
    assert [span.attributes for span in attempts] == [{"attempt": 1}, {"attempt": 2}]
    assert [span.parent.span_id for span in attempts] == [request.context.span_id] * 2
    assert [[event.name for event in span.events] for span in attempts] == [["exception"], []]


@pytest.mark.costly
@pytest.mark.parametrize(("ttl", "expected_attempts"), [(5, [1, 2]), (30, [1])])
def test_loss_of_the_quorum_restarts_a_job_unless_the_ttl_is_longer(
    ttl: int, expected_attempts: list[int]
) -> None:
    attempts: list[int] = []

    async def task(_name: str, _pictures: list[int], held: tercet.Attempt) -> None:
        attempts.append(held.attempt)
        await trio.sleep_forever()

    async def scenario(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.work(Albums.pending, task, slots=1, ttl=ttl):
            await db.call(Albums.add)
            await trio.sleep(1)
            with world.cut("n1", "n2"), world.cut("n1", "n3"), world.cut("n2", "n3"):
                await trio.sleep(6)
            await trio.sleep(20)

    tercet.SimulatedWorld(1, members=3, machines=[Albums]).run(scenario)
    assert attempts == expected_attempts


@pytest.mark.costly
@simulate_once
async def test_full_database_rejects_the_writes_of_a_task_that_need_space(
    world: tercet.SimulatedWorld,
) -> None:
    pages = load(source_with("Pages")).Pages
    finished = trio.Event()

    async def task(db: tercet.Client, name: str, _text: str, held: tercet.Attempt) -> None:
        with suppress(tercet.DatabaseFull):
            for number in range(100):
                await db.put(str(number), "x" * 50_000, held=tercet.UNFENCED)
        with pytest.raises(tercet.DatabaseFull):
            await db.put("small", "", held=tercet.UNFENCED)
        with pytest.raises(tercet.DatabaseFull):
            await db.call(pages.finish, name, "x" * 60_000, held=held)
        await db.call(pages.finish, name, "x", held=held)
        finished.set()

    async def service() -> None:
        member = tercet.member("n1", machines=[pages], quota_backend_bytes=1_000_000)
        async with member as db, db.work(pages.pending, task, db, slots=1):
            await db.call(pages.submit, "home", "text" * 100)
            with trio.fail_after(10):
                await finished.wait()

    await world.host("n1").run(service)


def test_limits_and_defaults_match_the_code() -> None:
    defaults = tercet.job_options()
    assert f"After {defaults.max_attempts} attempts" in GUIDE
    assert f"stops growing at {defaults.max_backoff / 60:g} minutes" in GUIDE
    assert f"at most {options.SLOTS_MAX:,} slots and {options.LABELS_MAX} labels" in GUIDE
