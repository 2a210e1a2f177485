"""``Client.mirror`` on real sockets: on Trio, asyncio and the blocking client, and after a fork."""

from __future__ import annotations

import gc
import os
import time

import anyio
import pytest

import tercet

from tests.support.e2e.processes import TIMEOUT
from tests.support.net.client.blocks.member import member_options
from tests.support.net.client.mirror import Flags

pytestmark = pytest.mark.costly


@pytest.fixture(scope="module")
def cluster():
    with tercet.LocalCluster(1, ["--machine", "tests.support.net.client.mirror:Flags"]) as cluster:
        yield cluster


@pytest.fixture
def db(cluster):
    with tercet.connect_sync(cluster.endpoints, secret=False, timeout=TIMEOUT) as db:
        yield db


@pytest.mark.parametrize("library", ["trio", "asyncio"])
@pytest.mark.parametrize("client", ["embedded", "connected"])
def test_async_mirror_follows_its_table(library, client, tmp_path):
    async def scenario(db):
        async with db.mirror(Flags.users, prefix=("a",), max_age=TIMEOUT) as users:
            changes = users.changes()
            assert await anext(changes) == ({}, [])
            await db.call(Flags.put, "a", 0, 3000)
            assert len((await anext(changes))[1]) == 3000
            await db.call(Flags.delete, "a", 7)
            assert ("a", 7) not in await users.latest()
            assert len(await anyio.to_thread.run_sync(users.current)) == 2999
            assert users.age < TIMEOUT
        with pytest.raises(RuntimeError, match="not open"):
            users.current()

    async def main():
        with member_options(tmp_path) as options:
            async with (
                tercet.member(machines=[Flags], **options) as embedded,
                tercet.connect(options["listen_client_urls"], timeout=TIMEOUT) as connected,
            ):
                await scenario(embedded if client == "embedded" else connected)

    anyio.run(main, backend=library)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_each_process_loads_its_own_copy(db):
    users = db.mirror(Flags.users, prefix=("fork",), max_age=TIMEOUT)
    changes = users.changes()
    assert next(changes) == ({}, [])
    if not (child := os.fork()):
        status = 1
        try:
            db.call(Flags.put, "fork", 0, 1)
            status = 0 if users.current() == {("fork", 0): ["ann"]} else 2
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    assert changes.next(timeout=TIMEOUT)[1] == [("fork", 0)]
    assert users.age < TIMEOUT


def wait_until_no_mirror_runs(db):
    deadline = time.monotonic() + TIMEOUT
    while "tercet_mirror_age_seconds{" in db.metrics():
        assert time.monotonic() < deadline


def test_end_of_the_block_stops_a_blocking_mirror(db):
    with db.mirror(Flags.users, prefix=("block",)) as users:
        db.call(Flags.put, "block", 0, 1)
        assert list(users.latest()) == [("block", 0)]
    wait_until_no_mirror_runs(db)
    with pytest.raises(RuntimeError, match="closed"):
        users.current()


def test_blocking_mirror_runs_while_something_refers_to_it(db):
    changes = db.mirror(Flags.users, prefix=("dropped",), max_age=TIMEOUT).changes()
    next(changes)
    gc.collect()
    db.call(Flags.put, "dropped", 0, 1)
    assert changes.next(timeout=TIMEOUT)[1] == [("dropped", 0)]
    del changes
    gc.collect()
    wait_until_no_mirror_runs(db)
