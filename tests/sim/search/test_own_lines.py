"""The search gives each line of the user's own code its turn, however many fault points libraries add."""

from __future__ import annotations

import asyncio
import linecache
import re
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from hypothesis import settings

import tercet
from tercet.sim.search import tables
from tercet.sim.search.failure_report import format_failure
from tercet.sim.search.plan import TestPlan, read_plan
from tercet.sim.search.runs import WorldConfig, run_test

from tests.support.sim.search.library import install


def lines_that_write(program: Callable[[], object]) -> set[str]:
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(program)

    result = run_test(test, WorldConfig(members=0, clients=1, limit=10), TestPlan())
    assert result.error is None
    lines = [io.line for io in result.activity]
    return {"" if line is None else linecache.getline(line.file, line.number).strip() for line in lines}


@pytest.mark.parametrize(
    ("directory", "url", "is_own"),
    [
        ("site-packages", None, False),
        ("target", None, False),
        ("site-packages", "file:///missing/build", False),
        ("site-packages", "file:///", True),
    ],
)
def test_installed_package_is_own_code_only_if_it_comes_from_a_local_project(
    directory: str, url: str | None, is_own: bool, tmp_path: Path
) -> None:
    storage = install(tmp_path / directory, url)

    def program() -> None:
        storage.save("a")

    assert lines_that_write(program) == {"Path(name).write_text('x')" if is_own else 'storage.save("a")'}


def test_call_in_a_worker_thread_belongs_to_the_line_that_waits_for_it(tmp_path: Path) -> None:
    storage = install(tmp_path)

    @asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        await asyncio.to_thread(storage.save, "b")
        yield

    async def main() -> None:
        async with lifespan():
            await asyncio.to_thread(storage.save, "c")

    def program() -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(storage.save, "a").result()
        asyncio.run(main())

    assert lines_that_write(program) == {
        'pool.submit(storage.save, "a").result()',
        'await asyncio.to_thread(storage.save, "b")',
        'await asyncio.to_thread(storage.save, "c")',
    }


def test_fault_in_a_worker_thread_names_the_line_that_waits_for_it(tmp_path: Path) -> None:
    storage = install(tmp_path)

    async def main() -> None:
        await asyncio.to_thread(storage.save, "a")

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(lambda: asyncio.run(main()))

    result = run_test(
        test, WorldConfig(members=0, clients=1, limit=10), read_plan("0,kill@0+20:c1^write1:c1")
    )
    assert "called from main at test_own_lines.py" in format_failure(result, [], result)


BACKGROUND = """
import asyncio, os, queue, threading

async def save(name):
    os.mkdir(name)

async def save_with_timeout():
    await asyncio.wait_for(save("awaited"), 1)

def start():
    threading.Timer(0.5, os.mkdir, ["thread"]).start()
    return asyncio.create_task(save("task"))

class Finalized:
    def __del__(self):
        os.mkdir("finalizer")

def work(jobs):
    future, name = jobs.get()
    os.mkdir(name)
    future.get_loop().call_soon_threadsafe(future.set_result, None)

def submit(name):
    jobs = queue.Queue()
    threading.Timer(1, work, [jobs]).start()
    future = asyncio.Future()
    jobs.put((future, name))
    return future
"""


def test_background_work_of_a_package_belongs_to_no_line(tmp_path: Path) -> None:
    package = install(tmp_path, source=BACKGROUND)

    async def main() -> None:
        await package.start()
        package.Finalized()

    def program() -> None:
        asyncio.run(main())
        time.sleep(1)

    assert lines_that_write(program) == {""}


def test_concurrent_jobs_belong_to_the_lines_that_submitted_them(tmp_path: Path) -> None:
    package = install(tmp_path, source=BACKGROUND)

    async def main() -> None:
        package.submit("a")
        package.submit("b")
        await package.save_with_timeout()
        await asyncio.sleep(2)

    assert lines_that_write(lambda: asyncio.run(main())) == {
        'package.submit("a")',
        'package.submit("b")',
        "await package.save_with_timeout()",
    }


@pytest.mark.costly
@pytest.mark.parametrize("examples", [8, 100])
def test_short_search_crashes_at_every_line(
    examples: int, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = install(tmp_path)
    monkeypatch.setattr(tables, "_EXAMPLES_MAX", 2)  # the default budget, as for a test with slow runs

    interrupted = set()

    def program(started: list[str]) -> None:
        interrupted.update(started[-1:])
        started.append("a")
        storage.save("a")
        started.append("b")
        storage.save("b")
        started.append("c")
        storage.save("c")
        started.append("d")
        storage.save("d")
        started.append("e")
        storage.save("e")

    @settings(database=None, derandomize=True, max_examples=examples)
    @tercet.simulate(clients=1, faults="kill")
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(program, [])

    test()
    assert interrupted == set("abcde")
    assert re.search(r"left for a longer search: \d+ of 2\d\d crashes", capsys.readouterr().err)


@pytest.mark.costly
def test_line_is_crashed_at_before_healing_and_later_lines_are_counted_apart(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    storage = install(tmp_path)

    def program(is_final: bool) -> None:
        storage.save("a")
        if is_final:
            storage.save("b")

    @settings(database=None, derandomize=True, max_examples=4)
    @tercet.simulate(clients=1, faults="kill")
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(program, False)
        await world.wait_until_healed()
        await trio.sleep(1)
        await world.clients[0].run(program, True)

    test()
    summary = capsys.readouterr().err
    assert re.search("crashed at [1-9] of 40 points", summary)
    assert "only after wait_until_healed, so without faults: the file calls of 1 line" in summary
