"""Threads that C code starts: virtual time waits for them, and they cannot wake a simulated wait."""

from __future__ import annotations

import ctypes
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from tercet.sim.engine.escape_guard import Escape
from tercet.sim.host_os import native_threads
from tercet.sim.host_os.isolation.barrier import supervisor_connection
from tercet.sim.testbed.control import WorldControl
from tercet.sim.testbed.world import SimTimeout, SimulatedWorld

pytestmark = [
    pytest.mark.needs("cc"),
    pytest.mark.skipif(sys.platform != "linux", reason="the threads are found in /proc"),
]

LIBRARY = """
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <unistd.h>

static pthread_t thread;
static atomic_int is_done, sleeper;
static sem_t jobs;

static void *call_later(void *callback) {
    usleep(20000);
    if (callback) ((void (*)(void))callback)();
    is_done = 1;
    return 0;
}
static void *wait_for_timer(void *unused) {
    struct pollfd timer = {timerfd_create(CLOCK_MONOTONIC, 0), POLLIN};
    timerfd_settime(timer.fd, 0, &(struct itimerspec){.it_value.tv_nsec = 50000000}, 0);
    poll(&timer, 1, -1);
    close(timer.fd);
    is_done = 1;
    return 0;
}
static void *write_later(void *descriptor) { usleep(20000); return (void *)write((long)descriptor, "x", 1); }
static void *sleep_forever(void *unused) { sleeper = syscall(SYS_gettid); for (;;) sleep(1000); }
static void *wait_for_job(void *unused) { sem_wait(&jobs); return 0; }

void start(void *callback) { is_done = 0; pthread_create(&thread, 0, call_later, callback); }
void start_timer(void *unused) { is_done = 0; pthread_create(&thread, 0, wait_for_timer, 0); }
void start_writer(long descriptor) { pthread_create(&thread, 0, write_later, (void *)descriptor); }
void start_sleeper(void) {
    char path[64];
    int call = 0;
    sleeper = 0;
    pthread_create(&thread, 0, sleep_forever, 0);
    while (!sleeper) usleep(1000);
    sprintf(path, "/proc/self/task/%d/syscall", sleeper);
    while (call != SYS_clock_nanosleep && call != SYS_nanosleep) {
        FILE *file = fopen(path, "r");
        if (fscanf(file, "%d", &call) != 1) usleep(1000);
        fclose(file);
    }
}
void cancel(void) { pthread_cancel(thread); pthread_join(thread, 0); }
void start_idle_worker(void) { sem_init(&jobs, 0, 0); pthread_create(&thread, 0, wait_for_job, 0); }
int done(void) { return is_done; }
void join(void) { sem_post(&jobs); pthread_join(thread, 0); }
"""
PRELUDE = """
import asyncio, ctypes, os, queue, sys, threading, time
library = ctypes.CDLL(sys.argv[1])
Callback = ctypes.CFUNCTYPE(None)
"""


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if supervisor_connection() is None:
        pytest.skip("the system has no barrier")
    path = tmp_path_factory.mktemp("native") / "libworker.so"
    command = ["cc", "-shared", "-fPIC", "-pthread", "-xc", "-o", str(path), "-"]
    subprocess.run(command, input=LIBRARY, text=True, check=True)
    return path


@pytest.fixture(autouse=True)
def _long_waits_for_a_slow_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    limit_waits(monkeypatch, 60.0)


