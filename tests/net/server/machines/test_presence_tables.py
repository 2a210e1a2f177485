"""Presence tables in a simulated cluster, with real instances."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
import trio

import tercet
from tercet.core.remote.keys import KEY_BYTES_MAX
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.faults.operator import LOGIN, call_unary

from tests.support.net.client.interruptions import restore_snapshot, save_snapshot
from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.membership import enable_auth
from tests.support.net.statemachine.operations import export, importing, options, rename, send, send_rows
from tests.support.net.statemachine.presence import Fleet, Session


async def wait_for(read: Callable[[], Awaitable[Any]], expected: object) -> None:
    value = None
    for _ in range(150):
        with suppress(tercet.TercetError):
            value = await read()
            if value == expected:
                return
        await trio.sleep(0.2)
    assert value == expected


async def serve(db: tercet.Client, key: str, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
    with suppress(tercet.LeaseLost):
        async with db.serve(Session(), key) as held:
            task_status.started(held.revision)
            await trio.sleep_forever()


async def serve_on_own_client(key: str) -> None:
    async with tercet.connect() as db:
        await serve(db, key)


@pytest.mark.costly
@tercet.simulate(members=3, machines=[Fleet], faults="none", seeds=0)
async def test_keys_of_a_dead_process_go_although_the_leader_dies_too(world: tercet.SimulatedWorld) -> None:
    async with tercet.connect() as db:
        world.host("agent", serve_on_own_client, "a")
        await wait_for(lambda: db.served(Session), ["a"])
        [token] = (await db.call(Fleet.tokens)).values()
        with world.crash("agent"), world.crash(await world.wait_for_leader()):
            await wait_for(lambda: db.call(Fleet.runs), {"a": [token, None]})


def test_command_with_held_finds_its_own_token_also_for_the_longest_key() -> None:
    async def main(env: ClusterEnv) -> None:
        key = "k" * KEY_BYTES_MAX
        async with env.connect() as db:
            await db.call(Fleet.set_failing, False)
            async with db.serve(Session(), key) as held:
                await db.call(Fleet.set_failing, False, held=held)
                assert await db.call(Fleet.tokens) == {key: held.revision}

    with_cluster(main, options=options(Fleet))


@pytest.mark.parametrize("is_import", [False, True])
def test_older_state_learns_which_keys_have_come_and_gone(is_import: bool) -> None:
    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db, trio.open_nursery() as nursery:
            async with db.serve(Session(), "old") as old:
                await wait_for(lambda: db.call(Fleet.runs), {"old": [old.revision]})
                snapshot = await save_snapshot(db)
                header, rows = await export(db, "fleet")
            if is_import:
                new = await nursery.start(serve, db, "new")
                await send_rows(db, importing(header, "fleet", replace=True), rows)
            else:
                await restore_snapshot(env, snapshot)
                await trio.sleep(2)
                new = await nursery.start(serve, db, "new")
            await wait_for(lambda: db.call(Fleet.runs), {"old": [old.revision, None], "new": [new]})
            assert await db.call(Fleet.tokens) == {"new": new}
            nursery.cancel_scope.cancel()

    with_cluster(main, options=options(Fleet))


def test_served_keys_alone_do_not_protect_a_state_machine_from_a_renaming() -> None:
    class Old(tercet.StateMachine):
        online: tercet.Table[str, int] = tercet.presence(Session)

        @tercet.query
        def keys(self) -> list[str]:
            return list(self.online)

    class New(Old):
        pass

    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db:
            async with db.serve(Session(), "a"):
                await wait_for(lambda: db.call(New.keys), ["a"])
                request = rename("old", "new")
                while not (await send(db, request)).is_done:
                    await trio.lowlevel.checkpoint()
                assert await db.call(New.keys) == ["a"]
            await wait_for(lambda: db.call(New.keys), [])

    with_cluster(main, options=options(Old, New))


def test_key_goes_while_the_database_is_full() -> None:
    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db:
            async with db.serve(Session(), "a") as held:
                await wait_for(lambda: db.call(Fleet.tokens), {"a": held.revision})
                alarm = rpc.AlarmRequest(action="ACTIVATE", alarm=rpc.NOSPACE, memberID=1)
                await call_unary(db._client, "Maintenance/Alarm", alarm)
            await wait_for(lambda: db.call(Fleet.tokens), {})
            alarm.action = rpc.AlarmRequest.DEACTIVATE
            await call_unary(db._client, "Maintenance/Alarm", alarm)
            await wait_for(lambda: db.call(Fleet.runs), {"a": [held.revision, None]})

    with_cluster(main, options=options(Fleet))


def test_mirror_and_spread_follow_the_table() -> None:
    running: set[str] = set()

    async def watch_over(key: str, held: tercet.LockHandle) -> None:
        running.add(key)
        try:
            await trio.sleep_forever()
        finally:
            running.remove(key)

    async def main(env: ClusterEnv) -> None:
        async def read() -> tuple[dict[str, int], set[str]]:
            return dict(await mirror.latest()), running

        async with (
            env.connect() as db,
            db.mirror(Fleet.online) as mirror,
            db.spread("watchers", Fleet.online, watch_over),
        ):
            async with db.serve(Session(), "a") as held:
                await wait_for(read, ({"a": held.revision}, {"a"}))
            await wait_for(read, ({}, set()))

    with_cluster(main, options=options(Fleet))


def test_keys_need_the_permission_of_the_query_and_none_on_the_instances() -> None:
    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db:
            calls = {
                "UserAdd": rpc.AuthUserAddRequest(name="ann", password="secret"),
                "RoleAdd": rpc.AuthRoleAddRequest(name="app"),
                "UserGrantRole": rpc.AuthUserGrantRoleRequest(user="ann", role="app"),
                "RoleGrantPermission": rpc.AuthRoleGrantPermissionRequest(
                    name="app", perm={"permType": "READ", "key": b"machine/fleet/tokens"}
                ),
            }
            for method, request in calls.items():
                await call_unary(db._client, f"Auth/{method}", request)
            await enable_auth(db._client)
        async with (
            env.connect(user=LOGIN[0], password=LOGIN[1]) as root,
            env.connect(user="ann", password="secret") as ann,
            root.serve(Session(), "a") as held,
        ):
            await wait_for(lambda: ann.call(Fleet.tokens), {"a": held.revision})
            with pytest.raises(tercet.Rejected, match="permission"):
                await ann.served(Session)
            with pytest.raises(tercet.Rejected, match="permission"):
                await ann.mirror(Fleet.online).__aenter__()

    with_cluster(main, options=options(Fleet))
