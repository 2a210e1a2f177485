"""Canary secrets that detect information leaks while a cluster with authentication is fuzzed.

Root creates keys, a user and a role whose names and contents contain a random marker. The fuzzer has the
tokens of two other users: ``idle`` has no permissions, and ``busy`` may access only the fuzzer's keys. Every
response to the fuzzer and every log is searched for the marker. At the end, root's data must be unchanged.
"""

from __future__ import annotations

import base64
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from tercet.core.wire.proto import auth_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient

from .grpc_requests import PREFIX
from .seed_corpus import ANONYMOUS, FuzzIdentity, FuzzTarget

#: Member flags for these runs: a low bcrypt cost, so that password guesses do not take seconds.
FLAGS: Final = ("--bcrypt-cost", "4")
_ROOT: Final = "root"
_LEASE: Final = 0x7EA5E
_LEASE_SECONDS: Final = 1_000_000
_AUTH: Final = "/etcdserverpb.Auth/"

Response = TypeVar("Response", bound=Message)


class Canaries:
    """The secrets of one run. ``marker`` must be random enough that no stream contains it by accident."""

    def __init__(self, marker: str) -> None:
        self._marker = marker
        self.login = (_ROOT, f"password-{marker}")
        self.key = f"secret/{marker}".encode()
        self.target = FuzzTarget(
            key=b"secret/", end=b"secret0", lease=_LEASE, user="busy", role="secret-reader", has_auth=True
        )
        self.identity = ANONYMOUS
        self._protected_at_start: tuple[object, ...] = ()

    def leaks(self, data: bytes) -> bool:
        """Return whether ``data`` contains the marker, literally or in base64."""
        return any(form in data for form in _encodings(self._marker.encode()))

    def leaks_in_log(self, line: str) -> bool:
        """Like ``leaks``, but allow user and role names, which the log of administrative changes contains."""
        for kind in ("user", "role"):
            line = line.replace(f'"{kind}-name":"{kind}-{self._marker}"', "")
        return self.leaks(line.encode())

    async def fill(self, open_client: Callable[..., RpcClient]) -> None:
        """Create the users, roles and secrets, enable authentication, and obtain the fuzzer's tokens."""
        async with open_client() as client:
            await self._create_users(client)
            grant = rpc.LeaseGrantRequest(ID=self.target.lease, TTL=_LEASE_SECONDS)
            await _call(client, "/etcdserverpb.Lease/LeaseGrant", grant, rpc.LeaseGrantResponse)
            await client.put(self.key, f"value-{self._marker}".encode(), lease=self.target.lease)
            await client.put(b"secret/", f"value-{self._marker}".encode(), lease=self.target.lease)
            await _call(client, _AUTH + "AuthEnable", rpc.AuthEnableRequest(), rpc.AuthEnableResponse)
        tokens = []
        for name in ("idle", "busy"):
            async with open_client(login=(name, name)) as client:
                await client.log_in()
                tokens.append(dict(client.metadata)["token"])
        self.identity = FuzzIdentity(target=self.target, tokens=tuple(tokens))
        async with open_client(login=self.login) as client:
            await client.log_in()
            self._protected_at_start = await _protected_state(client)

    async def _create_users(self, client: RpcClient) -> None:
        """Create root, the fuzzer's two users and a secret one, with their roles and permissions."""
        _, secret = self.login
        passwords = {_ROOT: secret, "idle": "idle", "busy": "busy", f"user-{self._marker}": secret}
        for name, password in passwords.items():
            added = rpc.AuthUserAddRequest(name=name, password=password)
            await _call(client, _AUTH + "UserAdd", added, rpc.AuthUserAddResponse)
        for role in (_ROOT, "own", f"role-{self._marker}", self.target.role):
            await _call(client, _AUTH + "RoleAdd", rpc.AuthRoleAddRequest(name=role), rpc.AuthRoleAddResponse)
        for role, key in (("own", PREFIX), (self.target.role, self.target.key)):
            permission = auth_pb2.Permission(
                permType=auth_pb2.Permission.READWRITE, key=key, range_end=key[:-1] + b"0"
            )
            grant = rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)
            await _call(client, _AUTH + "RoleGrantPermission", grant, rpc.AuthRoleGrantPermissionResponse)
        for user, role in ((_ROOT, _ROOT), ("busy", "own")):
            given = rpc.AuthUserGrantRoleRequest(user=user, role=role)
            await _call(client, _AUTH + "UserGrantRole", given, rpc.AuthUserGrantRoleResponse)

    async def changes(self, client: RpcClient) -> Sequence[str]:
        """Return a description of each unauthorized change. ``client`` must be logged in as root."""
        after = await _protected_state(client)
        return [
            f"unauthorized change: {old!r} became {new!r}"
            for old, new in zip(self._protected_at_start, after, strict=True)
            if old != new
        ]


def _encodings(marker: bytes) -> tuple[bytes, ...]:
    """Return the marker and its base64 encodings for each of the 3 alignments."""
    shifted = (base64.b64encode(b"\0" * shift + marker) for shift in range(3))
    # The first and the last group of 4 characters depend on the neighboring bytes.
    return (marker, *(text[4:-4] for text in shifted))


async def _protected_state(client: RpcClient) -> tuple[object, ...]:
    """Return what the fuzzer must not change: the secret keys, the users, the roles and the members."""
    secrets = await client.get(b"secret/", range_end=b"secret0")
    users = await _call(client, _AUTH + "UserList", rpc.AuthUserListRequest(), rpc.AuthUserListResponse)
    roles = await _call(client, _AUTH + "RoleList", rpc.AuthRoleListRequest(), rpc.AuthRoleListResponse)
    permissions = []
    for role in roles.roles:
        role_details = await _call(
            client, _AUTH + "RoleGet", rpc.AuthRoleGetRequest(role=role), rpc.AuthRoleGetResponse
        )
        permissions.append((role, [permission.SerializeToString() for permission in role_details.perm]))
    user_roles = []
    for user in users.users:
        user_details = await _call(
            client, _AUTH + "UserGet", rpc.AuthUserGetRequest(name=user), rpc.AuthUserGetResponse
        )
        user_roles.append((user, list(user_details.roles)))
    return secrets.kvs, user_roles, permissions, [member.id for member in await client.members()]


async def _call(client: RpcClient, path: str, request: Any, response_type: type[Response]) -> Response:
    pending: Awaitable[Response] = client.call(path, request, response_type.FromString)
    return await pending
