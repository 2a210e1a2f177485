"""The synchronous and the asyncio client in hostile programs: each call returns, or raises its cause."""

from __future__ import annotations

import asyncio
import copy
import pickle
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, cast

import pytest
import trio

import tercet
from tercet.core.rpc_errors import EMPTY_KEY, Status
from tercet.core.v2.errors import Reason, V2Error
from tercet.net.client.bridges.trio_thread import Stalled, TrioThread
from tercet.net.client.rpc.lifetime import ClientClosed

from tests.support.e2e.processes import TIMEOUT, Cluster, wait_until

PRELUDE = """
import asyncio, os, sys, tercet

def use_sync():
    return tercet.connect_sync(sys.argv[1], timeout=60).get("missing")

async def use_asyncio():
    async with tercet.connect(sys.argv[1], timeout=60) as db:
        return await db.get("missing")

def error_of(function, *arguments):
    try:
        function(*arguments)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("environments")) as running:
        yield running


def run_program(cluster: Cluster, text: str) -> list[str]:
    """Run a program that must exit normally, and return the lines of its output."""
    command = [sys.executable, "-c", PRELUDE + textwrap.dedent(text), cluster.endpoints]
    return subprocess.check_output(command, text=True, timeout=TIMEOUT).splitlines()


def test_pickling_a_client_raises_an_error_with_advice(cluster: Cluster) -> None:
    def check(*objects: object) -> None:
        for one in objects:
            with pytest.raises(TypeError, match="connect in the other process"):
                pickle.dumps(one)

    async def check_asyncio() -> None:
        async with tercet.connect(cluster.endpoints, timeout=60) as db:
            check(db, db.queue("jobs"))

    with tercet.connect_sync(cluster.endpoints, timeout=60) as db:
        check(db, db.queue("jobs"))
    asyncio.run(check_asyncio())


@pytest.mark.costly
def test_call_works_in_atexit_and_raises_in_finalizers(cluster: Cluster) -> None:
    program = """
        import atexit
        class Worker:
            def __del__(self):
                print(error_of(self.used.get, "a"), error_of(self.unused.get, "a"), sep="\\n")
                self.used.close()
        def rows(db):
            with db.lock("exit"), db.watch("a"):
                yield
        worker = Worker()
        worker.used, worker.unused = (tercet.connect_sync(sys.argv[1], timeout=60) for _ in range(2))
        next(suspended := rows(worker.used))
        atexit.register(lambda: print(worker.used.get("missing")))
    """
    result, *errors = run_program(cluster, program)
    assert result == "None" and ["Python is shutting down" in error for error in errors] == [True, True]


def test_without_free_descriptors_calls_raise_and_later_succeed(cluster: Cluster) -> None:
    program = """
        import resource
        loop, db = asyncio.new_event_loop(), tercet.connect_sync(sys.argv[1], timeout=0.2)
        use_sync(), loop.run_until_complete(use_asyncio())  # import everything
        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
        taken = []
        while not error_of(lambda: taken.append(os.dup(1))):
            pass
        print(error_of(loop.run_until_complete, use_asyncio()))
        while taken and (error := error_of(db.get, "missing")):
            print(error)
            os.close(taken.pop())
        print(error)
    """

    def names_the_cause() -> bool:
        """On a busy host, a call may time out before its first attempt."""
        *errors, last = run_program(cluster, program)
        assert all(error.startswith("Unreachable") for error in errors[:6]), errors
        return last == "None" and all("Too many open files" in error for error in errors[:6])

    wait_until("six errors name the missing descriptors, and a later call succeeds", names_the_cause)


def test_without_a_free_thread_calls_raise_and_later_succeed(cluster: Cluster) -> None:
    program = """
        import threading
        db = tercet.connect_sync(sys.argv[1], timeout=60)
        threading.stack_size(1 << 60)
        print(error_of(db.get, "missing"), error_of(asyncio.run, use_asyncio()), sep="\\n")
        threading.stack_size(0)
        print(db.get("missing"))
    """
    *errors, last = run_program(cluster, program)
    assert last == "None" and ["could not start its background thread" in one for one in errors] == [True] * 2


def test_without_a_thread_for_the_name_lookup_a_call_is_rejected(cluster: Cluster) -> None:
    program = """
        import threading
        with tercet.connect_sync("localhost:1", timeout=0.3) as db:
            threading.stack_size(1 << 60)
            print(error_of(db.put, "a", ""))
    """

    def names_the_cause() -> bool:
        """On a busy host, the call may time out before its first attempt."""
        [error] = run_program(cluster, program)
        assert error.startswith("Unreachable"), error
        return "can't start new thread" in error

    wait_until("the error names the missing thread", names_the_cause)


def test_daemon_that_reuses_descriptors_gets_no_wakeup_of_its_parent(cluster: Cluster) -> None:
    program = """
        import socket
        def rows():
            with db.lock("daemon"):
                yield
        db = tercet.connect_sync(sys.argv[1], timeout=60)
        next(suspended := rows())
        if os.fork() == 0:
            ours, theirs = socket.socketpair()
            for descriptor in range(3, min(ours.fileno(), theirs.fileno())):
                os.dup2(ours.fileno(), descriptor)
            del suspended
            ours.send(b"first")
            print(theirs.recv(100), flush=True)
            os._exit(0)
        os.wait()
    """
    assert run_program(cluster, program) == ["b'first'"]


@pytest.mark.costly
@pytest.mark.parametrize("before", ["", "tercet.connect_sync"])
def test_under_gevent_calls_raise_with_advice(cluster: Cluster, before: str) -> None:
    program = f"""
        {before}
        import warnings, gevent.monkey
        warnings.simplefilter("ignore")
        gevent.monkey.patch_all()
        print(error_of(use_sync), error_of(asyncio.run, use_asyncio()), sep="\\n")
    """
    assert ["without monkey patching" in error for error in run_program(cluster, program)] == [True, True]


@pytest.mark.costly
@pytest.mark.skipif(sys.platform != "linux", reason="forks without Python's hooks")
def test_child_forked_without_hooks_uses_no_thread_or_seed_of_its_parent(cluster: Cluster) -> None:
    """uWSGI forks its workers like this. The child must not send a name lookup to a thread of the parent."""
    program = """
        import ctypes, threading, time, trio
        from tercet.net.real.client_world import client_world
        resolvers, resolve = [], trio.to_thread.run_sync
        def record(*arguments, **options):
            resolvers.append(threading.current_thread())
            return resolve(*arguments, **options)
        trio.to_thread.run_sync = record
        port = sys.argv[1].rpartition(":")[2]
        db = tercet.connect_sync(f"localhost:{port}", timeout=60)
        db.get("missing")
        seed = client_world("client").rng.seed
        time.sleep(0.5)  # no other thread may wait for the GIL during the fork
        resolvers.clear()
        if ctypes.PyDLL(None).fork() == 0:
            db.get("missing")
            attempts = sum(thread.name == "tercet" for thread in resolvers)
            print(attempts, client_world("client").rng.seed == seed, flush=True)
            os._exit(0)
        os.wait()
    """
    assert run_program(cluster, program) == ["1 False"]


@pytest.mark.costly
def test_notebook_keeps_its_clients_across_cells(cluster: Cluster) -> None:
    arguments = f"{cluster.endpoints!r}, timeout={TIMEOUT}"
    cells = [
        f"import tercet; db = tercet.connect_sync({arguments})",
        "with db.lock('cell') as held: db.put('cell', '1', held=held)",
        f"async_db = await tercet.connect({arguments}).__aenter__()",
        "assert await async_db.get('cell') == db.get('cell') == '1'",
    ]
    program = f"""
        from jupyter_client.manager import start_new_kernel  # in a subprocess, because it imports ipykernel
        manager, kernel = start_new_kernel(startup_timeout=60)
        try:
            for cell in {cells!r}:
                print(kernel.execute_interactive(cell, timeout=60)["content"]["status"])
        finally:
            kernel.stop_channels()
            manager.shutdown_kernel(now=True)
    """
    assert run_program(cluster, program) == ["ok"] * len(cells)


def shorten_stall_limit(thread: TrioThread) -> None:
    """Keep the long timeout of requests, which a busy host needs."""
    assert thread.timeout == TIMEOUT
    thread.timeout = 1


def test_blocked_background_thread_fails_calls_with_the_right_outcome(cluster: Cluster) -> None:
    blocked, resume = threading.Event(), threading.Event()

    def block(*_: object) -> None:
        blocked.set()
        resume.wait(TIMEOUT)

    with tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT) as db, ExitStack() as stack:
        shorten_stall_limit(db._connector.session())
        stack.callback(resume.set)
        with (
            pytest.raises(tercet.OutcomeUnknown, match="background thread has not responded"),
            db.registry("stalled").register("a", report=block),
        ):
            pytest.fail("the body ran")
        assert blocked.is_set()
        with pytest.raises(tercet.Unreachable, match="was not sent"):
            db.put("withdrawn", "")
        resume.set()
        views = db.views(prefix="stalled/")
        while views.next(TIMEOUT):
            pass
        assert db.get("withdrawn") is None


def test_blocked_background_thread_fails_calls_on_asyncio(cluster: Cluster) -> None:
    resume = threading.Event()

    async def main() -> None:
        async with tercet.connect(cluster.endpoints, timeout=TIMEOUT) as db:
            shorten_stall_limit(cast("Any", db)._thread)
            try:
                with pytest.raises(tercet.OutcomeUnknown, match="background thread has not responded"):
                    async with db.registry("stalled").register("b", report=lambda _: resume.wait(TIMEOUT)):
                        pytest.fail("the body ran")
            finally:
                resume.set()

    asyncio.run(main())


def test_wait_without_a_limit_outlasts_the_timeout(cluster: Cluster) -> None:
    with tercet.connect_sync(cluster.endpoints, timeout=0.01) as db:
        db.sleep(1.6)


def test_call_and_close_on_the_background_thread_do_not_wait_for_it(cluster: Cluster) -> None:
    errors: list[Exception] = []

    def report(_: str) -> None:
        try:
            db.get("a")
        except RuntimeError as error:
            errors.append(error)
        db.close()

    db = tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT)
    with pytest.raises(ClientClosed), db.registry("reentrant").register("a", report=report):
        db.sleep(TIMEOUT)
    assert "its own background thread" in str(errors[0])


def test_asyncio_client_outlives_the_loop_that_opened_it(cluster: Cluster) -> None:
    async def use() -> None:
        async with db.lock("later", ttl=60) as held:  # the grant pings a loop
            await db.put("later", "1", held=held)

    connection = tercet.connect(cluster.endpoints, timeout=TIMEOUT)
    db = asyncio.run(connection.__aenter__())
    asyncio.run(asyncio.wait_for(use(), TIMEOUT))
    with pytest.raises(RuntimeError, match="opened on asyncio"):
        trio.run(db.put, "later", "2")
    assert asyncio.run(db.get("later")) == "1"
    asyncio.run(connection.__aexit__(None, None, None))


async def test_trio_client_rejects_another_loop_without_writing(cluster: Cluster) -> None:
    async with tercet.connect(cluster.endpoints, timeout=TIMEOUT) as db:
        queue = db.queue("foreign")
        for call in ((db.put, "foreign/a", ""), (queue.put, "job")):
            with pytest.raises(RuntimeError, match="another event loop"):
                await trio.to_thread.run_sync(trio.run, *call)
        assert not await db.range(prefix="foreign")


@dataclass(frozen=True, slots=True)
class SoldOut(tercet.Rejected):
    item: str


ERRORS = [
    EMPTY_KEY,
    tercet.StateMachineError(Status.FAILED_PRECONDITION, "a bug"),
    tercet.IdempotencyKeyReused(Status.INVALID_ARGUMENT, "already used"),
    V2Error(Reason.RAFT_INTERNAL, "/a", 3),
    tercet.Compacted(7),
    tercet.ClusterRestored("revision 9 is gone"),
    tercet.EventsLost("shop", after=3, first=9, last=10),
    SoldOut(item="tea"),
    ClientClosed(),
    Stalled("blocked"),
]


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
def test_error_survives_pickle_and_copy(error: Exception) -> None:
    for other in (pickle.loads(pickle.dumps(error)), copy.copy(error), copy.deepcopy(error)):
        assert (type(other), repr(other), str(other)) == (type(error), repr(error), str(error))
        assert vars(other) == vars(error)


@pytest.mark.costly
def test_worker_process_returns_results_and_errors(cluster: Cluster) -> None:
    program = """
        import multiprocessing
        db = tercet.connect_sync(sys.argv[1], timeout=60)
        def call(method, *arguments):
            return getattr(db, method)(*arguments)
        db.put("worker", "1")
        with multiprocessing.get_context("fork").Pool(1) as pool:
            print(error_of(pool.apply, call, ("put", "", "")))
            for one in (("range", "worker"), ("entry", "worker"), ("members",)):
                assert repr(pool.apply(call, one)) == repr(call(*one))
    """
    assert run_program(cluster, program) == ["RpcRejected: etcdserver: key is not provided"]
