"""C code, here libc through ctypes, cannot change real files, reach real addresses or start processes."""

from __future__ import annotations

import ctypes
import errno
import importlib
import os
import pwd
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

import tercet
from tercet.sim.engine.escape_guard import Escape, harness
from tercet.sim.host_os.isolation import barrier
from tercet.sim.host_os.kernel import current_kernel
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.sim.host_os.programs import run

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the barrier needs seccomp")

libc = ctypes.CDLL(None, use_errno=True)
libc_with_gil = ctypes.PyDLL(None)

CHANGES: dict[str, Callable[[bytes], int]] = {
    "create": lambda path: libc.open(path + b".new", os.O_CREAT | os.O_WRONLY, 0o600),
    "create, holding the GIL": lambda path: libc_with_gil.creat(path + b".new", 0o600),
    "overwrite": lambda path: libc.open(path, os.O_RDWR),
    "truncate": lambda path: libc.truncate(path, ctypes.c_long(0)),
    "rename": lambda path: libc.rename(path, path + b".new"),
    "unlink": lambda path: libc.unlink(path),
    "chmod": lambda path: libc.chmod(path, 0),
    "utimes": lambda path: libc.utimes(path, None),
    "mkdir": lambda path: libc.mkdir(path + b".new", 0o700),
    "symlink": lambda path: libc.symlink(b"target", path + b".new"),
}


@pytest.fixture
def real(tmp_path: Path) -> Iterator[Path]:
    """A real file, which the test must leave as it is, and alone in its directory."""
    path = tmp_path / "real"
    path.write_text("data")
    changed_at = path.stat().st_ctime_ns
    yield path
    assert list(tmp_path.iterdir()) == [path]
    assert (path.read_text(), path.stat().st_ctime_ns) == ("data", changed_at)


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        yield listener


def call_with_address(function: Callable[..., int], port: int) -> int:
    address = struct.pack("H", socket.AF_INET) + struct.pack("!H4B8x", port, 127, 0, 0, 1)
    descriptor = libc.socket(socket.AF_INET, socket.SOCK_STREAM, 0)
    result = function(descriptor, address, len(address))
    libc.close(descriptor)
    return result


@pytest.mark.parametrize("name", CHANGES)
def test_change_of_a_real_file_fails_the_run_even_if_the_error_is_ignored(name: str, real: Path) -> None:
    with pytest.raises(Escape, match=rf"system call \w+\('{real}.*was blocked: it would change the real"):
        run(lambda: CHANGES[name](bytes(real)))


@pytest.mark.parametrize("caller", ["test function", "Trio program"])
def test_async_code_is_confined_too(caller: str, real: Path) -> None:
    async def remove() -> None:
        libc.unlink(bytes(real))

    async def test(world: SimulatedWorld) -> None:
        await (remove() if caller == "test function" else world.host("app").run(remove))

    with pytest.raises(Escape, match="unlink"):
        SimulatedWorld(0).run(test)


def test_file_from_before_the_run_cannot_be_written(real: Path) -> None:
    with real.open("ab", buffering=0) as file, pytest.raises(Escape, match="opened before the run"):
        run(lambda: file.write(b"more"))


def test_escape_replaces_the_error_of_the_library_and_no_connection_arrives(server: socket.socket) -> None:
    port = server.getsockname()[1]

    def program() -> None:
        if call_with_address(libc.connect, port) < 0:
            raise ConnectionError("is the server running?")

    with pytest.raises(Escape, match=rf"connect\('127.0.0.1:{port}'\).*real network") as raised:
        run(program)
    assert isinstance(raised.value.__cause__, ConnectionError)
    with pytest.raises(BlockingIOError):
        server.accept()


def test_binding_and_sending_are_blocked(server: socket.socket) -> None:
    with pytest.raises(Escape, match=r"bind\('127.0.0.1:0'\)"):
        run(lambda: call_with_address(libc.bind, 0))
    with socket.create_connection(server.getsockname()) as client, pytest.raises(Escape, match="sendto"):
        run(lambda: libc.send(client.fileno(), b"x", 1, 0))


def test_c_code_that_gets_a_simulated_descriptor_fails_with_the_reason() -> None:
    with pytest.raises(Escape, match="C code cannot use a simulated file"):
        run(lambda: libc.fdopen(os.open("file", os.O_CREAT | os.O_WRONLY), b"w"))


def test_starting_a_process_is_blocked(real: Path) -> None:
    with pytest.raises(Escape, match="real process"):
        run(lambda: libc.system(b"rm " + bytes(real)))


def test_watch_of_the_real_disk_is_refused(real: Path) -> None:
    in_modify = 2

    def program() -> None:
        descriptor = libc.inotify_init()
        libc.inotify_add_watch(descriptor, bytes(real), in_modify)
        libc.close(descriptor)

    with pytest.raises(Escape, match="inotify is not simulated; turn off reloading"):
        run(program)