@pytest.fixture
def sleeper(library: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let virtual time overtake a thread soon, and stop the thread of ``start_sleeper`` afterward."""
    limit_waits(monkeypatch, 0.05)
    yield
    ctypes.CDLL(str(library)).cancel()


def limit_waits(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    monkeypatch.setattr(
        native_threads, "WAIT_SECONDS_MAX", dict.fromkeys(native_threads.WAIT_SECONDS_MAX, seconds)
    )


def run(library: Path, source: str, world: SimulatedWorld | None = None) -> str:
    async def test(world: SimulatedWorld) -> str:
        program = PRELUDE + textwrap.dedent(source)
        output: str = await world.host("app").run(["python", "-c", program, str(library)])
        return output

    return (world or SimulatedWorld(0, limit=30)).run(test)


@pytest.mark.parametrize("function", ["start", "start_timer"])
def test_timeout_does_not_expire_while_a_thread_is_busy(library: Path, function: str) -> None:
    source = f"""
        library.{function}(None)
        time.sleep(0.01)
        print(library.done())
        library.join()
    """
    assert run(library, source) == "1\n"


def test_callback_can_read_a_file_and_print_while_the_program_waits(library: Path) -> None:
    source = """
        with open("/tmp/data", "wb") as file:
            file.write(b"abcdef")
        file = open("/tmp/data", "rb", buffering=0)
        callback = Callback(lambda: print(file.seek(1), file.read(2), file.read(), flush=True))
        library.start(callback)
        library.join()
    """
    assert run(library, source) == "1 b'bc' b'def'\n"


def test_callback_can_use_a_lock_for_which_no_thread_waits(library: Path) -> None:
    source = """
        event = threading.Event()
        callback = Callback(event.set)
        library.start(callback)
        time.sleep(1)
        print(event.wait(1))
        library.join()
    """
    assert run(library, source) == "True\n"


def test_process_does_not_free_a_callback_that_a_thread_will_call(library: Path) -> None:
    source = """
        callback = Callback(lambda: print("called", flush=True))
        library.start(callback)
    """
    assert run(library, source) == "called\n"
    ctypes.CDLL(str(library)).join()


def test_idle_thread_is_not_awaited_or_reported(library: Path) -> None:
    world = SimulatedWorld(0)
    assert run(library, "library.start_idle_worker(); time.sleep(5); library.join()", world) == ""
    assert not WorldControl(world).untested_assumptions()


@pytest.mark.parametrize(
    ("wake", "wait", "call"),
    [
        ("event.set", "event.wait(5)", r"lock\.release"),
        ("lambda: items.put(1)", "items.get()", r"SimpleQueue\.put called from __main__:\d+"),
        (
            "lambda: loop.call_soon_threadsafe(loop.stop)",
            "loop.run_forever()",
            r"socket\.send called from __main__",
        ),
    ],
)
def test_waking_a_simulated_wait_is_refused(library: Path, wake: str, wait: str, call: str) -> None:
    source = f"""
        event = threading.Event()
        items = queue.SimpleQueue()
        loop = asyncio.new_event_loop()
        callback = Callback({wake})
        threading.Timer(1, library.start, [callback]).start()  # when the main thread already waits
        {wait}
    """
    with pytest.raises(Escape, match=call + r".* in a thread that .* has started: .* asyncio\.to_thread"):
        run(library, source)
    ctypes.CDLL(str(library)).join()


def test_write_to_a_simulated_pipe_is_refused(library: Path) -> None:
    source = """
        reader, writer = os.pipe()
        library.start_writer(ctypes.c_long(writer))
        os.read(reader, 1)
    """
    with pytest.raises(Escape, match=r"write\('a simulated descriptor'\) from C code was blocked"):
        run(library, source)
    ctypes.CDLL(str(library)).join()


def test_write_to_a_simulated_file_is_refused(library: Path) -> None:
    source = """
        file = open("/tmp/data", "wb", buffering=0)
        def write():
            try:
                file.write(b"x")
            except PermissionError:
                pass
        callback = Callback(write)
        library.start(callback)
        library.join()
    """
    with pytest.raises(Escape, match=r"FileIO\.write called from __main__:\d+ in a thread .* io\.BytesIO"):
        run(library, source)


def test_remedy_works(library: Path) -> None:
    source = """
        async def main():
            library.start(None)
            await asyncio.wait_for(asyncio.to_thread(library.join), 0.01)
            print(library.done())
        asyncio.run(main())
    """
    assert run(library, source) == "1\n"


@pytest.mark.usefixtures("sleeper")
def test_thread_that_never_rests_is_overtaken_and_reported(library: Path) -> None:
    world = SimulatedWorld(0)
    with pytest.raises(ZeroDivisionError) as caught:
        run(library, "library.start_sleeper(); time.sleep(5); 1 / 0", world)
    assert "Virtual time went on while a thread of" in "".join(caught.value.__notes__)
    assert "that no program waits for a thread of libworker.so" in WorldControl(world).untested_assumptions()

    later_world = SimulatedWorld(0)
    run(library, "time.sleep(5)", later_world)
    assert not WorldControl(later_world).untested_assumptions()


@pytest.mark.usefixtures("sleeper")
def test_time_limit_names_a_thread_that_still_works(library: Path) -> None:
    with pytest.raises(Escape, match=r"a thread of libworker\.so was still working") as caught:
        run(library, "library.start_sleeper(); threading.Event().wait()")
    assert isinstance(caught.value.__cause__, SimTimeout)
