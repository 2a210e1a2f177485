"""The search tries every fault point, reports the worst failure first, and states what a pass covered."""

from __future__ import annotations

import os
import re
import signal
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from hypothesis import settings

import tercet
from tercet.sim.search.plan import read_plan

from tests.support.plugins.tiers import nightly
from tests.support.sim.search.searches import replace_atomically, search, sync
from tests.support.user_pytest import run_pytest

pytestmark = pytest.mark.costly


def rename_twice_among_many_writes(saved: list[int]) -> None:
    assert not saved or os.path.exists("state")
    Path("state").write_text("old")
    saved.append(1)
    with open("state.new", "wb", buffering=0) as file:
        for _ in range(300):
            file.write(b"x")
    os.rename("state", "state.old")
    os.rename("state.new", "state")


async def rename_twice_in_a_task(saved: list[int]) -> None:
    rename_twice_among_many_writes(saved)


@pytest.mark.parametrize("program", [rename_twice_among_many_writes, nightly(rename_twice_in_a_task)])
def test_kill_between_two_renames_is_found_in_few_runs_and_named(program: Any) -> None:
    report = search(program, examples=60)
    place = r"rename_twice_among_many_writes at test_search\.py:\d+"
    assert re.search(rf"kill c1, right (before|after) c1 calls rename on /data/state.* in {place}", report)
    assert "It needs no power cut" in report


def test_kill_between_a_call_and_the_next_line_is_found() -> None:
    def program(done: list[int]) -> None:
        if not os.path.exists("done"):
            os.mkdir("done")
            done.append(1)
        assert done

    assert "right after c1 calls mkdir" in search(program, faults="kill")


@pytest.mark.parametrize(("size", "is_torn"), [(4096, False), (4097, True)])
def test_kill_tears_a_write_that_crosses_a_page_boundary(size: int, is_torn: bool) -> None:
    def program(_: list[int]) -> None:
        with open("state", "ab", buffering=0) as file:
            assert file.tell() % size == 0
            file.write(b"x" * size)

    report = search(program, 12, faults="kill")
    assert "after 4,096 of 4,097 bytes" in report if is_torn else not report


