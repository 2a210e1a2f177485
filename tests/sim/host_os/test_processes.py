"""Each program is a process: its identity, its exit, its signals, and the faults that end it."""

from __future__ import annotations

import asyncio
import atexit
import fcntl
import os
import signal
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet.sim.engine.escape_guard import Escape
from tercet.sim.faults.catalog import Fault
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.sim.host_os.programs import leaves_nothing_behind, run

__all__ = ["leaves_nothing_behind"]

pytestmark = pytest.mark.filterwarnings("error")


def test_programs_of_a_host_have_their_own_pid_directory_and_handlers() -> None:
    def first() -> None:
        os.chdir("/tmp")
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        time.sleep(10)

    async def test(world: SimulatedWorld) -> None:
        host = world.host("a")
        other = host.start(first)
        await trio.sleep(1)
        pid = other.pid
        assert pid not in (None, await host.run(os.getpid))
        assert await host.run(os.getcwd) == "/data"
        assert await host.run(signal.getsignal, signal.SIGTERM) is signal.SIG_DFL
        await host.run(os.kill, pid, 0)
        assert await host.run(os.getpgid, pid) == pid
        with pytest.raises(ProcessLookupError):
            await world.host("b").run(os.kill, pid, 0)
        with pytest.raises(ChildProcessError):
            await host.run(os.waitpid, pid, 0)
        await other.wait()
        with pytest.raises(ProcessLookupError):
            await host.run(os.kill, pid, 0)

    SimulatedWorld(1).run(test)


@pytest.mark.costly
@pytest.mark.parametrize(("fault", "outcomes"), [("kill", {False}), ("power-cut", {False, True})])
def test_pid_is_reused_only_after_a_reboot(fault: str, outcomes: set[bool]) -> None:
    async def test(world: SimulatedWorld) -> bool:
        program = world.host("a").start(trio.sleep_forever)
        await trio.sleep(1)
        pid = program.pid
        world.inflict(fault, "a").heal()
        await trio.sleep(1)
        return program.pid == pid

    assert {SimulatedWorld(seed).run(test) for seed in range(8)} == outcomes


def test_normal_exit_joins_threads_runs_handlers_flushes_files_and_stops_daemons() -> None:
    events: list[str] = []
    kept: list[object] = []

    def later(seconds: float, event: str) -> None:
        time.sleep(seconds)
        events.append(event)

    def after_main(main: threading.Thread) -> None:
        main.join()
        later(1, f"main is alive: {main.is_alive()}")

    def program() -> None:
        kept.append(file := open("file", "w"))  # noqa: SIM115
        fcntl.flock(file, fcntl.LOCK_EX)
        atexit.register(file.write, "unflushed")
        atexit.register(events.append, "registered first")
        atexit.register(later, 1, "registered last")
        atexit.unregister(atexit.register(lambda: events.append("unregistered")))
        threading.Thread(target=after_main, args=(threading.main_thread(),)).start()
        threading.Thread(target=later, args=(5, "daemon"), daemon=True).start()
        kept.append(pool := ThreadPoolExecutor())
        pool.submit(later, 2, "pool")

    def successor() -> str:
        with open("file") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            time.sleep(10)
            return file.read()

    async def test(world: SimulatedWorld) -> str:
        await world.host("a").run(program)
        return await world.host("a").run(successor)

    assert SimulatedWorld(1).run(test) == "unflushed"
    assert events == ["main is alive: False", "pool", "registered last", "registered first"]


def test_exit_handler_that_raises_fails_the_test() -> None:
    with pytest.raises(FileNotFoundError):
        run(lambda: atexit.register(os.remove, "missing"))


def test_assertion_of_a_finalizer_at_exit_fails_the_test_and_the_others_still_run() -> None:
    calls: list[str] = []

    def check() -> None:
        assert calls, "nothing was called"

    def program() -> None:
        weakref.finalize(check, calls.append, "older")
        weakref.finalize(check, check)

    with pytest.raises(AssertionError, match="nothing was called"):
        run(program)
    assert calls == ["older"]


def test_failed_cleanup_of_a_finalizer_at_exit_does_not_fail_the_test() -> None:
    def program() -> None:
        weakref.finalize(program, os.remove, "missing")

    run(program)


@pytest.mark.parametrize("way", ["method", "os.kill", "fault"])
def test_killed_process_releases_its_lock_and_port_while_the_others_go_on(way: str) -> None:
    holders: list[int] = []

    def worker(number: int) -> None:
        atexit.register(holders.append, -1)
        time.sleep(number / 10)
        with open("lock", "w") as file:
            fcntl.lockf(file, fcntl.LOCK_EX)
            with socket.create_server(("", 80)):
                holders.append(number)
                time.sleep(100)

    async def test(world: SimulatedWorld) -> list[int]:
        host = world.host("a")
        programs = [host.start(worker, number) for number in (1, 2)]
        await trio.sleep(1)
        if way == "method":
            programs[0].kill()
        elif way == "os.kill":
            await host.run(os.kill, programs[0].pid, signal.SIGKILL)
        else:
            world.inflict("kill-process", host, amount=1).heal()
        await trio.sleep(1)
        return [program.starts for program in programs]

    assert SimulatedWorld(1).run(test) == [2, 1]
    assert holders == [1, 2]


