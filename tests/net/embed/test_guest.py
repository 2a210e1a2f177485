"""Resources that a real embedded member shares with its program, and with other processes."""

from __future__ import annotations

import logging
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_type_hints

import pytest
import trio

import tercet
from tercet.net.common import portable
from tercet.net.config.flag_table import FLAGS, Effect, Kind
from tercet.net.config.member_config import MemberConfig
from tercet.net.embed.options import MemberOptions
from tercet.net.real.disk import RealDisk
from tercet.net.real.member_world import member_world

from tests.support.e2e.processes import TIMEOUT, free_ports
from tests.support.plugins.tiers import nightly

if TYPE_CHECKING:  # mypy reports an unused comment if it accepts one of these calls
    tercet.member(dta_dir="n1")  # type: ignore[call-arg]
    tercet.member(election_timeout="1s")  # type: ignore[arg-type]

ALONE: dict[str, Any] = {
    "listen_peer_urls": "http://127.0.0.1:0",
    "listen_client_urls": [],
    "timeout": TIMEOUT,
}
Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def start() -> Iterator[Start]:
    """Provide a function that starts a Python program with arguments."""
    with ExitStack() as stack:

        def start(*args: object) -> subprocess.Popen[str]:
            process = subprocess.Popen(
                [sys.executable, "-uc", *map(str, args)],
                text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            )  # fmt: skip
            stack.callback(stack.enter_context(process).kill)
            return process

        yield start


FORKING = """
import anyio, gc, logging, os, resource, signal, subprocess, sys, tercet
from prometheus_client import REGISTRY
from tercet.net.common.portable import open_files

def files_of_child():
    reader, writer = os.pipe()
    if not os.fork():
        files = sorted(f for f in open_files() if not f.startswith(("/dev/null", "pipe")))
        os.write(writer, repr(files).encode())
        os._exit(0)
    os.wait()
    return os.read(reader, 10000), subprocess.check_output(["ls", "/proc/self/fd"], close_fds=False)

def state():
    return (
        files_of_child(), gc.get_freeze_count() // 1000, gc.isenabled(), gc.get_threshold(), gc.callbacks[:],
        sys.getswitchinterval(), os.umask(0o22), os.getcwd(), resource.getrlimit(resource.RLIMIT_NOFILE),
        [signal.getsignal(n) for n in signal.Signals], [m.name for m in REGISTRY.collect()],
        logging.root.handlers[:], dict(os.environ),
    )

async def main(url):
    os.umask(0o22)
    before = state()
    async with tercet.member(
        listen_peer_urls="unix://peer:0", listen_client_urls=url, log_outputs="log", audit_log="audit",
        trace="trace",
    ), tercet.connect(url, timeout=60) as db:
        await db.put("k", "1")
        assert state() == before, (state(), before)
        await db.put("k", "2")
        gc.freeze()
    assert gc.get_freeze_count() > 10000
    reusing_the_numbers = [open("mine", "w") for _ in range(40)]
    assert files_of_child()[0].count(b"/mine") == 40

anyio.run(main, sys.argv[1], backend=sys.argv[2])
"""


@pytest.mark.costly
@pytest.mark.parametrize("library", [nightly("trio"), "asyncio"])
def test_process_settings_and_children_are_as_without_a_member(library: str, start: Start) -> None:
    program = start(FORKING, f"http://127.0.0.1:{free_ports(1)[0]}", library)
    output, _ = program.communicate(timeout=TIMEOUT)
    assert program.returncode == 0, output


RACING = """
import os, socket, threading, time
from tercet.net.common.descriptors import close_on_fork, delaying_forks

def open_slowly():
    global sock
    with delaying_forks():
        sock = socket.socket()
        opened.set()
        forking.wait()
        close_on_fork(sock)
        threading.Event().wait()  # the fork must not wait forever

opened, forking = threading.Event(), threading.Event()
os.register_at_fork(before=forking.set)
threading.Thread(target=open_slowly, daemon=True).start()
opened.wait()
if not os.fork():
    print(os.path.samefile(sock.fileno(), os.devnull))
"""


@pytest.mark.costly
def test_fork_waits_for_a_thread_that_opens_a_descriptor(start: Start) -> None:
    assert start(RACING).communicate(timeout=TIMEOUT)[0].endswith("True\n")


@pytest.mark.costly
async def test_members_without_ports_run_side_by_side() -> None:
    async with (
        tercet.member("a", listen_peer_urls=[], listen_client_urls=[], timeout=TIMEOUT) as first,
        tercet.member("b", listen_peer_urls=[], listen_client_urls=[], timeout=TIMEOUT) as second,
    ):
        await first.put("k", "v")
        assert await second.get("k") is None


async def test_lone_member_whose_port_is_taken_says_how_to_run_without_one() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        url = f"http://127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(tercet.MemberStopped, match=r"pass listen_peer_urls=\[\]"):
            async with tercet.member("a", listen_peer_urls=url, listen_client_urls=[]):
                pass


@pytest.mark.parametrize(
    "cluster",
    [
        {"peers": {"a": "127.0.0.1:7001", "b": "127.0.0.1:7002"}},
        {"initial_cluster": "a=http://127.0.0.1:7001,b=http://127.0.0.1:7002"},
        {"discovery_srv": "example.test"},
    ],
)
async def test_member_with_peers_needs_a_peer_port(cluster: dict[str, Any]) -> None:
    with trio.fail_after(TIMEOUT), pytest.raises(ValueError, match="only for a member that runs alone"):
        async with tercet.member("a", listen_peer_urls=[], **cluster):
            pass


