"""Auth commands in the log, and the authorization of all commands at apply time.

``AuthCommands`` provides the handlers for the state machine. While auth is enabled, the proposing member
wraps each proposal in an ``AS_USER`` command with the caller's identity (``wrap``). The state machine
authorizes that identity with ``authorize_command`` when it applies the entry. Internal proposals, such as
lease expiry and version updates, are neither wrapped nor checked.
"""

from __future__ import annotations

from base64 import b64decode
from binascii import Error as BadBase64
from collections.abc import Callable, Mapping
from struct import Struct as Layout
from struct import error as LayoutError

from .. import rpc_errors
from ..command import Command
from ..lease.lessor import Lessor
from ..lease.workers import Groups, guard_keys
from ..mvcc.incremental import Steps
from ..mvcc.record import Delta
from ..rpc_errors import RpcError
from ..wire.proto import rpc_pb2 as rpc
from . import authorize
from .store import AuthStore
from .values import Identity, Permission

AS_USER = 19
ENABLE = 20
DISABLE = 21
STATUS = 22
AUTHENTICATE = 23
USER_ADD, USER_GET, USER_LIST, USER_DELETE, USER_CHANGE_PASSWORD, USER_GRANT, USER_REVOKE = range(24, 31)
ROLE_ADD, ROLE_GET, ROLE_LIST, ROLE_DELETE, ROLE_GRANT, ROLE_REVOKE = range(31, 37)

#: Maps each RPC of the Auth service to its command. Authenticate has a custom payload
#: (``encode_authenticate``).
AUTH_COMMANDS: Mapping[str, int] = {
    "AuthEnable": ENABLE,
    "AuthDisable": DISABLE,
    "AuthStatus": STATUS,
    "Authenticate": AUTHENTICATE,
    "UserAdd": USER_ADD,
    "UserGet": USER_GET,
    "UserList": USER_LIST,
    "UserDelete": USER_DELETE,
    "UserChangePassword": USER_CHANGE_PASSWORD,
    "UserGrantRole": USER_GRANT,
    "UserRevokeRole": USER_REVOKE,
    "RoleAdd": ROLE_ADD,
    "RoleGet": ROLE_GET,
    "RoleList": ROLE_LIST,
    "RoleDelete": ROLE_DELETE,
    "RoleGrantPermission": ROLE_GRANT,
    "RoleRevokePermission": ROLE_REVOKE,
}

_OPEN_TO_ALL = (AUTHENTICATE, USER_GET, ROLE_GET)  # open to all users, or checked separately
_PUT = 1
_DELETE_RANGE = 2
_TXN = 3
_LEASE_GRANT = 5
_LEASE_REVOKE = 6
_ENVELOPE = Layout(">BQH")  # command, auth revision, length of the user name
_NAME_BYTES_MAX = 0xFFFF
_AUTHENTICATE = Layout(">QB")  # auth revision, length of the token digest
_LOG_OUT = Layout(">Q32s")  # the index and the digest of the token

HandlerResult = tuple[bytes, Delta]


def wrap(identity: Identity, kind: int, payload: bytes) -> bytes:
    """Wrap a command in an ``AS_USER`` payload.

    A name that is too long is replaced by the empty name, so the command will be rejected.
    """
    name = identity.name.encode("utf-8", "replace")
    if len(name) > _NAME_BYTES_MAX:
        name = b""
    return _ENVELOPE.pack(kind, identity.revision, len(name)) + name + payload


def unwrap(payload: bytes) -> tuple[Identity, int, bytes]:
    """Return the identity, command and payload in an ``AS_USER`` payload, or raise ``RpcError``."""
    try:
        kind, revision, name_bytes = _ENVELOPE.unpack_from(payload)
        payload_start = _ENVELOPE.size + name_bytes
        if len(payload) < payload_start:
            raise ValueError("truncated envelope")
        name = payload[_ENVELOPE.size : payload_start].decode()
        return Identity(name, revision), kind, payload[payload_start:]
    except (LayoutError, ValueError):
        raise rpc_errors.undecodable("an identity") from None


def encode_authenticate(name: str, revision: int, digest: bytes) -> bytes:
    """Return the ``AUTHENTICATE`` payload for a user whose password was verified at auth ``revision``.

    ``digest`` is the hash of the token's secret, or empty if members do not store tokens.
    """
    return _AUTHENTICATE.pack(revision, len(digest)) + digest + name.encode()