def test_triggered_kill_process_hits_the_process_that_made_the_call() -> None:
    async def test(world: SimulatedWorld) -> list[int]:
        host = world.host("a")
        programs = [
            host.start(time.sleep, 1),
            host.start(Path("f").write_text, "x"),
            host.start(time.sleep, 1),
        ]
        await trio.sleep(2)
        return [program.starts for program in programs]

    fault = Fault(0, "kill-process", 10, ("a",), event="write", host="a")
    assert SimulatedWorld(1, schedule=(fault,)).run(test) == [1, 2, 1]


@pytest.mark.costly
def test_search_kills_one_process_of_a_host_that_runs_several() -> None:
    def writer() -> None:
        time.sleep(0.005)
        with open("lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            Path("state").write_text("dirty")
            time.sleep(0.1)
            Path("state").write_text("clean")

    def reader() -> None:
        """It repairs the state when it starts, so only the death of the writer alone can break it."""
        for number in range(4):
            with open("lock", "w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                if not number:
                    Path("state").write_text("clean")
                assert Path("state").read_text() == "clean"
            time.sleep(0.01)

    @tercet.simulate(clients=1, seeds=100)
    async def test(world: SimulatedWorld) -> None:
        for program in [world.clients[0].start(one) for one in (reader, writer)]:
            await program.wait()

    with pytest.raises(AssertionError) as failure:
        test()
    assert "kill-process" in "".join([str(failure.value), *getattr(failure.value, "__notes__", ())])


# -- signals --------------------------------------------------------------------------------------


def on_asyncio() -> None:
    async def main() -> None:
        stop = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
        await stop.wait()

    asyncio.run(main())


async def on_trio() -> None:
    with trio.open_signal_receiver(signal.SIGTERM) as receiver:
        assert await anext(receiver) == signal.SIGTERM


async def exits_on_trio() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    await trio.sleep_forever()


def pauses() -> None:
    signal.signal(signal.SIGTERM, lambda *_: None)
    signal.pause()


def waits_for_the_signal() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    time.sleep(1.5)
    assert signal.sigwait([signal.SIGTERM]) is signal.SIGTERM


def exits_in_accept() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with socket.create_server(("", 80)) as server:
        server.accept()


def is_interrupted_in_a_lock() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    threading.Event().wait()


def leaves_a_thread() -> None:
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    threading.Thread(target=stop.wait).start()


def terminate(function: Callable[[], Any]) -> tuple[list[str], int]:
    """Terminate a program at 1 s, with 2 s of grace. Return the host's events and the number of starts."""

    async def test(world: SimulatedWorld) -> tuple[list[str], int]:
        program = world.host("a").start(function)
        world.play((tercet.Fault(1000, "terminate", 100, ("a",), 2000),))
        await world.wait_until_healed()
        await trio.sleep(0.01)
        events = [event for event in world.timeline if event.host == "a"]
        return [f"{event.at:.1f} {event.text.split()[-1]}" for event in events[:1]], program.starts

    return SimulatedWorld(1).run(test)


@pytest.mark.costly
@pytest.mark.parametrize(
    "program",
    [on_asyncio, on_trio, lambda: trio.run(on_trio), exits_on_trio, pauses, exits_in_accept,
     is_interrupted_in_a_lock, leaves_a_thread],
)  # fmt: skip
def test_terminate_lets_a_program_shut_down_and_restarts_it(program: Callable[[], Any]) -> None:
    assert terminate(program) == (["1.0 down"], 2)


def test_blocked_signal_stays_pending_until_sigwait() -> None:
    assert terminate(waits_for_the_signal) == (["1.5 down"], 2)


def test_terminate_kills_a_program_without_a_handler_at_once_and_a_slow_one_after_the_grace() -> None:
    def slow() -> None:
        signal.signal(signal.SIGTERM, lambda *_: time.sleep(60))
        time.sleep(60)

    assert terminate(lambda: time.sleep(60)) == (["1.0 SIGTERM"], 2)
    assert terminate(slow) == (["3.0 SIGKILL"], 2)


def test_exception_during_a_shutdown_fails_the_test() -> None:
    def program() -> None:
        pauses()
        os.remove("missing")

    with pytest.raises(FileNotFoundError):
        terminate(program)


def test_handler_runs_in_the_main_thread_and_the_interrupted_sleep_continues() -> None:
    calls = []

    def program() -> None:
        began = time.monotonic()

        def handler(number: int, _: object) -> None:
            calls.append((number, threading.current_thread().name, round(time.monotonic() - began)))

        signal.signal(signal.SIGUSR1, handler)
        threading.Timer(1, os.kill, (os.getpid(), signal.SIGUSR1)).start()
        time.sleep(3)
        signal.raise_signal(signal.SIGUSR1)
        signal.raise_signal(signal.SIGCHLD)
        with ThreadPoolExecutor() as pool, pytest.raises(ValueError, match="main thread"):
            pool.submit(signal.signal, signal.SIGUSR1, handler).result()

    run(program)
    assert calls == [(signal.SIGUSR1, "MainThread", 1), (signal.SIGUSR1, "MainThread", 3)]


def test_signal_that_would_stop_a_process_or_end_the_test_is_refused() -> None:
    async def test(_: SimulatedWorld) -> None:
        signal.raise_signal(signal.SIGTERM)

    with pytest.raises(Escape, match="would end the test"):
        SimulatedWorld(1).run(test)
    with pytest.raises(Escape, match="SIGSTOP"):
        run(lambda: os.kill(os.getpid(), signal.SIGSTOP))
