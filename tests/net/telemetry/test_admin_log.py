"""Administrative changes in the logs of a simulated cluster."""

from __future__ import annotations

import contextlib

import pytest
from google.protobuf.message import Message

from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import auth_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import add, remove
from tests.support.simulated_cluster import in_cluster

SECRET = "correct horse"
_RAISE = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=0xAB, alarm=rpc.NOSPACE)
_DISARM = rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=0xAB, alarm=rpc.NOSPACE)
_WRITE = auth_pb2.Permission(permType=auth_pb2.Permission.WRITE, key=b"a", range_end=b"b")
#: A request, and the line that every member logs for it ("" for none) with some of its fields.
STEPS: list[tuple[str, Message, str, dict[str, object]]] = [
    ("Maintenance/Alarm", _RAISE, "alarm raised", {"from": "ab"}),
    ("Maintenance/Alarm", _RAISE, "", {}),
    ("Maintenance/Alarm", _DISARM, "alarm disarmed", {}),
    ("KV/Compact", rpc.CompactionRequest(revision=1), "compacted the key history", {"revision": 1}),
    ("Auth/UserAdd", rpc.AuthUserAddRequest(name="root", password="old"), "added a user", {}),
    ("Auth/UserAdd", rpc.AuthUserAddRequest(name="root", password=SECRET), "", {}),  # rejected
    ("Auth/UserChangePassword", rpc.AuthUserChangePasswordRequest(name="root", password=SECRET),
     "changed a password of a user", {}),
    ("Auth/RoleAdd", rpc.AuthRoleAddRequest(name="r"), "created a role", {"role-name": "r"}),
    ("Auth/RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name="r", perm=_WRITE),
     "granted a permission to a role", {"permission-name": "WRITE", "key": b"a", "range-end": b"b"}),
    ("Auth/RoleRevokePermission", rpc.AuthRoleRevokePermissionRequest(role="r", key=b"a", range_end=b"b"),
     "revoked a permission on range", {}),
    ("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root"), "granted a role to a user",
     {"user-name": "root", "added-role-name": "root"}),
    ("Auth/AuthEnable", rpc.AuthEnableRequest(), "enabled authentication", {}),
    ("Auth/RoleDelete", rpc.AuthRoleDeleteRequest(role="r"), "deleted a role", {"requested-by": "root"}),
    ("Auth/AuthDisable", rpc.AuthDisableRequest(), "disabled authentication", {}),
    ("Auth/UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name="root", role="root"),
     "revoked a role from a user", {}),
    ("Auth/UserDelete", rpc.AuthUserDeleteRequest(name="root"), "deleted a user", {}),
]  # fmt: skip


def changes(sim: SimWorld, name: str) -> list[tuple[str, dict[str, object]]]:
    lines = [(message, dict(fields)) for _, _, message, fields in sim.host(name).lines]
    return [(message, fields) for message, fields in lines if "index" in fields]


@pytest.mark.costly
def test_every_member_logs_each_change_once_and_without_secrets() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(1)
        before = {name: len(changes(sim, name)) for name in cluster.names}
        async with cluster.client("admin") as client:
            for method, request, message, _ in STEPS:
                with contextlib.suppress(*(() if message else (RpcError,))):
                    await client.call(f"/etcdserverpb.{method}", request, bytes)
                if method == "Auth/AuthEnable":
                    login = rpc.AuthenticateRequest(name="root", password=SECRET)
                    read = rpc.AuthenticateResponse.FromString
                    token = (await client.call("/etcdserverpb.Auth/Authenticate", login, read)).token
                    client.metadata = (("token", token),)
                elif method == "Auth/AuthDisable":
                    client.metadata = ()
        await sim.sleep(1)
        expected = [(message, fields) for _, _, message, fields in STEPS if message]
        for name in cluster.names:
            found = changes(sim, name)[before[name] :]
            assert [message for message, _ in found] == [message for message, _ in expected]
            assert all(
                some.items() <= every.items() for (_, some), (_, every) in zip(expected, found, strict=True)
            )
            assert not any(secret in repr(sim.host(name).lines) for secret in (SECRET, token, "$2a$"))
            assert {level for _, level, text, _ in sim.host(name).lines if text.startswith("alarm ")} == {
                "warn"
            }

    in_cluster(test, bcrypt_cost=4)


def test_membership_changes_and_defragmentation_are_logged() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("admin") as client:
            await add(client, "n9", learner=True)
            await remove(client, "n9")
            await client.call("/etcdserverpb.Maintenance/Defragment", rpc.DefragmentRequest(), bytes)
        (added, details), (removed, named) = changes(sim, "n1")[-2:]
        assert (added, removed) == ("added member", "removed member")
        assert (details["added-peer-peer-urls"], details["added-peer-is-learner"]) == (
            ["http://n9:2380"],
            True,
        )
        assert named["removed-remote-peer-id"] == details["added-peer-id"]
        assert "finished defragment" in [line[2] for line in sim.host("n1").lines]

    in_cluster(test, members=1, strict_reconfig_check=False)