def encode_logout(digest: bytes, index: int) -> bytes:
    """Return the ``LOG_OUT`` payload for a simple token. Knowing its secret is the only permission needed."""
    return _LOG_OUT.pack(index, digest)


def authorize_command(
    auth: AuthStore, lessor: Lessor, groups: Groups, identity: Identity, kind: int, payload: bytes
) -> Steps[None]:
    """Authorize a command. Raises ``RpcError`` if it is not allowed, or ``DecodeError``.

    Call this only while auth is enabled. Commands without a rule are allowed.

    Args:
        groups: ``Machine.guarded_groups``.
    """
    if kind == _TXN:
        yield from authorize.require_txn(auth, identity, rpc.TxnRequest.FromString(payload), lessor, groups)
        return
    lease_id = 0
    if kind == _PUT:
        put = rpc.PutRequest.FromString(payload)
        error = authorize.check_put(auth, identity, put)
        lease_id = put.lease
    elif kind == _LEASE_REVOKE:
        error = authorize.check_user(auth, identity)
        lease_id = rpc.LeaseRevokeRequest.FromString(payload).ID
    elif kind == _LEASE_GRANT:
        # A worker's lease has expired, and the leader has not removed the worker yet. With a new lease of
        # that ID, the dead worker would keep its jobs.
        has_worker = any(guard_keys(groups, [rpc.LeaseGrantRequest.FromString(payload).ID]))
        error = rpc_errors.LEASE_EXISTS if has_worker else None
    else:
        error = _check_command(auth, identity, kind, payload)
    if error is not None:
        raise error.fresh()
    if lease_id:
        yield from authorize.require_leases(auth, identity, (lease_id,), lessor, groups)


def _check_command(auth: AuthStore, identity: Identity, kind: int, payload: bytes) -> RpcError | None:
    """Authorize a command that involves no lease. Return the error, or None if it is allowed."""
    if kind == _DELETE_RANGE:
        return authorize.check_delete(auth, identity, rpc.DeleteRangeRequest.FromString(payload))
    if not ENABLE <= kind <= ROLE_REVOKE:  # not an auth command
        return None
    if kind == USER_GET:
        return authorize.check_user_get(auth, identity, rpc.AuthUserGetRequest.FromString(payload).name)
    if kind == ROLE_GET:
        return authorize.check_role_get(auth, identity, rpc.AuthRoleGetRequest.FromString(payload).role)
    return None if kind in _OPEN_TO_ALL else authorize.check_admin(auth, identity)