def test_c_code_can_read_files_and_look_up_users(real: Path) -> None:
    def program() -> tuple[bytes, object]:
        buffer = ctypes.create_string_buffer(10)
        descriptor = libc.open(bytes(real), os.O_RDONLY)
        libc.read(descriptor, buffer, 10)
        libc.close(descriptor)
        return buffer.value, pwd.getpwuid(0)

    assert run(program)[0] == (b"data", pwd.getpwuid(0))


def test_simulator_can_connect_and_can_allow_an_address(server: socket.socket) -> None:
    port = server.getsockname()[1]

    def program() -> list[int]:
        with harness():
            results = [call_with_address(libc.connect, port)]
        current_kernel().allow_real(f"127.0.0.1:{port}")
        return [*results, call_with_address(libc.connect, port)]

    assert run(program)[0] == [0, 0]
    with pytest.raises(Escape):
        run(lambda: call_with_address(libc.connect, port))


def test_thread_that_outlives_its_run_is_free_except_for_what_was_blocked(tmp_path: Path) -> None:
    has_ended = threading.Event()
    results: list[int] = []

    def background() -> None:
        has_ended.wait()
        results.append(libc.mkdir(bytes(tmp_path / "allowed"), 0o700))
        libc.mkdir(bytes(tmp_path / "blocked"), 0o700)
        results.append(ctypes.get_errno())

    pool = threading.Thread(target=background)

    def program() -> None:
        with harness():  # a real thread, like one that C code starts
            pool.start()
        libc.mkdir(bytes(tmp_path / "blocked"), 0o700)

    with pytest.raises(Escape):
        run(program)
    has_ended.set()
    pool.join()
    assert results == [0, errno.EPERM]
    assert os.listdir(tmp_path) == ["allowed"]


def test_run_leaves_no_filter_thread_or_descriptor_behind() -> None:
    def confinement() -> list[str]:
        status = Path("/proc/thread-self/status").read_text().splitlines()
        return [line for line in status if line.startswith(("Seccomp", "NoNewPrivs"))]

    before = confinement()
    threads = set(threading.enumerate())
    run(list)
    descriptors = set(os.listdir("/proc/self/fd"))
    run(list)
    assert set(os.listdir("/proc/self/fd")) <= descriptors
    assert set(threading.enumerate()) <= threads  # idle threads of earlier tests may end at any time
    assert confinement() == before


def test_summary_names_what_is_trusted_without_a_barrier(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    @tercet.simulate(seeds=1)
    async def test(world: SimulatedWorld) -> None:
        pass

    test()
    assert "not simulated" not in capsys.readouterr().err
    monkeypatch.setattr(barrier, "_connect", lambda pid: None)
    test()
    assert f"trusted, not simulated: {barrier.UNGUARDED}" in capsys.readouterr().err


def test_exception_of_a_signal_handler_ends_the_run() -> None:
    def time_out(*_: object) -> None:
        raise TimeoutError("the test runner's limit")

    caller = threading.get_ident()

    async def test(world: SimulatedWorld) -> None:
        with harness():
            signal.pthread_kill(caller, signal.SIGUSR1)
        while True:
            await world._sim.sleep(1e-4)

    previous = signal.signal(signal.SIGUSR1, time_out)
    try:
        with pytest.raises(TimeoutError, match="runner's limit"):
            SimulatedWorld(0, limit=1e6).run(test)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert run(list) == ([], pytest.approx(0, abs=1))


def test_module_cannot_start_a_process_while_it_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "late_settings.py").write_text("import subprocess\nsubprocess.run(['true'])\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    monkeypatch.setattr(sys, "pycache_prefix", None)
    with pytest.raises(Escape, match=r"^subprocess.Popen\('true'\) called from late_settings:2: [^;]*$"):
        run(lambda: importlib.import_module("late_settings"))
    assert os.listdir(tmp_path / "__pycache__")


@pytest.mark.costly
def test_listed_package_is_rejected_if_the_program_is_the_first_to_import_it(tmp_path: Path) -> None:
    script = """
import sys, tercet
def program():
    from lmdb import open
    open("database")
try:
    tercet.SimulatedWorld(0).run(lambda world: world.host("app").run(program))
except Exception as error:
    print(repr(error))
sys.modules["lmdb"].open("afterward").close()
"""
    output = subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path, text=True)
    assert output.startswith("Escape('lmdb.open called from __main__:5")
    assert os.listdir(tmp_path) == ["afterward"]


def test_caught_escape_is_the_headline_of_a_later_failure() -> None:
    def program() -> None:
        with suppress(Escape):
            subprocess.run(["true"])
        sys.exit(3)

    with pytest.raises(Escape, match=r"subprocess\.Popen") as raised:
        run(program)
    assert "exited with 3" in str(raised.value.__cause__)


def test_blocked_write_of_a_buffered_file_is_not_repeated_after_the_run(tmp_path: Path) -> None:
    path = tmp_path / "real.log"
    with path.open("w") as file:

        def program() -> None:
            file.write("line")
            file.flush()

        async def test(world: SimulatedWorld) -> None:
            await world.host("a").run(program)

        with pytest.raises(Escape, match=r"real\.log"):
            SimulatedWorld(0).run(test)
    assert path.read_text() == ""
