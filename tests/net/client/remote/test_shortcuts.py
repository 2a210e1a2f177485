"""A busy caller links to the member of its callee, where that is safe and works."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
import trio

import tercet
from tercet.core.remote.packets import CONTROL_BYTES_MAX
from tercet.core.remote.shortcuts import SHORTCUT_CALLS, SHORTCUT_IDLE_SECONDS
from tercet.net.client.remote import driver
from tercet.net.client.remote.attachment import Attachment
from tercet.net.client.rpc.client import open_client
from tercet.net.real.client_world import client_world
from tercet.net.tls.settings import ClientTls


class Echo:
    @tercet.remote
    async def echo(self, number: int) -> int:
        return number


async def callee():
    async with tercet.connect("n2:2379") as db, db.serve(Echo(), "echo"):
        await trio.sleep_forever()


def router(world, name):
    return world._cluster.members[name].relay.router


async def call_many(db, sleep=trio.sleep):
    for number in range(2 * SHORTCUT_CALLS):
        assert await db.at("echo").call(Echo.echo, number) == number
        await sleep(0.02)


async def relayed_by_n1(world, db):
    before = router(world, "n1").forwarded_packets
    await call_many(db)
    return router(world, "n1").forwarded_packets - before


def test_busy_caller_bypasses_its_own_member_until_it_is_idle():
    async def test(world):
        await world.wait_for_leader()
        world.host("callee", callee)
        async with tercet.connect("n1:2379") as db:
            assert await relayed_by_n1(world, db) > 2 * SHORTCUT_CALLS
            assert await relayed_by_n1(world, db) == 0
            assert len(router(world, "n2").endpoints) == 2
            await trio.sleep(SHORTCUT_IDLE_SECONDS + 15)
            assert len(router(world, "n2").endpoints) == 1

    tercet.SimulatedWorld(0, members=3).run(test)


def test_caller_reports_its_open_calls_only_to_its_own_member():
    async def test(world):
        await world.wait_for_leader()
        world.host("callee", callee)
        async with tercet.connect("n1:2379") as db:
            await call_many(db)
            assert len(router(world, "n2").endpoints) == 2
            for name in ("n1", "n2"):
                assert len(await world._cluster.members[name].relay.poll_open_calls()) == 1
            assert await relayed_by_n1(world, db) == 0

    tercet.SimulatedWorld(0, members=3).run(test)


def test_report_that_is_too_long_leaves_the_link_open(monkeypatch):
    async def test(world):
        await world.wait_for_leader()
        world.host("callee", callee)
        async with tercet.connect("n2:2379") as db:
            assert await db.at("echo").call(Echo.echo, 1) == 1
            ports = list(router(world, "n2").endpoints.values())
            monkeypatch.setattr(driver, "process_name", lambda _: "x" * CONTROL_BYTES_MAX)
            assert await world._cluster.members["n2"].relay.poll_open_calls() == []
            assert list(router(world, "n2").endpoints.values()) == ports

    tercet.SimulatedWorld(0, members=3).run(test)


def test_caller_on_asyncio_takes_a_shortcut():
    linked = []

    async def test(world):
        async def caller():
            async with tercet.connect("n1:2379") as db:
                await call_many(db, asyncio.sleep)
                linked.append(len(router(world, "n2").endpoints))

        await world.wait_for_leader()
        world.host("callee", callee)
        world.host("caller", lambda: asyncio.run(caller()))
        await trio.sleep(10)

    tercet.SimulatedWorld(0, members=3).run(test)
    assert linked == [2]


@pytest.mark.parametrize("was_in_use", [False, True])
def test_calls_continue_through_the_own_member_if_the_shortcut_is_cut(was_in_use):
    async def test(world):
        is_cut = trio.Event()
        has_begun = trio.Event()
        has_finished = trio.Event()

        async def caller():
            async with tercet.connect("n1:2379") as db:
                if was_in_use:
                    await call_many(db)
                has_begun.set()
                await is_cut.wait()
                await trio.sleep(3)  # until then, a call on the cut link would have an unknown outcome
                for _ in range(4):
                    assert await relayed_by_n1(world, db) >= 4 * SHORTCUT_CALLS
                has_finished.set()

        await world.wait_for_leader()
        world.host("callee", callee)
        world.host("caller", caller)
        await has_begun.wait()
        with world.cut("caller", "n2"):
            is_cut.set()
            await has_finished.wait()

    tercet.SimulatedWorld(0, members=3).run(test)


@pytest.mark.parametrize(
    ("endpoints", "first", "second", "options", "is_dialed"),
    [
        (["a:1"], "http://a:1", "http://b:1", {}, True),
        (["127.0.0.1:1"], "http://127.0.0.1:1", "http://127.0.0.2:1", {}, True),
        (["tunnel:1"], "http://a:1", "http://b:1", {}, False),
        (["127.0.0.1:1"], "http://127.0.0.1:1", "http://b:1", {}, False),
        (["a:1"], "http://a:1", "http://localhost:1", {}, False),
        (["a:1"], "http://a:1", "http://b:1", {"login": ("ann", "x")}, False),
        (["a:1", "b:1"], "http://a:1", "http://b:1", {"login": ("ann", "x")}, True),
        (["https://a:1"], "https://a:1", "http://b:1", {}, False),
        (["https://a:1", "https://b:1"], "https://a:1", "http://b:1", {}, False),
        (["https://balancer:1"], "https://a:1", "https://b:1", {"login": ("ann", "x")}, True),
        (["https://a:1"], "https://a:1", "https://b:1", {"tls": ClientTls(insecure_skip_verify=True)}, False),
        (["a:1"], "http://a:1", "http://0.0.0.0:1", {}, False),
        (["a:1"], "http://a:1", "http://b:port", {}, False),
    ],
)
def test_shortcut_exposes_no_more_than_the_given_endpoints(endpoints, first, second, options, is_dialed):
    client = open_client(client_world("client"), endpoints, **options)  # it is never opened
    attachment = Attachment(client, b"secret", loop=None, check_member=None)
    members = [SimpleNamespace(id=1, client_urls=[first]), SimpleNamespace(id=2, client_urls=[second])]
    assert attachment._shortcut_url(members, 2) == (second if is_dialed else None)
