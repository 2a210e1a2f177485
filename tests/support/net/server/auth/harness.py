"""An in-process member with users, for auth tests without a network."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import trio

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.world import World

from tests.support.net.server.service_harness import ServiceHarness
from tests.support.simulated_host import run_in_world

__all__ = ["PASSWORDS", "AuthHarness", "with_auth_harness"]

PASSWORDS = {"root": "root's password", "alice": "alice's password", "bob": "bob's password"}


class AuthHarness(ServiceHarness):
    """Auth is enabled, with users root, alice (read and write on a/) and bob (no permissions).

    The keys a/x (under lease 5) and z/x hold ``secret-a`` and ``secret-z``.
    """

    tokens: dict[str, str]

    async def populate(self) -> None:
        """Create the users, roles and keys, and log in every user."""
        for name, password in PASSWORDS.items():
            await self.wait("Auth/UserAdd", rpc.AuthUserAddRequest(name=name, password=password))
        await self.wait("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        await self.wait("Auth/RoleAdd", rpc.AuthRoleAddRequest(name="a"))
        grant = rpc.AuthRoleGrantPermissionRequest(name="a")
        grant.perm.permType, grant.perm.key, grant.perm.range_end = 2, b"a/", b"a0"  # type: ignore[assignment]
        await self.wait("Auth/RoleGrantPermission", grant)
        await self.wait("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="alice", role="a"))
        self.request("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=5, TTL=100_000))
        self.put(b"a/x", b"secret-a", lease=5)
        self.put(b"z/x", b"secret-z")
        await self.wait("Auth/AuthEnable", rpc.AuthEnableRequest())
        self.tokens = {name: await self.log_in(name) for name in PASSWORDS}

    async def log_in(self, name: str) -> str:
        """Authenticate and return the token."""
        request = rpc.AuthenticateRequest(name=name, password=PASSWORDS[name])
        return str((await self.wait("Auth/Authenticate", request)).token)


def with_auth_harness(
    test: Callable[[AuthHarness, trio.Nursery], Awaitable[None]],
    *,
    seed: int = 1,
    prepare: Callable[[World], None] | None = None,
    **options: Any,
) -> None:
    """Run a test against a populated member with running services. ``prepare`` is called first."""

    async def run(world: World) -> None:
        if prepare is not None:
            prepare(world)
        harness = AuthHarness(world, bcrypt_cost=4, **options)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.services.run)
            await world.clock.sleep(0.01)
            await harness.populate()
            await test(harness, nursery)
            nursery.cancel_scope.cancel()

    run_in_world(run, seed=seed)
