"""The interface of ``Client.mirror``, on one simulated member."""

from __future__ import annotations

import math
import pickle
from datetime import timedelta

import pytest
import trio

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.mirror.follower import Follower
from tercet.net.server.services import machine_table_keys
from tercet.sim.faults.operator import LOGIN, call_unary

from tests.support.net.client.interruptions import restore_snapshot, save_snapshot
from tests.support.net.client.mirror import Flags, error_of, metric, run
from tests.support.net.client.spread import until
from tests.support.net.client.spread_table import Jobs
from tests.support.net.membership import enable_auth
from tests.support.net.statemachine.jobs import Queue
from tests.support.net.statemachine.operations import rename, send


@pytest.fixture
def requests(monkeypatch):
    """Collect the requests of all mirrors."""
    sent = []
    send_request = Follower._send

    async def record(follower, request):
        sent.append(request)
        return await send_request(follower, request)

    monkeypatch.setattr(Follower, "_send", record)
    return sent


def test_state_is_an_ordered_mapping_that_never_changes():
    async def test(env, db):
        async with db.mirror(Flags.users) as users:
            state = users.current()
            state["a", 0].append("eve")
            await db.call(Flags.delete, "a", 1)
            assert ("a", 1) not in await users.latest()
        assert state == {("a", 0): ["ann"], ("a", 1): ["ann"], ("b", 0): ["ann"]}
        assert list(reversed(state)) == [("b", 0), ("a", 1), ("a", 0)]
        assert list(state.items(prefix=("a",), start=("a", 1))) == [(("a", 1), ["ann"])]
        assert (state.get(("c", 0)), state.get("odd", 7), len(state)) == (None, 7, 3)
        with pytest.raises(KeyError):
            state["c", 0]
        with pytest.raises(TypeError, match=r"use dict\(state\)"):
            pickle.dumps(state)

    run(test)


def test_keys_outside_the_prefix_are_not_reported_as_missing():
    async def test(env, db):
        async with db.mirror(Flags.users, prefix=("b",)) as users:
            state = users.current()
        assert list(state) == list(state.keys(start=("a",), stop=("c",))) == [("b", 0)]
        assert ("b", 1) not in state
        assert state.get("odd", 7) == 7  # no table of this type has such a key
        reads = [
            lambda: state.get(("a", 0)),
            lambda: ("c", 0) in state,
            lambda: list(state.values(prefix=("a",))),
            lambda: list(state.keys(prefix=("c",))),
        ]
        for read in reads:
            with pytest.raises(
                ValueError, match=r"outside the prefix \('b',\) of this mirror of flags.users"
            ):
                read()

    run(test)


def test_invalid_use_is_rejected():
    async def test(env, db):
        for table in (Flags, "flags.users", Queue.jobs):
            with pytest.raises(TypeError, match="expected a Table"):
                db.mirror(table)
        with pytest.raises(ValueError, match="max_age must fit into a float"):
            db.mirror(Flags.users, max_age=10**400)
        for max_age in (0, -1, math.nan):
            with pytest.raises(ValueError, match=f"at least 0.1 seconds, got {max_age}"):
                db.mirror(Flags.users, max_age=max_age)
        for max_age in (None, "5", timedelta(seconds=5)):
            with pytest.raises(TypeError, match="a number of seconds"):
                db.mirror(Flags.users, max_age=max_age)
        for prefix in ("a", ["a"]):
            with pytest.raises(TypeError, match=r"first parts of a tuple key, such as \('a',\)"):
                db.mirror(Flags.users, prefix=prefix)
        with pytest.raises(TypeError, match="only tuple keys have a prefix"):
            db.mirror(Jobs.rows, prefix=1)
        users = db.mirror(Flags.users)
        with pytest.raises(RuntimeError, match="not open"):
            users.current()
        async with users:
            for read in (users.current, users.changes):
                with pytest.raises(ValueError, match="got nan"):
                    read(math.nan)
        with pytest.raises(RuntimeError, match="not open"):
            users.current(math.inf)
        with pytest.raises(RuntimeError, match="not open"):
            await users.latest()
        with pytest.raises(RuntimeError, match="only once"):
            await users.__aenter__()

    run(test)


def test_changes_arrive_without_a_confirmation_and_a_slow_reader_skips_states():
    async def test(env, db):
        async with db.mirror(Flags.users, max_age=math.inf) as users:
            changes = users.changes()
            assert (await anext(changes))[1] == [("a", 0), ("a", 1), ("b", 0)]
            await db.call(Flags.put, "b", 0, 1, "bob")
            with trio.fail_after(0.1):
                state, keys = await anext(changes)
            assert (state["b", 0], keys) == (["bob"], [("b", 0)])
            for number in (9, 5):
                await db.call(Flags.put, "c", number, number + 1)
                await users.latest()
            await db.call(Flags.delete, "c", 9)
            await db.call(Flags.delete, "a", 0)
            await users.latest()
            assert (await anext(changes))[1] == [("a", 0), ("c", 5)]

    run(test)


def test_first_change_of_an_empty_mirror_is_its_empty_state():
    async def test(env, db):
        async with db.mirror(Flags.users, prefix=("c",)) as users:
            with trio.fail_after(1):
                assert await anext(users.changes()) == ({}, [])

    run(test)


