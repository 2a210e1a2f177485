"""Authorization checks. They run when a write is applied and when a read is served.

Each check returns an error, or None if the request is allowed. Everything is allowed while auth is disabled.
A request that was authenticated at an older auth revision is rejected, because its credentials may be stale.

A put needs the same permissions inside and outside a transaction.

Source: etcd's ``apply_auth.go`` of 3.4.44.
"""

from __future__ import annotations

from collections.abc import Iterable

from .. import rpc_errors
from ..lease.lessor import Lessor
from ..rpc_errors import RpcError
from ..wire.proto import rpc_pb2 as rpc
from .store import AuthStore
from .values import READ, WRITE, Identity

__all__ = [
    "check_admin", "check_call", "check_delete", "check_keys", "check_lease_keys", "check_put",
    "check_range", "check_role_get", "check_txn", "check_user", "check_user_get",
]  # fmt: skip


def check_keys(
    auth: AuthStore, identity: Identity, key: bytes, range_end: bytes, kind: int
) -> RpcError | None:
    """Check READ or WRITE access to a range. Errors: USER_EMPTY, AUTH_OLD_REVISION, PERMISSION_DENIED."""
    if not auth.enabled:
        return None
    if not identity.revision:
        return rpc_errors.USER_EMPTY
    if identity.revision < auth.revision:
        return rpc_errors.AUTH_OLD_REVISION
    return None if auth.permits(identity.name, key, range_end, kind) else rpc_errors.PERMISSION_DENIED


def check_admin(auth: AuthStore, identity: Identity) -> RpcError | None:
    """Require the root role. Errors: USER_EMPTY, PERMISSION_DENIED."""
    if not auth.enabled:
        return None
    if not identity.name:
        return rpc_errors.USER_EMPTY
    return None if auth.is_root(identity.name) else rpc_errors.PERMISSION_DENIED


def check_user(auth: AuthStore, identity: Identity) -> RpcError | None:
    """Require an authenticated user. Error: USER_EMPTY."""
    return rpc_errors.USER_EMPTY if auth.enabled and not identity.name else None


def check_range(auth: AuthStore, identity: Identity, request: rpc.RangeRequest) -> RpcError | None:
    """Require read access to the range."""
    return check_keys(auth, identity, request.key, request.range_end, READ)


def check_put(
    auth: AuthStore, identity: Identity, request: rpc.PutRequest, lessor: Lessor
) -> RpcError | None:
    """Require write access to the key and to all keys of its lease, and read access for ``prev_kv``."""
    error = check_keys(auth, identity, request.key, b"", WRITE)
    if error is None and request.lease:
        error = check_lease_keys(auth, identity, request.lease, lessor, WRITE)
    if error is None and request.prev_kv:
        error = check_keys(auth, identity, request.key, b"", READ)
    return error


def check_call(auth: AuthStore, identity: Identity, machine: str, method: str, kind: int) -> RpcError | None:
    """Check a user state machine call against the permissions for the key ``machine/NAME/METHOD``.

    A command needs WRITE and a query needs READ. The key need not exist.
    """
    return check_keys(auth, identity, f"machine/{machine}/{method}".encode(), b"", kind)


def check_delete(auth: AuthStore, identity: Identity, request: rpc.DeleteRangeRequest) -> RpcError | None:
    """Require write access to the range, and read access for ``prev_kv``."""
    return check_keys(auth, identity, request.key, request.range_end, WRITE) or (
        check_keys(auth, identity, request.key, request.range_end, READ) if request.prev_kv else None
    )


def check_lease_keys(
    auth: AuthStore, identity: Identity, lease_id: int, lessor: Lessor, kind: int
) -> RpcError | None:
    """Check access to all keys of a lease: WRITE to revoke it, READ to list them."""
    lease = lessor.get(lease_id)
    for key in lease.keys if lease is not None else ():
        error = check_keys(auth, identity, key, b"", kind)
        if error is not None:
            return error
    return None


def check_txn(
    auth: AuthStore, identity: Identity, request: rpc.TxnRequest, lessor: Lessor
) -> RpcError | None:
    """Check every comparison and every operation in both branches of a transaction."""
    for compare in request.compare:
        error = check_keys(auth, identity, compare.key, compare.range_end, READ)
        if error is not None:
            return error
    return _check_operations(auth, identity, request.success, lessor) or _check_operations(
        auth, identity, request.failure, lessor
    )


def _check_operations(
    auth: AuthStore, identity: Identity, operations: Iterable[rpc.RequestOp], lessor: Lessor
) -> RpcError | None:
    for operation in operations:
        error: RpcError | None = None
        match operation.WhichOneof("request"):
            case "request_range":
                error = check_range(auth, identity, operation.request_range)
            case "request_put":
                error = check_put(auth, identity, operation.request_put, lessor)
            case "request_delete_range":
                error = check_delete(auth, identity, operation.request_delete_range)
            case "request_txn":
                error = check_txn(auth, identity, operation.request_txn, lessor)
        if error is not None:
            return error
    return None


def check_user_get(auth: AuthStore, identity: Identity, name: str) -> RpcError | None:
    """Require the root role, unless the user requests their own record."""
    error = check_admin(auth, identity)
    return None if error is not None and identity.name and identity.name == name else error


def check_role_get(auth: AuthStore, identity: Identity, role: str) -> RpcError | None:
    """Require the root role, unless the user has the requested role."""
    error = check_admin(auth, identity)
    return None if error is not None and auth.has_role(identity.name, role) else error
