"""What cannot be simulated fails with an error that names the line, and never hangs."""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import multiprocessing
import os
import posix
import py_compile
import select
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import pytest

import tercet
from tercet.sim.engine.escape_guard import Escape
from tercet.sim.host_os.isolation import watchdog
from tercet.sim.host_os.isolation.watchdog import ProgramHung
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.sim.host_os.programs import run


def select_real_file() -> None:
    with open(__file__) as file:
        select.select([file], [], [])


REFUSED: dict[str, Callable[[], object]] = {
    "subprocess.Popen": lambda: subprocess.run(["true"], capture_output=True),
    "subprocess.Popen (asyncio)": lambda: asyncio.run(asyncio.create_subprocess_exec("true")),
    "subprocess.Popen (os.system)": lambda: os.system("true"),
    "os.fork": lambda: os.fork(),
    "os.kill": lambda: os.kill(-1, 0),
    "os._exit": lambda: os._exit(0),
    "BaseProcess.start": lambda: multiprocessing.get_context("spawn").Process(target=print).start(),
    "ProcessPoolExecutor": lambda: ProcessPoolExecutor(),
    "SharedMemory": lambda: SharedMemory("absent"),
    "signal.setitimer": lambda: signal.setitimer(signal.ITIMER_VIRTUAL, 1e6),
    "time.clock_settime": lambda: time.clock_settime(time.CLOCK_MONOTONIC, 0),  # Linux rejects this clock
    "os.chroot": lambda: os.chroot("/absent"),
    "os.chroot (posix)": lambda: posix.chroot("/absent"),
    "os.setuid": lambda: os.setuid(os.getuid() + 1),
    "os.dup2": lambda: os.dup2(os.pipe()[1], 1),
    "select": select_real_file,
    "open": lambda: open("/dev/urandom", "rb"),  # noqa: SIM115
}


@pytest.mark.parametrize("name", REFUSED)
def test_unsupported_call_fails_the_run_even_if_it_is_suppressed(name: str) -> None:
    def program() -> None:
        with suppress(Exception):
            REFUSED[name]()

    with pytest.raises(Escape, match=rf"{name.split()[0]}.* called from .*test_limits:\d+"):
        run(program)


def test_blocking_call_in_a_trio_task_fails_with_advice() -> None:
    async def program() -> None:
        time.sleep(1)  # noqa: ASYNC251

    with pytest.raises(Escape, match=r"time.sleep called from .*test_limits:\d+: it would block every task"):
        run(program)


def test_logging_a_traceback_is_no_escape(caplog: pytest.LogCaptureFixture) -> None:
    def program() -> None:
        try:
            for _ in [1][1:] or {}["missing"]:  # the line is no complete statement, so it does not parse
                pass
        except KeyError:
            logging.exception("failed")

    run(program)
    assert "KeyError: 'missing'" in caplog.text


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "BLOCKED_SECONDS", 0.5)
    monkeypatch.setattr(watchdog, "CPU_SECONDS", 0.3)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("kind", ["thread", "Trio task"])
@pytest.mark.leaks("the simulator freezes a thread that hangs")
def test_watchdog_names_the_line_that_waits_for_a_real_lock(kind: str) -> None:
    real = threading.Lock()
    real.acquire()
    acquire = real.acquire  # bound before the run, so it stays real

    def in_thread() -> None:
        acquire()

    async def in_task() -> None:
        acquire()

    @tercet.simulate()
    async def test(world: SimulatedWorld) -> None:
        await world.host("app").run(in_thread if kind == "thread" else in_task)

    with pytest.raises(ProgramHung, match=rf"(?s)a {kind} .*created before the run.* acquire\(\)"):
        test()
    assert run(lambda: time.sleep(1)) == (None, 1)


@pytest.mark.costly
@pytest.mark.usefixtures("impatient")
@pytest.mark.leaks("the simulator freezes a thread that hangs")
def test_watchdog_stops_a_thread_that_spins_and_catches_everything() -> None:
    steps = [0]

    def spin() -> None:
        while True:
            with suppress(BaseException):
                while True:
                    steps[0] += 1

    with pytest.raises(ProgramHung, match=r"(?s)a thread on app has used 0.3 s of CPU time.* in spin"):
        run(spin)
    time.sleep(0.05)
    seen = steps[0]
    time.sleep(0.05)
    assert steps[0] == seen


@pytest.mark.leaks("the simulator freezes a thread that hangs")
def test_watchdog_stops_a_loop_that_only_reads_a_flag_before_the_cpu_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watchdog, "BLOCKED_SECONDS", 0.5)
    monkeypatch.setattr(watchdog, "CPU_SECONDS", 3)

    def spin() -> None:
        started = [False]
        threading.Thread(target=started.insert, args=(0, True)).start()
        while not started[0]:
            pass

    with pytest.raises(ProgramHung, match=r"(?s)a thread on app is in a loop that only reads.* in spin"):
        run(spin)


@pytest.mark.costly
def test_watchdog_lets_a_loop_compute(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "BLOCKED_SECONDS", 0.5)

    def count_down() -> int:
        left = 10_000_000
        while left:
            left -= 1
        return left

    assert run(count_down) == (0, 0)


def test_py_compile_writes_to_the_simulated_disk(tmp_path: Path) -> None:
    def compile_this_file() -> bytes:
        py_compile.compile(__file__, str(tmp_path / "compiled.pyc"))
        return (tmp_path / "compiled.pyc").read_bytes()[:4]

    assert run(compile_this_file)[0] == importlib.util.MAGIC_NUMBER
    assert not list(tmp_path.iterdir())
