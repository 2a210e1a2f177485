"""Authorization checks. They run when a write is applied and when a read is served.

Each ``check_`` function returns an error, or None if the request is allowed. The ``require_`` functions may
visit many keys, so they run in steps and raise the error. Everything is allowed while auth is disabled.
A request that was authenticated at an older auth revision is rejected, because its credentials may be stale.

A put needs the same permissions inside and outside a transaction.

Source: etcd's ``apply_auth.go`` of 3.4.44.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any

from .. import rpc_errors
from ..lease.lessor import Lessor
from ..lease.workers import NO_GROUPS, Groups, guard_keys
from ..mvcc.incremental import PAGE_KEYS, Pace, Steps
from ..rpc_errors import RpcError
from ..wire.proto import rpc_pb2 as rpc
from .store import AuthStore
from .values import READ, WRITE, Identity


def check_keys(
    auth: AuthStore, identity: Identity, key: bytes, range_end: bytes, kind: int
) -> RpcError | None:
    """Check READ or WRITE access to a range. Errors: USER_EMPTY, AUTH_OLD_REVISION, PERMISSION_DENIED."""
    if not auth.enabled:
        return None
    if not identity.revision:  # an anonymous caller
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


def check_put(auth: AuthStore, identity: Identity, request: rpc.PutRequest) -> RpcError | None:
    """Require write access to the key, and read access for ``prev_kv``. See also ``require_leases``."""
    error = check_keys(auth, identity, request.key, b"", WRITE)
    if error is None and request.prev_kv:
        return check_keys(auth, identity, request.key, b"", READ)
    return error


def check_call(auth: AuthStore, identity: Identity, machine: str, method: str, kind: int) -> RpcError | None:
    """Check a user state machine call against the permissions for the key ``machine/NAME/METHOD``.

    A command needs WRITE and a query needs READ. The key need not exist.
    """
    return check_keys(auth, identity, f"machine/{machine}/{method}".encode(), b"", kind)


def check_machine_state(auth: AuthStore, identity: Identity, machine: str) -> RpcError | None:
    """Require READ on the prefix ``machine/NAME/``, for stored values and for errors that may quote them."""
    prefix = f"machine/{machine}".encode()
    return check_keys(auth, identity, prefix + b"/", prefix + b"0", READ)  # "0" follows "/" in ASCII


def check_delete(auth: AuthStore, identity: Identity, request: rpc.DeleteRangeRequest) -> RpcError | None:
    """Require write access to the range, and read access for ``prev_kv``."""
    error = check_keys(auth, identity, request.key, request.range_end, WRITE)
    if error is None and request.prev_kv:
        return check_keys(auth, identity, request.key, request.range_end, READ)
    return error


def require_keys(auth: AuthStore, identity: Identity, keys: Iterable[bytes], kind: int) -> Steps[None]:
    """Require READ or WRITE access to each of ``keys``, one page per step."""
    remaining_keys = iter(keys)
    while page := list(islice(remaining_keys, PAGE_KEYS)):
        # One grant usually covers the whole page. Check each key only if none does.
        range_error = check_keys(auth, identity, min(page), max(page) + b"\0", kind)
        if range_error is not None:
            for key in page:
                if error := check_keys(auth, identity, key, b"", kind):
                    raise error.fresh()
        if len(page) == PAGE_KEYS:
            yield


def require_leases(
    auth: AuthStore, identity: Identity, ids: Iterable[int], lessor: Lessor, groups: Groups
) -> Steps[None]:
    """Require write access to all that ends with these leases. A lease may change between steps.

    Args:
        groups: ``Machine.guarded_groups``, in which the leases may have job workers.
    """
    leases = list(filter(None, map(lessor.get, ids)))  # nothing ends with an unknown lease
    keys_of_workers = guard_keys(groups, (lease.id for lease in leases))
    keys = chain.from_iterable(list(lease.keys) for lease in leases)  # copied, because they may change
    return require_keys(auth, identity, chain(keys_of_workers, keys), WRITE)


def require_txn(
    auth: AuthStore, identity: Identity, request: rpc.TxnRequest, lessor: Lessor, groups: Groups = NO_GROUPS
) -> Steps[None]:
    """Require access for every comparison and every operation in both branches of a transaction.

    Args:
        groups: As for ``require_leases``. Only the check that applies a transaction needs them.
    """
    put_lease_ids: dict[int, None] = {}
    pace = Pace()
    for error in _check_txn(auth, identity, request, put_lease_ids):
        if error is not None:
            raise error.fresh()
        if pace.add():
            yield
    if put_lease_ids:
        yield from require_leases(auth, identity, put_lease_ids, lessor, groups)


def _check_txn(
    auth: AuthStore, identity: Identity, request: rpc.TxnRequest, put_lease_ids: dict[int, None]
) -> Iterator[RpcError | None]:
    """Check each comparison and operation, and yield its error, or None if it is allowed.

    Args:
        put_lease_ids: Receives the lease of each put. The caller checks the keys of these leases.
    """
    for compare in request.compare[:]:
        yield check_keys(auth, identity, compare.key, compare.range_end, READ)
    for operation in request.success[:] + request.failure[:]:
        match operation.WhichOneof("request"):
            case "request_range":
                yield check_range(auth, identity, operation.request_range)
            case "request_put":
                put = operation.request_put
                if put.lease:
                    put_lease_ids[put.lease] = None
                yield check_put(auth, identity, put)
            case "request_delete_range":
                yield check_delete(auth, identity, operation.request_delete_range)
            case "request_txn":
                yield None  # the caller counts each result as work, so an empty transaction needs one too
                yield from _check_txn(auth, identity, operation.request_txn, put_lease_ids)


def end_to_check(key: bytes, range_end: bytes) -> bytes:
    """Return the range end to authorize: b"" (only ``key``) if the range ends at or before its start.

    etcd requires access to the start key of such a range. Applying an entry does not, and cannot without a
    new apply version, so a member makes this check before it serves or proposes the request.
    """
    is_bounded = range_end > b"\0"  # an empty end selects one key, and a zero byte all keys from ``key`` on
    return b"" if is_bounded and range_end <= key else range_end


def narrow_empty_ranges(request: rpc.TxnRequest, pace: Pace) -> Steps[bool]:
    """Apply ``end_to_check`` to every range of a transaction in place. Return whether any has changed."""
    changed = False
    unvisited: list[Any] = [request]
    while unvisited:
        part = unvisited.pop()
        if isinstance(part, rpc.TxnRequest):
            unvisited += [*part.compare[:], *part.success[:], *part.failure[:]]
        elif isinstance(part, rpc.RequestOp):
            kind = part.WhichOneof("request")
            if kind is not None and kind != "request_put":  # a put has no range
                unvisited.append(getattr(part, kind))
        elif end_to_check(part.key, part.range_end) != part.range_end:  # a comparison, range or deletion
            part.range_end = b""
            changed = True
        if pace.add():
            yield
    return changed


def check_user_get(auth: AuthStore, identity: Identity, name: str) -> RpcError | None:
    """Require the root role, unless the user requests their own record."""
    if identity.name and identity.name == name:
        return None
    return check_admin(auth, identity)


def check_role_get(auth: AuthStore, identity: Identity, role: str) -> RpcError | None:
    """Require the root role, unless the user has the requested role."""
    if auth.has_role(identity.name, role):
        return None
    return check_admin(auth, identity)
