"""The Auth service: enabling auth, users, roles, and exchanging passwords for tokens.

As in etcd, requests go through the log, including reads; only AuthStatus uses ReadIndex. Hashing and
verifying passwords is slow and runs in threads; the log contains only hashes and digests. A password may
change between its verification and the token's issue, so the entry carries the auth revision of the
verification and is retried if that is stale.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.message import Message

from tercet.core import rpc_errors
from tercet.core.auth.authorize import check_admin
from tercet.core.auth.commands import AUTH_COMMANDS, AUTHENTICATE, encode_authenticate
from tercet.core.auth.store import interval
from tercet.core.auth.values import ROOT
from tercet.core.rpc_errors import RpcError, RpcRejected, Status
from tercet.core.wire.proto import auth_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.net.replica.replica import Replica
from tercet.net.server.auth.authenticator import Authenticator

from ...world import Probe
from ..auth.passwords import PASSWORD_BYTES_MAX, Passwords
from ..auth.tokens import TokenProvider
from ..traffic.monitor import remote_of
from .caller import Caller, Reply
from .declare import Access, unary

_SERVICE = "/etcdserverpb.Auth/"
_PASSWORD_CALLS_MAX: Final = 1000  # per method that hashes or verifies a password
_ATTEMPTS = 10  # tries when the auth revision changes during verification
_COMMANDS: Final = {METHODS[_SERVICE + name].request: command for name, command in AUTH_COMMANDS.items()}
_ROOT_PERMISSIONS = rpc.AuthRoleGetResponse(
    perm=[auth_pb2.Permission(permType=auth_pb2.Permission.READWRITE, range_end=b"\0")]
).SerializeToString()
_PASSWORD_TOO_LONG = RpcRejected(Status.UNKNOWN, "bcrypt: password length exceeds 72 bytes")
_NO_PASSWORD_USER = RpcRejected(
    Status.UNKNOWN, "auth: authentication failed, password was given for no password user"
)


class AuthService:
    """``etcdserverpb.Auth`` of one member."""

    COMPONENTS = ("_passwords",)

    def __init__(
        self,
        replica: Replica,
        authenticator: Authenticator,
        passwords: Passwords,
        tokens: TokenProvider,
        probe: Probe,
    ) -> None:
        self._replica = replica
        self._authenticator = authenticator
        self._behavior = authenticator.behavior
        self._passwords = passwords
        self._tokens = tokens
        self._probe = probe

    @unary(_SERVICE + "AuthEnable", access=Access.BY_REQUEST)
    @unary(_SERVICE + "AuthDisable", access=Access.BY_REQUEST)
    @unary(_SERVICE + "UserGet", access=Access.BY_REQUEST)
    @unary(_SERVICE + "UserList", access=Access.BY_REQUEST)
    @unary(_SERVICE + "UserDelete", access=Access.BY_REQUEST)
    @unary(_SERVICE + "UserGrantRole", access=Access.BY_REQUEST)
    @unary(_SERVICE + "UserRevokeRole", access=Access.BY_REQUEST)
    @unary(_SERVICE + "RoleAdd", access=Access.BY_REQUEST)
    @unary(_SERVICE + "RoleList", access=Access.BY_REQUEST)
    @unary(_SERVICE + "RoleDelete", access=Access.BY_REQUEST)
    @unary(_SERVICE + "RoleRevokePermission", access=Access.BY_REQUEST)
    async def propose(self, request: Message, caller: Caller) -> Reply:
        """Replicate a request. Every member requires the root role, except to read the caller's own user."""
        return await caller.propose_as_user(_COMMANDS[type(request)], request.SerializeToString())

    @unary(_SERVICE + "AuthStatus", access=Access.ANYONE)
    async def status(self, request: rpc.AuthStatusRequest, caller: Caller) -> rpc.AuthStatusResponse:
        """Report whether auth is enabled. An invalid token is rejected."""
        await caller.read_index()
        await self._authenticator.authenticate(caller.call)
        auth = self._replica.machine.auth
        return rpc.AuthStatusResponse(enabled=auth.enabled, authRevision=auth.revision)

    @unary(_SERVICE + "RoleGrantPermission", access=Access.BY_REQUEST)
    async def role_grant_permission(
        self, request: rpc.AuthRoleGrantPermissionRequest, caller: Caller
    ) -> Reply:
        """Grant a permission, unless it is missing or its range is empty."""
        start, end = interval(request.perm.key, request.perm.range_end)
        is_valid_range = bool(start) and (end is None or start < end)
        if self._behavior.checks_permission_range and not is_valid_range:
            await caller.require(check_admin)  # a denial takes precedence over the errors below
            if not request.HasField("perm"):
                raise rpc_errors.PERMISSION_NOT_GIVEN.fresh()
            raise rpc_errors.INVALID_AUTH_MANAGEMENT.fresh()
        return await self.propose(request, caller)

    @unary(_SERVICE + "RoleGet", access=Access.BY_REQUEST)
    async def role_get(self, request: rpc.AuthRoleGetRequest, caller: Caller) -> Reply:
        """Return a role's permissions. The role root has access to all keys, whatever was granted to it."""
        reply = await self.propose(request, caller)
        if request.role == ROOT and self._behavior.shows_root_permission:
            return Reply(reply.revision, [_ROOT_PERMISSIONS])
        return reply

    @unary(_SERVICE + "UserAdd", access=Access.BY_REQUEST, calls_max=_PASSWORD_CALLS_MAX)
    async def user_add(self, request: rpc.AuthUserAddRequest, caller: Caller) -> Reply:
        """Add a user. The password is hashed first, so it never enters the log."""
        if request.options.no_password:
            request.hashedPassword = ""
        else:
            request.hashedPassword = await self._hash(request.password, caller)
        request.ClearField("password")
        return await self.propose(request, caller)

    @unary(_SERVICE + "UserChangePassword", access=Access.BY_REQUEST, calls_max=_PASSWORD_CALLS_MAX)
    async def user_change_password(self, request: rpc.AuthUserChangePasswordRequest, caller: Caller) -> Reply:
        """Change a password. It is hashed as in ``user_add``; a client may send only a hash instead."""
        if request.password or not self._behavior.checks_new_password:
            request.hashedPassword = await self._hash(request.password, caller)
            request.ClearField("password")
        return await self.propose(request, caller)

    async def _hash(self, password: str, caller: Caller) -> str:
        if len(password.encode()) > PASSWORD_BYTES_MAX and self._behavior.checks_new_password:
            raise _PASSWORD_TOO_LONG.fresh()
        return await self._passwords.hash(password, caller.call.client)

    @unary(_SERVICE + "Authenticate", access=Access.ANYONE, on_learner=True, calls_max=_PASSWORD_CALLS_MAX)
    async def authenticate(self, request: rpc.AuthenticateRequest, caller: Caller) -> Reply:
        """Verify a user's password against the latest state and issue a token."""
        await caller.read_index()
        for _ in range(_ATTEMPTS):
            auth_revision = await self._verify_password(request, caller)
            # etcd 3.4 rejects a login that carries an invalid token.
            if not self._behavior.ignores_unneeded_token:
                await self._authenticator.authenticate(caller.call)
            self._tokens.require_signing()
            secret, digest = self._tokens.generate_secret()
            payload = encode_authenticate(request.name, auth_revision, digest)
            try:
                applied = await self._propose_login(payload, caller)
            except RpcError as error:
                if error == rpc_errors.AUTH_OLD_REVISION:
                    continue  # the password may have changed since it was verified
                raise
            # Applying the entry returns its log index in place of the token.
            entry_index = rpc.AuthenticateResponse.FromString(applied.parts[0]).token
            token = self._tokens.issue(secret, entry_index, request.name, auth_revision)
            return Reply(applied.revision, [rpc.AuthenticateResponse(token=token).SerializeToString()])
        raise rpc_errors.AUTH_OLD_REVISION.fresh()

    async def _propose_login(self, payload: bytes, caller: Caller) -> Reply:
        """Replicate a login, also from a learner. That accepts no other proposal, but its readers log in."""
        if self._replica.is_learner:
            return Reply.of(await self._replica.requests.propose_and_wait(AUTHENTICATE, payload))
        return await caller.propose(AUTHENTICATE, payload)

    async def _verify_password(self, request: rpc.AuthenticateRequest, caller: Caller) -> int:
        """Verify the password and return the auth revision that was used. Raises ``RpcError``."""
        auth = self._replica.machine.auth
        if not auth.enabled:
            raise rpc_errors.AUTH_NOT_ENABLED.fresh()
        revision = auth.revision
        user = auth.users.get(request.name)
        if user is not None and user.no_password:
            raise _NO_PASSWORD_USER.fresh()
        client = caller.call.client
        if user is None or not await self._passwords.matches(request.password, user.password, client):
            remote = remote_of(caller.call)
            self._probe.log("warn", "invalid authentication request", user=request.name, remote=remote)
            raise rpc_errors.AUTH_FAILED.fresh()
        return revision