def test_concurrent_calls_of_latest_share_a_request(requests):
    async def test(env, db):
        async with db.mirror(Flags.users) as users:
            await trio.sleep(0.1)
            requests.clear()
            async with trio.open_nursery() as nursery:
                for _ in range(50):
                    nursery.start_soon(users.latest)
            assert 1 <= len(requests) <= 2

    run(test)


@pytest.mark.costly
def test_idle_mirror_sends_three_confirmations_per_age_limit_whatever_other_prefixes_do(
    monkeypatch, requests
):
    monkeypatch.setattr(machine_table_keys, "CHANGES_MAX", 8)

    async def test(env, db):
        async with db.mirror(Flags.users, prefix=("a",), max_age=3) as users:
            state = users.current()
            requests.clear()
            with trio.move_on_after(6.5):
                for number in range(1000):
                    await db.call(Flags.put, "b", 0, 1, f"user {number}")
                    assert users.age < 1.1
                    await trio.sleep(0.2)
            assert users.current() is state
            assert sum(not request.wait_ms for request in requests) == 6
            assert len(requests) <= 13  # each also renews the long poll

    run(test)


@pytest.mark.costly
def test_restore_is_one_change_and_another_cluster_is_rejected():
    async def test(env, db):
        async with db.mirror(Flags.users, max_age=20) as users:
            snapshot = await save_snapshot(db)
            await db.call(Flags.put, "a", 1, 3, "bob")
            await users.latest()
            changes = users.changes()
            await anext(changes)
            await restore_snapshot(env, snapshot)
            state, keys = await anext(changes)
            assert (state["a", 1], keys) == (["ann"], [("a", 1), ("a", 2)])
            assert await metric(db, "reloads_total") == 1
            await restore_snapshot(env, snapshot, "other")
            with pytest.raises(tercet.ClusterMismatch):
                await users.latest()
            assert users.current() is state
            with pytest.raises(tercet.ClusterMismatch):
                await anext(changes)
            assert users.age > 20

    run(test)


@pytest.mark.costly
def test_missing_state_machine_never_reads_as_empty():
    async def test(env, db):
        async with db.mirror(Flags.users, max_age=1) as users:
            state = users.current()
            changes = users.changes()
            await anext(changes)
            await send(db, rename("flags", "aside"))
            with pytest.raises(tercet.Unavailable, match=r"confirmed 1\.0 s ago: .*was renamed to aside"):
                await anext(changes)
            assert users.current(math.inf) is state
            assert 1 < await metric(db, "age_seconds") < 1.1
            failures = 0
            with trio.move_on_after(3):
                while True:  # this must not spin
                    with pytest.raises(tercet.Unavailable):
                        await anext(changes)
                    failures += 1
            assert 5 < failures < 30
            await send(db, rename("aside", "flags", 2, replace=True))
            await db.call(Flags.delete, "a", 0)
            await users.latest()
            assert (await anext(changes))[1] == [("a", 0)]
        assert await metric(db, "age_seconds") is None

    run(test)


def test_closed_mirror_does_not_count_as_the_oldest():
    async def test(env, db):
        async with db.mirror(Flags.users):
            for _ in range(10):
                async with db.mirror(Flags.users):
                    pass
                assert await metric(db, "age_seconds") < 1

    run(test)


@pytest.mark.costly
def test_revoked_permission_drops_the_copy_until_a_new_grant(requests):
    async def grant(root, kind):
        permission = {"permType": kind, "key": b"machine/flags/", "range_end": b"machine/flags0"}
        request = rpc.AuthRoleGrantPermissionRequest(name="y", perm=permission)
        await call_unary(root._client, "Auth/RoleGrantPermission", request)

    async def test(env, db):
        await call_unary(db._client, "Auth/UserAdd", rpc.AuthUserAddRequest(name="y", password="y"))
        await call_unary(db._client, "Auth/RoleAdd", rpc.AuthRoleAddRequest(name="y"))
        await call_unary(db._client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="y", role="y"))
        await enable_auth(db._client)
        async with (
            env.connect(user=LOGIN[0], password=LOGIN[1]) as root,
            env.connect(user="y", password="y") as user,
        ):
            with trio.fail_after(1), pytest.raises(tercet.Rejected, match="READ on machine/flags/"):
                await user.mirror(Flags.users).__aenter__()
            await grant(root, "READ")
            async with user.mirror(Flags.users, max_age=math.inf) as users:
                await trio.sleep(0.1)  # the long poll is waiting
                await grant(root, "WRITE")
                await root.call(Flags.put, "secret", 0, 1)
                with trio.fail_after(1):
                    while not (error := error_of(users.current)):
                        assert ("secret", 0) not in users.current()
                        await trio.sleep(0.001)
                assert (type(error), users.age) == (tercet.Rejected, math.inf)
                await trio.sleep(20)
                requests.clear()
                await trio.sleep(20)
                assert len(requests) <= 4
                await grant(root, "READ")
                await until(lambda: not error_of(users.current), 11)
                assert len(users.current()) == 4

    run(test)