class AuthCommands:
    """The auth command handlers. ``index`` returns the index of the entry being applied."""

    def __init__(self, auth: AuthStore, index: Callable[[], int]) -> None:
        self._auth = auth
        self._index = index

    def handlers(self) -> dict[int, Callable[[bytes], HandlerResult]]:
        """Return the handler of each command. Handlers produce no events and may raise ``RpcError``."""
        return {
            ENABLE: self._enable,
            DISABLE: self._disable,
            STATUS: self._status,
            AUTHENTICATE: self._authenticate,
            Command.LOG_OUT: self._log_out,
            USER_ADD: self._user_add,
            USER_GET: self._user_get,
            USER_LIST: self._user_list,
            USER_DELETE: self._user_delete,
            USER_CHANGE_PASSWORD: self._user_change_password,
            USER_GRANT: self._user_grant,
            USER_REVOKE: self._user_revoke,
            ROLE_ADD: self._role_add,
            ROLE_GET: self._role_get,
            ROLE_LIST: self._role_list,
            ROLE_DELETE: self._role_delete,
            ROLE_GRANT: self._role_grant,
            ROLE_REVOKE: self._role_revoke,
        }

    def _enable(self, payload: bytes) -> HandlerResult:
        self._auth.enable()
        return b"", ()

    def _disable(self, payload: bytes) -> HandlerResult:
        self._auth.disable()
        return b"", ()

    def _status(self, payload: bytes) -> HandlerResult:
        auth = self._auth
        response = rpc.AuthStatusResponse(enabled=auth.enabled, authRevision=auth.revision)
        return response.SerializeToString(), ()

    def _authenticate(self, payload: bytes) -> HandlerResult:
        """Issue a token. The response has only the index; the proposing member adds the secret."""
        try:
            revision, digest_bytes = _AUTHENTICATE.unpack_from(payload)
            digest_and_name = payload[_AUTHENTICATE.size :]
            name = digest_and_name[digest_bytes:].decode()
        except (LayoutError, ValueError):
            raise rpc_errors.undecodable("AuthenticateRequest") from None
        index = self._index()
        self._auth.authenticate(name, revision, digest_and_name[:digest_bytes], index)
        return rpc.AuthenticateResponse(token=str(index)).SerializeToString(), ()

    def _log_out(self, payload: bytes) -> HandlerResult:
        try:
            index, digest = _LOG_OUT.unpack(payload)
        except LayoutError:
            raise rpc_errors.undecodable("a logout") from None
        self._auth.log_out(digest, index)
        return b"", ()

    def _user_add(self, payload: bytes) -> HandlerResult:
        request = rpc.AuthUserAddRequest.FromString(payload)
        no_password = request.options.no_password
        password = b"" if no_password else _decode_hash(request.hashedPassword)
        self._auth.add_user(request.name, password, no_password=no_password)
        return b"", ()

    def _user_get(self, payload: bytes) -> HandlerResult:
        user = self._auth.user(rpc.AuthUserGetRequest.FromString(payload).name)
        return rpc.AuthUserGetResponse(roles=user.roles).SerializeToString(), ()

    def _user_list(self, payload: bytes) -> HandlerResult:
        return rpc.AuthUserListResponse(users=sorted(self._auth.users)).SerializeToString(), ()

    def _user_delete(self, payload: bytes) -> HandlerResult:
        self._auth.delete_user(rpc.AuthUserDeleteRequest.FromString(payload).name)
        return b"", ()

    def _user_change_password(self, payload: bytes) -> HandlerResult:
        request = rpc.AuthUserChangePasswordRequest.FromString(payload)
        self._auth.change_password(request.name, _decode_hash(request.hashedPassword))
        return b"", ()

    def _user_grant(self, payload: bytes) -> HandlerResult:
        request = rpc.AuthUserGrantRoleRequest.FromString(payload)
        self._auth.grant_role(request.user, request.role)
        return b"", ()

    def _user_revoke(self, payload: bytes) -> HandlerResult:
        request = rpc.AuthUserRevokeRoleRequest.FromString(payload)
        self._auth.revoke_role(request.name, request.role)
        return b"", ()

    def _role_add(self, payload: bytes) -> HandlerResult:
        self._auth.add_role(rpc.AuthRoleAddRequest.FromString(payload).name)
        return b"", ()

    def _role_get(self, payload: bytes) -> HandlerResult:
        role = self._auth.role(rpc.AuthRoleGetRequest.FromString(payload).role)
        response = rpc.AuthRoleGetResponse()
        for permission in role.permissions:
            response.perm.add(
                permType=permission.kind,
                key=permission.key,
                range_end=permission.range_end,
            )
        return response.SerializeToString(), ()

    def _role_list(self, payload: bytes) -> HandlerResult:
        return rpc.AuthRoleListResponse(roles=sorted(self._auth.roles)).SerializeToString(), ()

    def _role_delete(self, payload: bytes) -> HandlerResult:
        self._auth.delete_role(rpc.AuthRoleDeleteRequest.FromString(payload).role)
        return b"", ()

    def _role_grant(self, payload: bytes) -> HandlerResult:
        request = rpc.AuthRoleGrantPermissionRequest.FromString(payload)
        self._auth.role(request.name)  # report a missing role first, as etcd does
        if not request.HasField("perm"):
            raise rpc_errors.PERMISSION_NOT_GIVEN.fresh()
        perm = request.perm
        self._auth.grant_permission(request.name, Permission(int(perm.permType), perm.key, perm.range_end))
        return b"", ()

    def _role_revoke(self, payload: bytes) -> HandlerResult:
        request = rpc.AuthRoleRevokePermissionRequest.FromString(payload)
        self._auth.revoke_permission(request.role, request.key, request.range_end)
        return b"", ()


def _decode_hash(text: str) -> bytes:
    """Decode a request's base64-encoded bcrypt hash. Raises ``RpcError`` if it is malformed."""
    try:
        return b64decode(text, validate=True)
    except (BadBase64, ValueError):
        raise rpc_errors.undecodable("a password's hash") from None
