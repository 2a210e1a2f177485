"""An error that may quote stored values shows its details only to a user that may read the state."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Literal

import pytest
import trio

import tercet
from tercet.core.wire.proto import auth_pb2, machines_pb2, rpc_pb2

from tests.support.net.statemachine.harness import world_for_broken_class

SECRET = "987654"


class Grades(tercet.StateMachine):
    @tercet.query
    def check(self, salary: Literal[100, 200]) -> None:
        """The error for another argument quotes it."""


class Staff(tercet.StateMachine):
    salaries: dict[str, int]

    @tercet.command
    def hire(self, name: str, salary: int) -> None:
        self.salaries[name] = salary

    @tercet.command
    def reorganize(self) -> None:
        raise ValueError(self.salaries)

    @tercet.command
    def deny(self) -> None:
        raise tercet.Rejected("the budget is used up")

    @tercet.command
    def review(self) -> None:
        salary: Any = self.salaries["ann"]
        Grades().check(salary)

    @tercet.command
    def audit(self, is_strict: bool) -> None:
        if is_strict:
            raise ValueError(self.salaries)

    @tercet.query
    def report(self) -> Any:
        return tuple(self.salaries.items())  # Tercet's own message quotes this


class Broken(Staff, name="staff", version=2):
    def upgrade(self, version: int) -> None:
        raise ValueError(self.salaries)


class Menu(tercet.StateMachine):
    @tercet.command
    def order(self) -> None:
        """Every user may call this, and read the state."""


async def enable_auth(db: tercet.Client) -> None:
    """Let the user clerk call each method, and the user auditor also read the whole state."""

    async def send(method: str, request: Any) -> None:
        await db._client.call(f"/etcdserverpb.Auth/{method}", request, bytes)

    for name in ("root", "clerk", "auditor"):
        await send("UserAdd", rpc_pb2.AuthUserAddRequest(name=name, password="p"))
        await send("RoleAdd", rpc_pb2.AuthRoleAddRequest(name=name))
        await send("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user=name, role=name))
    for name, start in (("clerk", b"machine/staff/a"), ("auditor", b"machine/staff/")):
        permission = auth_pb2.Permission(permType="READWRITE", key=start, range_end=b"machine/staff0")
        await send("RoleGrantPermission", rpc_pb2.AuthRoleGrantPermissionRequest(name=name, perm=permission))
        menu = auth_pb2.Permission(permType="READWRITE", key=b"machine/menu/", range_end=b"machine/menu0")
        await send("RoleGrantPermission", rpc_pb2.AuthRoleGrantPermissionRequest(name=name, perm=menu))
    await send("AuthEnable", rpc_pb2.AuthEnableRequest())


async def error_text(call: Callable[[], Awaitable[object]]) -> str:
    with pytest.raises(tercet.Rejected) as caught:
        await call()
    return str(caught.value)


async def rpc_text(db: tercet.Client, method: str, request: Any) -> str:
    return repr(await db._client.call(f"/tercetpb.Machines/{method}", request, bytes))


def test_failed_call_shows_its_details_only_to_a_reader_of_the_state() -> None:
    batch = machines_pb2.CallManyRequest()
    batch.calls.add(machine="staff", method="reorganize", arguments=["[]", "[]"])
    after_success = machines_pb2.CallManyRequest()
    after_success.calls.add(machine="staff", method="audit", arguments=["[false]", "[true]"])
    plain = machines_pb2.CallRequest(machine="staff", method="reorganize")

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=20) as db:
            await db.call(Staff.hire, "ann", int(SECRET))
            await enable_auth(db)
        for user, member in (("clerk", "n1"), ("clerk", "n2"), ("auditor", "n1"), ("auditor", "n2")):
            async with tercet.connect(f"{member}:2379", timeout=20, user=user, password="p") as db:
                texts = [
                    await error_text(partial(db.call, Staff.reorganize)),
                    await error_text(partial(db.call, Staff.reorganize, idempotency_key="k")),
                    await error_text(partial(db.call, Staff.report)),
                    await error_text(partial(db.call, Staff.review)),
                    await error_text(partial(rpc_text, db, "Call", plain)),
                    await rpc_text(db, "CallMany", batch),
                    await rpc_text(db, "CallMany", after_success),
                ]
                assert [SECRET in text for text in texts] == [user == "auditor"] * len(texts), texts
                assert "Staff.reorganize: ValueError" in texts[0]
                assert await error_text(partial(db.call, Staff.deny)) == "the budget is used up"

    tercet.SimulatedWorld(1, members=2, machines=[Staff]).run(test)


def test_failed_upgrade_shows_its_details_only_to_a_reader_of_the_state() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=20) as db:
            await db.call(Staff.hire, "ann", int(SECRET))
            with pytest.raises(tercet.Rejected, match="rejects the deployed class Broken"):
                await world.deploy(Broken)
            await enable_auth(db)
        await trio.sleep(3)
        for user in ("clerk", "auditor"):
            async with tercet.connect(timeout=20, user=user, password="p") as db:
                texts = [
                    await error_text(partial(db.call, Staff.hire, "bob", 1)),
                    await rpc_text(db, "List", machines_pb2.ListMachinesRequest()),
                ]
                for text in texts:
                    assert (SECRET in text) == (user == "auditor"), text
                    assert ("its activation has failed" in text) == (user == "clerk"), text

    world_for_broken_class(1, Staff).run(test)


def test_retry_under_another_name_shows_no_more_than_the_first_call() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=20) as db:
            await db.call(Staff.hire, "ann", int(SECRET))
            await enable_auth(db)
        for user in ("clerk", "auditor"):
            async with tercet.connect(timeout=20, user=user, password="p") as db:
                first = machines_pb2.CallRequest(machine="staff", method="reorganize")
                decode = machines_pb2.OpenSessionResponse.FromString
                opened = await db._client.call("/tercetpb.Machines/OpenSession", first, decode)
                first.session.id = opened.id
                first.session.sequences.append(1)
                renamed = machines_pb2.CallRequest(machine="menu", method="order", session=first.session)
                for request in (first, first, renamed):
                    text = await error_text(partial(rpc_text, db, "Call", request))
                    assert "ValueError" in text
                    assert (SECRET in text) == (user == "auditor"), text

    tercet.SimulatedWorld(1, members=1, machines=[Staff, Menu]).run(test)
