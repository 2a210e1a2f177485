"""Calls to a user-defined state machine on unmodified members in a simulated world."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

import tercet
from tercet.core.wire.proto import auth_pb2, machines_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.values.arguments import json_decoder_for
from tercet.sim.faults.operator import call_unary

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.statemachine.operations import options, send


class Counter(tercet.StateMachine):
    """A counter with a total per caller."""

    value: int = 0
    by: dict[str, int]

    @tercet.command
    def add(self, n: int, *, caller: str = "nobody") -> int:
        """Add a number."""
        if n < 0:
            raise tercet.Rejected("only upwards")
        self.value += n
        self.by[caller] = self.by.get(caller, 0) + n
        return self.value

    @tercet.query
    def read(self) -> dict[str, int]:
        """Return the total per caller."""
        return self.by


OPTIONS = {"machines": (definition_of(Counter),), "bcrypt_cost": 4}


def test_call_accepts_methods_names_and_keyword_arguments() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            assert await db.call(Counter.add, 3) == 3
            assert await db.call(Counter.add, 2, caller="ann") == 5
            assert await db.call("counter.add", 1) == 6
            assert await db.call("counter.add", n=1, caller="ann") == 7
            assert await db.call(Counter.read) == {"nobody": 4, "ann": 3}
            with pytest.raises(tercet.Rejected, match=r"^only upwards$"):
                await db.call(Counter.add, -1)
            with pytest.raises(TypeError, match=r"Counter\.add: missing a required argument: 'n'"):
                await db.call(Counter.add, m=1)  # type: ignore[call-arg]
            with pytest.raises(tercet.Rejected, match=r"Counter.add\(n: int, .*Expected `int`, got `str`"):
                await db.call(Counter.add, "1")  # type: ignore[arg-type]

    with_cluster(test, members=3, options=OPTIONS)


def test_failed_command_is_not_sent_again() -> None:
    runs = []

    class Door(tercet.StateMachine):
        @tercet.command
        def enter(self) -> None:
            runs.append("enter")
            raise tercet.Rejected("closed")

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            with pytest.raises(tercet.Rejected, match="closed"):
                await db.call(Door.enter)

    with_cluster(test, options=options(Door))
    assert runs == ["enter"]


class Clicks(Counter):
    """A state machine that inherits its methods."""


def test_calls_of_inherited_methods_do_not_grow_the_decoder_cache() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Clicks.add, 1)
            before = json_decoder_for.cache_info().currsize
            assert [await db.call(Clicks.add, 1) for _ in range(3)] == [2, 3, 4]
            assert json_decoder_for.cache_info().currsize == before

    with_cluster(test, options={"machines": (definition_of(Clicks),)})


@dataclass
class Rang:
    pass


class Bell(tercet.StateMachine):
    @tercet.command
    def ring(self) -> None:
        self.emit(Rang())


def test_position_is_lost_with_its_state_unless_it_is_before_the_first_event() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Counter.add, 1)  # both state machines now exist
            async with db.subscribe(Bell, Rang) as used, db.subscribe(Bell, Rang) as unused:
                for number in (1, 2):
                    await db.call(Bell.ring)
                    assert await anext(used) == (number, Rang())
                deletion = machines_pb2.ManageRequest(kind="DELETE", id=1, machine="bell")
                while not (await send(db, deletion)).is_done:
                    pass
                for _ in range(3):
                    await db.call(Bell.ring)
                with pytest.raises(tercet.EventsLost):
                    await anext(used)
                assert await anext(unused) == (4, Rang())  # the numbers skip those of the deleted state

    with_cluster(test, options=options(Bell, Counter))


def test_call_requires_permission_for_its_method_when_auth_is_on() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Counter.add, 1)
            await _make_users(db._client)
            with pytest.raises(tercet.Rejected, match="user name is empty"):
                await db.call(Counter.add, 1)
        async with setting.connect(user="reader", password="r") as reader:
            assert await reader.call(Counter.read) == {"nobody": 1}
            with pytest.raises(tercet.Rejected, match="permission denied"):
                await reader.call(Counter.add, 1)
        async with setting.connect(user="root", password="r") as root:
            assert await root.call(Counter.add, 1) == 2

    with_cluster(test, options=OPTIONS)


def test_anonymous_client_learns_nothing_about_state_machines() -> None:
    unknown_method = machines_pb2.CallManyRequest()
    unknown_method.calls.add(machine="counter", method="ad", arguments=["[]"])
    requests = [
        ("List", machines_pb2.ListMachinesRequest()),
        ("Call", machines_pb2.CallRequest(machine="count", method="add")),
        ("Call", machines_pb2.CallRequest(machine="counter", method="ad")),
        ("Call", machines_pb2.CallRequest(machine="counter", method="add", arguments="[]")),
        ("OpenSession", machines_pb2.CallRequest(machine="counter", method="ad")),
        ("Events", machines_pb2.EventsRequest(machine="count")),
        ("Subscription", machines_pb2.SubscriptionRequest(machine="count", name="a", action="REMOVE")),
        ("Attempts", machines_pb2.AttemptsRequest(machine="count", field="a")),
        ("TableKeys", machines_pb2.TableKeysRequest(machine="count", field="a")),
        ("CallMany", unknown_method),
        ("ChangeTimers", machines_pb2.ChangeTimersRequest(machine="counter", names=["a"])),
        ("ResetTime", machines_pb2.ResetTimeRequest()),
    ]

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Counter.add, 1)
            await _make_users(db._client)
            for method, request in requests:
                with pytest.raises(tercet.Rejected, match=r"^etcdserver: user name is empty$"):
                    await db._client.call(f"/tercetpb.Machines/{method}", request, bytes)
        async with setting.connect(user="reader", password="r") as reader:
            assert b"counter" in await reader._client.call("/tercetpb.Machines/List", requests[0][1], bytes)
            with pytest.raises(tercet.Rejected, match="permission denied"):
                await reader._client.call("/tercetpb.Machines/ResetTime", requests[-1][1], bytes)

    with_cluster(test, options=OPTIONS)


async def _make_users(client: RpcClient) -> None:
    for name, role in (("root", "root"), ("reader", "readers")):
        await call_unary(client, "Auth/UserAdd", rpc.AuthUserAddRequest(name=name, password="r"))
        await call_unary(client, "Auth/RoleAdd", rpc.AuthRoleAddRequest(name=role))
        await call_unary(client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user=name, role=role))
    grant = rpc.AuthRoleGrantPermissionRequest(name="readers")
    grant.perm.permType, grant.perm.key = auth_pb2.Permission.READ, b"machine/counter/read"
    await call_unary(client, "Auth/RoleGrantPermission", grant)
    await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
