"""The check of a member against Tercet and etcd 3.4 to 3.7, with authentication."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

import tercet
from tercet.net.client.client import rpc_client_of
from tercet.net.client.rpc.connection import GrpcConnection
from tercet.sim.faults.operator import LOGIN

from tests.support.e2e.etcd_servers import cluster_of, etcd_cases
from tests.support.e2e.processes import TIMEOUT, Cluster, Member
from tests.support.net.membership import enable_auth


@contextmanager
def frozen(*members: Member) -> Iterator[None]:
    processes = [member.process for member in members if member.process is not None]
    for process in processes:
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)  # until then, other threads of etcd still confirm a read
    try:
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)


@pytest.mark.nightly
def test_views_of_asyncio_and_blocking_clients_leave_a_frozen_member(tmp_path: Path) -> None:
    async def test(first: Member, leader: Member, blocking: tercet.SyncClient) -> None:
        async with (
            tercet.connect(first.endpoint, leader.endpoint, timeout=2) as db,
            tercet.connect(leader.endpoint, timeout=TIMEOUT) as other,
        ):
            views = db.views(prefix="a")
            blocking_views = blocking.views(prefix="a")
            assert await anext(views) == await asyncio.to_thread(blocking_views.next) == {}
            with frozen(first):
                await other.put("a", "1")
                # Without the check, the connection's keepalive would move them after 20 s or more.
                async with asyncio.timeout(15):
                    states = await asyncio.gather(anext(views), asyncio.to_thread(blocking_views.next))
            assert list(states) == [{"a": "1"}] * 2

    with Cluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        first = next(member for member in cluster.members if member is not leader)
        with tercet.connect_sync(first.endpoint, leader.endpoint, timeout=2) as blocking:
            asyncio.run(test(first, leader, blocking))


@pytest.mark.costly
@pytest.mark.parametrize("server", ["tercet", *etcd_cases(in_ci=["etcd37"])])
def test_check_needs_a_quorum_but_no_token_and_moves_a_watch(server: str, tmp_path: Path) -> None:
    async def test(first: Member, second: Member, leader: Member) -> None:
        async with tercet.connect(leader.endpoint, timeout=TIMEOUT) as admin:
            await enable_auth(rpc_client_of(admin))
        user, password = LOGIN
        async with (
            tercet.connect(leader.endpoint, timeout=TIMEOUT, user=user, password=password) as other,
            tercet.connect(first.endpoint, second.endpoint, timeout=2, user=user, password=password) as db,
            db.watch("a") as events,
        ):
            # Without the check, the connection's keepalive would move the watch after 20 s or more.
            with frozen(first), trio.fail_after(15):
                await other.put("a", "1")
                assert (await anext(events)).value == "1"
            connection = await rpc_client_of(other).connection()
            assert isinstance(connection, GrpcConnection)
            with trio.fail_after(TIMEOUT):
                await connection.wait_until_served()
            with frozen(first, second), trio.move_on_after(3) as without_quorum:
                await connection.wait_until_served()
            assert without_quorum.cancelled_caught

    with cluster_of(server, tmp_path, 3) as cluster:
        leader = cluster.leader()
        trio.run(test, *sorted(cluster.members, key=lambda member: member is leader))
