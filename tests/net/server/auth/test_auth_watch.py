"""A watch is authorized again whenever permissions change."""

from __future__ import annotations

import pytest
import trio

from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.net.server.auth.harness import AuthHarness, with_auth_harness

_PREFIX = "rpc error: code = "


def _create() -> rpc.WatchRequest:
    return rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a/", range_end=b"a0"))


@pytest.mark.parametrize("how", ["role", "permission", "user"])
def test_watch_is_canceled_before_first_unauthorized_event(how: str) -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        root = {"token": harness.tokens["root"]}
        stream = harness.open(nursery, "Watch/Watch", token=harness.tokens["alice"])
        stream.request(_create())
        assert (await stream.response()).created
        put = rpc.PutRequest(key=b"a/x", value=b"seen")
        await harness.wait("KV/Put", put, **root)
        assert (await stream.response()).events[0].kv.value == b"seen"
        if how == "role":
            revoke = rpc.AuthUserRevokeRoleRequest(name="alice", role="a")
            await harness.wait("Auth/UserRevokeRole", revoke, **root)
        elif how == "permission":
            gone = rpc.AuthRoleRevokePermissionRequest(role="a", key=b"a/", range_end=b"a0")
            await harness.wait("Auth/RoleRevokePermission", gone, **root)
        else:
            await harness.wait("Auth/UserDelete", rpc.AuthUserDeleteRequest(name="alice"), **root)
        await harness.wait("KV/Put", rpc.PutRequest(key=b"a/x", value=b"secret"), **root)
        last = await stream.response()
        assert last.canceled and not last.events
        assert last.cancel_reason == _PREFIX + "PermissionDenied desc = etcdserver: permission denied"
        await harness.wait("KV/Put", rpc.PutRequest(key=b"a/x", value=b"secret"), **root)
        await harness.world.clock.sleep(1)
        assert stream.unread() == 0

    with_auth_harness(test)


def test_watch_survives_token_expiry_and_unrelated_auth_changes() -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch", token=harness.tokens["alice"])
        stream.request(_create())
        assert (await stream.response()).created
        await harness.world.clock.sleep(1000)
        root = {"token": await harness.log_in("root")}
        await harness.wait("Auth/RoleAdd", rpc.AuthRoleAddRequest(name="other"), **root)
        await harness.wait("KV/Put", rpc.PutRequest(key=b"a/x", value=b"1"), **root)
        assert (await stream.response()).events[0].kv.value == b"1"

    with_auth_harness(test)


def test_enabling_auth_cancels_anonymous_watches() -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        await harness.wait("Auth/AuthDisable", rpc.AuthDisableRequest(), token=harness.tokens["root"])
        stream = harness.open(nursery, "Watch/Watch")
        stream.request(_create())
        assert (await stream.response()).created
        await harness.wait("KV/Put", rpc.PutRequest(key=b"a/x", value=b"open"))
        assert (await stream.response()).events[0].kv.value == b"open"
        await harness.wait("Auth/AuthEnable", rpc.AuthEnableRequest())
        root = {"token": await harness.log_in("root")}
        await harness.wait("KV/Put", rpc.PutRequest(key=b"a/x", value=b"secret"), **root)
        last = await stream.response()
        assert last.canceled and not last.events
        assert last.cancel_reason == _PREFIX + "InvalidArgument desc = etcdserver: user name is empty"

    with_auth_harness(test)


def test_disabling_auth_keeps_watches() -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch", token=harness.tokens["alice"])
        stream.request(_create())
        assert (await stream.response()).created
        await harness.wait("Auth/AuthDisable", rpc.AuthDisableRequest(), token=harness.tokens["root"])
        await harness.wait("KV/Put", rpc.PutRequest(key=b"a/x", value=b"1"))
        assert (await stream.response()).events[0].kv.value == b"1"

    with_auth_harness(test)
