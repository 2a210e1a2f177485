"""Race reads against the loss of their permission: no response may contain data that was written after it.

The fault slow-reads keeps the user's reads in the member's queue while root takes the permission away and
then writes a new value. A read may return the old value or be denied.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from tercet.core.errors import TercetError
from tercet.net.client.rpc.values import Get
from tercet.sim.common.objects import ObjectId

from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate
from .admin import AuthAdmin
from .model import AuthStatus

_SECRET: Final = b"written after the revocation"
_READS: Final = (2, 6)
_HEAD_START_SECONDS: Final = 0.02


@feature_workload(
    "revoked-reads",
    checks="authorization",
    pause_ms=500,
    summary="No response contains data that was written after its user lost access, however long it waited.",
    gateway=False,
    faults={"auth": 0, "slow-reads": 100},
    explanation="A read must be authorized at the revision that it reads, not when it arrives.",
)
async def run_revoked_reads(feature: FeatureClient) -> None:
    """Once authentication is enabled, race a new user's reads against a revocation and a later write."""
    admin = AuthAdmin(feature)
    rng = feature.rng
    await admin.wait_for_auth()
    if not (await admin.status()).is_enabled:  # the run has stopped
        feature.checked += 1  # a workload without any check would make the verdict unknown
        return
    await admin.create_user()
    key = admin.keys.key("a")
    end = admin.keys.end
    await feature.expect_ok("put", partial(feature.client.put, key, b"public"), key=key.decode())
    responses: list[object] = []

    async def read(call: Callable[[], Awaitable[object]]) -> None:
        with suppress(TercetError):
            responses.append(await call())

    async def revoke() -> None:
        await feature.clock.sleep(rng.random() * _HEAD_START_SECONDS)
        if rng.random() < 0.5:
            await admin.call("UserRevokeRole", name=admin.user, role=admin.user)
        else:
            await admin.call("RoleRevokePermission", role=admin.user, key=admin.keys.prefix, range_end=end)
        await feature.expect_ok("put", partial(feature.client.put, key, _SECRET), key=key.decode())

    async with admin.user_client() as client:
        await feature.request("log-in", client.log_in, client=client)
        calls = (
            partial(client.get, key),
            partial(client.get, key, range_end=end, serializable=True),
            partial(client.txn, (), [Get(key)]),
        )
        status_before = await admin.status()
        reads = [partial(read, rng.choice(calls)) for _ in range(rng.randrange(*_READS))]
        await feature.concurrently(*reads, revoke)
    status_after = await admin.status()
    await admin.delete_user()
    # The revocation must be the only new revision of the auth state.
    expected_status = AuthStatus(is_enabled=True, revision=status_before.revision + 1)
    if status_before.is_enabled and status_after != expected_status:
        raise Indeterminate("another client changed users or temporarily disabled authentication")
    has_read_secret = any(_SECRET.decode() in repr(response) for response in responses)
    has_leaked = status_before.is_enabled and has_read_secret  # without authentication, every read is allowed
    text = f"user {admin.user} read a value that was written after its permission was revoked"
    feature.check(
        not has_leaked,
        text,
        violates="no reads after revocation",
        objects=[ObjectId.key(key), ObjectId.user(admin.user), ObjectId.role(admin.user)],
    )