WORKER = """
import anyio, os, sys, tercet

async def main(url):
    async with tercet.member(listen_peer_urls=url, listen_client_urls=[], timeout=60) as db:
        found = await db.get("k")
        await db.put("k", "v")
        if not os.fork():
            print("found", found)
            os.read(0, 1)
            os._exit(0)
        await anyio.to_thread.run_sync(os.wait)

anyio.run(main, sys.argv[1], backend=sys.argv[2])
"""


@pytest.mark.costly
@pytest.mark.parametrize(("library", "is_killed"), [("trio", True), nightly("asyncio", False)])
def test_second_process_waits_for_the_first(library: str, is_killed: bool, start: Start) -> None:
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    old = start(WORKER, url, library)
    assert old.stdout and "found None\n" in old.stdout
    new = start(WORKER, url, library)
    assert new.stdout and "waiting for another process" in new.stdout.readline()
    if is_killed:
        old.kill()  # its child lives on
    else:
        old.communicate()
    assert "found v\n" in new.stdout


async def test_wait_for_the_lock_of_the_wal_can_be_cancelled(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    os.makedirs("n1.etcd/member/wal")
    holder = start(
        "import fcntl; fcntl.flock(f := open('n1.etcd/member/wal/lock', 'w'), 2); input('held\\n')"
    )
    assert holder.stdout and holder.stdout.readline() == "held\n"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(tercet.member("n1", **ALONE).__aenter__)
        with trio.fail_after(TIMEOUT):
            while f"Process {holder.pid}" not in caplog.text:  # noqa: ASYNC110
                await trio.sleep(0.01)
        await trio.sleep(0.3)  # for another poll, whose warning is suppressed
        nursery.cancel_scope.cancel()
    assert caplog.text.count(f"Process {holder.pid}") == 1
    RealDisk().lock("n1.etcd/lock").release()


async def test_lookups_need_no_thread_of_the_program() -> None:
    limiter = trio.to_thread.current_default_thread_limiter()
    limiter.total_tokens = 1
    url = f"http://localhost:{free_ports(1)[0]}"
    with trio.fail_after(TIMEOUT):
        async with limiter, tercet.member(**ALONE | {"listen_client_urls": url}), tercet.connect(url) as db:
            assert await db.members()


async def test_log_goes_to_logging_which_may_block_and_raise(
    caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    has_written = threading.Event()

    def block_and_raise(_: logging.LogRecord) -> bool:
        if has_written.is_set():
            return True
        has_written.wait()
        raise KeyError

    caplog.set_level(logging.INFO, "tercet")
    monkeypatch.setattr(logging.getLogger("tercet.member"), "filters", [block_and_raise])
    async with tercet.member("n1", **ALONE) as db:
        await db.put("k", "v")
        has_written.set()
    assert caplog.record_tuples[-1] == ("tercet.member", logging.INFO, "n1: closed etcd server name='n1'")
    assert vars(caplog.records[-1])["fields"]["name"] == "n1"
    assert not capfd.readouterr().err


def test_simulated_member_does_not_use_logging(caplog: pytest.LogCaptureFixture) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.member(listen_client_urls=[], log_level="debug") as db:
            await db.put("k", "v")

    caplog.set_level(logging.DEBUG, "tercet")
    tercet.SimulatedWorld(1).run(test)
    assert not caplog.records


@pytest.mark.costly
async def test_member_without_a_client_port_cannot_rejoin_without_its_data() -> None:
    ports = free_ports(2)
    cluster = [f"n{number}=http://127.0.0.1:{port}" for number, port in enumerate(ports)]
    options: dict[str, Any] = {"initial_cluster": cluster, "listen_client_urls": [], "timeout": TIMEOUT}

    async def serve(name: str, ready: trio.Event) -> None:
        async with tercet.member(name, **options) as db:
            assert [member.client_urls for member in await db.members()] == [(), ()]
            ready.set()
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve, "n0", ready := trio.Event())
        async with tercet.member("n1", **options) as db:
            await ready.wait()
            await db.put("k", "v")
            assert portable.sockets_listening(2379).isdisjoint(portable.open_files())
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:  # n0 now has the membership only from its backend
        nursery.start_soon(serve, "n0", trio.Event())
        with trio.fail_after(TIMEOUT):
            while not portable.sockets_listening(ports[0]):  # noqa: ASYNC110
                await trio.sleep(0.01)
        with pytest.raises(tercet.MemberStopped, match="already been bootstrapped"):
            async with tercet.member("n1", data_dir="empty", **options):
                pass
        nursery.cancel_scope.cancel()


async def test_member_removes_its_own_socket_after_chdir(tmp_path: Path) -> None:
    async with tercet.member("n1", **ALONE | {"listen_client_urls": "unix://client:0"}):
        assert "client:0" in os.listdir(tmp_path)
        os.chdir("n1.etcd")
    assert os.listdir(tmp_path) == ["n1.etcd"]


@pytest.mark.parametrize(("limit", "share"), [(200, 200), (300, 256), (1024, 512)])
def test_member_leaves_descriptors_to_the_program(
    limit: int, share: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(portable, "open_files_limit", lambda: limit)
    assert member_world(MemberConfig()).descriptors == share
    assert member_world(MemberConfig(), owns_process=True).descriptors == limit


def test_declared_options_are_flags_of_the_same_type() -> None:
    for name, annotation in get_type_hints(MemberOptions).items():
        flag = FLAGS[name.replace("_", "-")]
        assert flag.effect is Effect.USED
        assert (annotation is bool) == (flag.kind is Kind.BOOL)
        assert (annotation is int) == (flag.kind in (Kind.INT, Kind.UINT))