def test_pass_reports_that_async_programs_of_one_host_were_not_interleaved(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def program() -> None:
        sync(".")

    @tercet.simulate(clients=1, faults="none", seeds=1)
    async def test(world: tercet.SimulatedWorld) -> None:
        world.clients[0].start(time.sleep, 1)
        await world.clients[0].run(program)

    test()
    assert "trusted, not simulated: the atomicity of a Trio task's file calls" in capsys.readouterr().err


def test_bug_that_needs_a_second_kill_during_the_recovery_is_found() -> None:
    def program(saved: list[int]) -> None:
        if os.path.exists("running"):  # the recovery rewrites the state in place
            Path("state").write_text(Path("state").read_text() if saved else "")
        assert not saved or Path("state").read_text() == "value"
        if not saved:
            Path("state").write_text("value")
            saved.append(1)
        Path("running").touch()
        for number in range(3):
            Path(f"file{number}").touch()

    report = search(program, faults="kill")
    assert "Fails with 2 injected faults" in report


def log_without_directory_sync(synced: list[int]) -> None:
    assert not synced or os.path.exists("log")
    with open("log", "ab", buffering=0) as log:
        for _ in range(3):
            log.write(b"x")
            os.fsync(log.fileno())
            synced.append(1)
            time.sleep(1)


@pytest.mark.nightly
def test_failure_that_only_posix_allows_names_the_option_that_skips_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    report = search(log_without_directory_sync)
    assert 'simulate(file_system="common")' in report
    assert re.search(r"--tercet-replay '\d+,(pct,)?posix,", report)
    assert search(log_without_directory_sync, 60, file_system="common") == ""
    assert "power cuts assumed ext4 or XFS" in capsys.readouterr().err


@pytest.mark.parametrize("seeds", [None, nightly(100)])
@pytest.mark.parametrize("is_in_place", [True, nightly(False)])
def test_worse_failure_is_reported_before_one_that_is_easier_to_find(
    is_in_place: bool, seeds: int | None
) -> None:
    def save_twice(saved: list[int]) -> None:
        """The name is never synced, and the second version's data is not either."""
        assert not saved or Path("data").read_text() == "value"
        Path("new").write_text("value")
        sync("new")
        os.rename("new", "data")
        sync("data")
        saved.append(1)
        time.sleep(1)
        Path("data" if is_in_place else "new").write_text("value")
        if not is_in_place:
            os.rename("new", "data")
        time.sleep(1)

    if is_in_place:
        assert "It needs no power cut" in search(save_twice, seeds=seeds)
    else:
        assert "such as ext4 or XFS" in search(save_twice, 400, faults="power-cut", seeds=seeds)


def test_pass_reports_what_it_covered(capsys: pytest.CaptureFixture[str]) -> None:
    assert search(replace_atomically, 90, faults="kill,power-cut") == ""
    assert re.fullmatch(
        r"\S+ passed: 91 runs; faults that fired: kill, power-cut\n"
        r"  runs by source: first run 1, crashes \d+, second crashes \d+, random \d+\n"
        r"  crashed at 10 of 10 points before and after writes and syncs\n"
        r"  left for a longer search: \d+ of 200 second crashes\n",
        capsys.readouterr().err,
    )


def test_plan_with_a_fault_before_a_write_round_trips_through_text() -> None:
    text = "7,pct,posix,kill@0+20:a^write3:a"
    assert str(read_plan(text)) == text


SHARDED = """
import os
import pytest
import tercet
from hypothesis import given, settings, strategies

def program(saved, is_broken):
    assert not saved or os.path.exists("state")
    for name in ("state", "state.new"):
        open(name, "a").close()
    saved.append(1)
    if is_broken:
        os.remove("state")
    os.rename("state.new", "state")

@pytest.mark.parametrize("is_broken", [False, True])
@settings(max_examples=40, database=None)
@tercet.simulate(clients=1, faults="kill")
async def test_files(world, is_broken):
    await world.run_clients(program, [], is_broken)

@settings(max_examples=1, database=None)
@given(strategies.integers())
@tercet.simulate(clients=1, faults="none")
async def test_given(world, number):
    pass
"""


def test_shards_divide_budget_and_fault_points_and_a_failure_replays_without_them(tmp_path: Path) -> None:
    (tmp_path / "test_sharded.py").write_text(SHARDED)
    output = run_pytest(
        tmp_path, "-p", "xdist.plugin", "-n", "1", "--tercet-shards", "2", "-k", "files", "-vv"
    )
    covered = (
        r"test_files\[False-shard[12]of2\]: 21 runs; .*\n(?:.*\n){3}  at writes, syncs and sends: kill 3 of 3"
    )
    assert len(re.findall(covered, output)) == 2, output
    test, plan = re.findall(r"pytest '(\S+)' --tercet-replay '([^']+)'", output)[0]
    assert test == "test_sharded.py::test_files[True]"
    assert "1 failed" in run_pytest(tmp_path, test, "--tercet-replay", plan)


@pytest.mark.parametrize("name", ["test_files[False]", nightly("test_given")])
def test_seconds_option_replaces_the_number_of_examples(name: str, tmp_path: Path) -> None:
    (tmp_path / "test_sharded.py").write_text(SHARDED)
    output = run_pytest(tmp_path, f"test_sharded.py::{name}", "--tercet-seconds", "1", "--durations", "1")
    assert "1 passed" in output, output
    assert float(re.findall(r"([\d.]+)s call", output)[0]) >= 1


def test_one_of_two_programs_is_killed_at_each_of_its_fault_points() -> None:
    def writer() -> None:
        time.sleep(1)
        os.rename("state", "state.old")
        os.rename("state.old", "state")

    def reader() -> None:
        Path("state").touch()
        for _ in range(200):
            time.sleep(0.01)
            assert os.path.exists("state")

    @settings(database=None, derandomize=True, max_examples=10)
    @tercet.simulate(faults="kill-process")
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a", writer)
        await world.host("a").run(reader)

    with pytest.raises(AssertionError) as caught:
        test()
    assert re.search("kill-process a.* calls rename", caught.value.__notes__[-1])


def test_pass_reports_that_threads_were_preempted(capsys: pytest.CaptureFixture[str]) -> None:
    def program(_: list[int]) -> None:
        lock = threading.Lock()

        def work() -> None:
            for _ in range(10):
                with lock:
                    pass

        threading.Thread(target=work).start()
        work()

    assert search(program, 10, faults="none") == ""
    assert "faults that fired: preempt\n" in capsys.readouterr().err


def shut_down_in_a_second(_: list[int]) -> None:
    asked = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: asked.set())
    Path("running").touch(exist_ok=False)
    asked.wait(1)
    time.sleep(1)
    os.remove("running")


def test_terminate_leaves_a_program_time_to_shut_down() -> None:
    assert search(shut_down_in_a_second, 20, faults="terminate") == ""
