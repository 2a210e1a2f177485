"""The synchronous client against a real member: lost locks, interrupts, closing, ``fork()`` and misuse."""

from __future__ import annotations

import asyncio
import gc
import signal
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import trio

import tercet

from tests.support.e2e.processes import TIMEOUT, Cluster

TTL = 60  # seconds; long enough that a busy host loses no lease


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("sync")) as running:
        yield running


@pytest.fixture
def db(cluster: Cluster) -> Iterator[tercet.SyncClient]:
    with tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT) as client:
        client.delete(prefix="")
        yield client


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor() as executor:
        yield executor


def wait_for_keys(db: tercet.SyncClient, prefix: str, count: int) -> None:
    views = db.views(prefix=prefix)
    while len(views.next(TIMEOUT)) != count:
        pass


def test_lost_lock_fails_the_calls_of_its_thread_only(
    db: tercet.SyncClient, pool: ThreadPoolExecutor
) -> None:
    finished = False
    with pytest.raises(tercet.LeaseLost), db.lock("l", ttl=TTL) as held:
        held.check()
        with pytest.raises(tercet.LeaseLost), db.watch("quiet") as changes:
            pool.submit(db.delete, held.key)
            changes.next(TIMEOUT)
        assert held.lost
        for call in (
            held.check,
            lambda: db.put("unfenced", "", held=tercet.UNFENCED),
            lambda: db.sleep(TIMEOUT),
        ):
            with pytest.raises(tercet.LeaseLost):
                call()
        assert pool.submit(db.get, "unfenced").result() is None
        finished = True
    assert finished and db.get("unfenced") is None


def test_exception_of_the_body_releases_the_job_and_propagates(db: tercet.SyncClient) -> None:
    queue = db.queue("q")
    queue.put("a")
    with pytest.raises(KeyError), queue.take(ttl=TTL):
        raise KeyError
    with queue.take(ttl=TTL) as job:
        assert job.value == "a"
    assert queue.size() == 0 and job.lost


def test_leader_handle_works_as_a_proxy_and_as_an_argument(db: tercet.SyncClient) -> None:
    election = db.election("e")
    with election.campaign("first", ttl=TTL) as leader:
        leader.proclaim("second")
        db.put("fenced", "", held=leader)
        found = next(election.leaders())
        assert found is not None and found.value == "second" and not leader.lost
    assert leader.lost and election.leader() is None


def test_transaction_runs_in_the_calling_thread_and_propagates_errors(db: tercet.SyncClient) -> None:
    def fail(txn: tercet.SyncTransaction) -> None:
        txn.put("a", txn.get("b") or "")
        raise KeyError

    assert db.transaction(lambda _: threading.current_thread()) is threading.current_thread()
    with pytest.raises(KeyError):
        db.transaction(fail)
    assert [len(page) for page in db.pages(prefix="")] == [0]


def test_timeout_of_next_loses_no_event(db: tercet.SyncClient) -> None:
    with db.watch("a") as changes:
        with pytest.raises(TimeoutError):
            changes.next(0.01)
        db.put("a", "1")
        assert changes.next(TIMEOUT).value == "1"


def test_signal_handler_that_raises_removes_a_waiter(db: tercet.SyncClient, pool: ThreadPoolExecutor) -> None:
    def interrupt() -> None:
        wait_for_keys(db, "l/", 2)
        signal.pthread_kill(main, signal.SIGUSR1)

    main, previous = threading.get_ident(), signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with db.lock("l", ttl=TTL):
            with pytest.raises(KeyboardInterrupt):
                pool.submit(interrupt)
                with db.lock("l", ttl=TTL):
                    pytest.fail("the lock has two holders")
            assert len(db.range(prefix="l/")) == 1
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_close_releases_locks_and_fails_pending_calls(
    cluster: Cluster, db: tercet.SyncClient, pool: ThreadPoolExecutor
) -> None:
    def hold() -> None:
        with other.lock("l", ttl=TTL):
            other.put("held", "", held=tercet.UNFENCED)
            other.sleep(TIMEOUT)

    with tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT) as other:
        holder = pool.submit(hold)
        wait_for_keys(db, "held", 1)
    for call in (holder.result, lambda: other.get("a")):
        with pytest.raises(RuntimeError, match="the client is closed"):
            call()
    wait_for_keys(db, "l/", 0)


def test_dropped_client_ends_its_thread(cluster: Cluster) -> None:
    before = set(threading.enumerate())
    client = tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT)
    client.get("a")
    [thread] = (one for one in set(threading.enumerate()) - before if one.name == "tercet")
    del client
    gc.collect()
    thread.join(TIMEOUT)
    assert not thread.is_alive()


def test_failed_login_is_raised_by_each_call() -> None:
    client = tercet.connect_sync("127.0.0.1:1", user="ann", password="x", timeout=0.05)
    for _ in range(2):
        with pytest.raises(tercet.Unreachable):
            client.get("a")
    client.close()


def test_misuse_names_the_remedy(db: Any) -> None:
    async def block_the_loop() -> None:
        db.get("a")

    async def enter_asynchronously() -> None:
        async with db:
            pass

    for run in (lambda: asyncio.run(block_the_loop()), lambda: trio.run(block_the_loop)):
        with pytest.raises(RuntimeError, match=r"async with tercet\.connect"):
            run()
    with pytest.raises(TypeError, match="write `with`"):
        asyncio.run(enter_asynchronously())
    with pytest.raises(TypeError, match="plain function"):
        db.transaction(block_the_loop)
    with pytest.raises(TypeError, match="connect_sync"), tercet.connect():
        pass


FORK = """
    import asyncio, os, signal, sys, tercet

    def rejected(call):
        try:
            call()
        except RuntimeError as error:
            return "after fork()" in str(error)

    loop = asyncio.new_event_loop()
    connection = tercet.connect(sys.argv[1], timeout=60)
    async_db = loop.run_until_complete(connection.__aenter__())
    db = tercet.connect_sync(sys.argv[1], timeout=60)
    queue, lock = db.queue("q"), db.lock("l", ttl=60)
    with db.watch("a") as changes, lock as held:
        if os.fork() == 0:
            signal.alarm(60)
            assert rejected(lambda: next(changes)) and rejected(lambda: lock.__exit__(None, None, None))
            assert rejected(lambda: loop.run_until_complete(async_db.get("a")))
            loop.run_until_complete(connection.__aexit__(None, None, None))
            queue.put("job")
            db.put("a", "child")
            db.close()
            os._exit(0)
        assert os.wait()[1] == 0
        print(next(changes).value, queue.size(), held.lost, loop.run_until_complete(async_db.get("a")))
"""


@pytest.mark.costly
@pytest.mark.usefixtures("db")
def test_forked_child_reconnects_and_leaves_the_state_of_its_parent_alone(cluster: Cluster) -> None:
    command = [sys.executable, "-c", textwrap.dedent(FORK), cluster.endpoints]
    assert subprocess.check_output(command, text=True, timeout=2 * TIMEOUT) == "child 1 False child\n"


@pytest.mark.costly
def test_health_check_and_report_are_plain_functions(db: tercet.SyncClient) -> None:
    healthy, reports = threading.Event(), list[str]()
    healthy.set()
    with db.registry("web").register("a", check=healthy.is_set, interval=0.01, report=reports.append):
        wait_for_keys(db, "web/", 1)
        healthy.clear()
        wait_for_keys(db, "web/", 0)
    assert any(report.startswith("deregistering") for report in reports)
