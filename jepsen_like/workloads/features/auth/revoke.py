"""Revocation takes effect immediately: a watch ends with its read permission, and tokens with the password.

A result is checked only if the auth revision shows that no other client changed users or roles meanwhile.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from tercet.core import rpc_errors
from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.lease import KEEP_ALIVE_PATH
from tercet.net.client.rpc.watch import PATH as WATCH_PATH
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.operator import LOGIN

from ...accepted_errors import ErrorCause, cause_of, is_inconclusive
from ..base import FeatureClient, Indeterminate
from .admin import tokens_in
from .model import READ, AuthStatus, read_access, write_access

if TYPE_CHECKING:
    from .admin import AuthAdmin

#: These keys sort after all bounds of the other grants.
_KEY = "w"
_OTHER = "x"
_OTHER_FIRST: Final = 0.7  # probability that the surviving watch gets an event before the revoked one
_TIMEOUT_SECONDS: Final = 2.0
_LEASE_SECONDS: Final = 600
_LOGIN_SECONDS: Final = 0.01  # approximate duration of a login
_STALE_TOKENS_TRIED: Final = 3
# The IDs of the watch that loses its permission, and of the other one on its stream.
_REVOKED_WATCH: Final = 1
_OTHER_WATCH: Final = 2
#: The error that a call must get, by its credentials. None means that it must succeed.
_ERRORS_AFTER_PASSWORD_CHANGE: Final = {
    "the old password": rpc_errors.AUTH_FAILED,
    "the new password": None,
    "the old token": rpc_errors.INVALID_AUTH_TOKEN,
    "no credentials": rpc_errors.USER_EMPTY,
}


class _Outcome(NamedTuple):
    """The result of a call."""

    error: RpcError | None  # None: it has succeeded
    invoked: int  # the time of the call in the history


class _TwoWatches:
    """Watches on one stream, numbered from 1, with the values and the cancel reason of each."""

    def __init__(self, call: Call, *keys: bytes) -> None:
        self._call = call
        self.values: dict[int, list[bytes]] = {}
        self.cancel_reasons: dict[int, str] = {}
        for number, key in enumerate(keys, 1):
            self.values[number] = []
            create = rpc.WatchCreateRequest(key=key, watch_id=number)
            call.send(rpc.WatchRequest(create_request=create).SerializeToString())

    async def receive(self, number: int) -> None:
        """Receive responses up to and including the next one for this watch."""
        response = None
        while response is None or response.watch_id != number:
            response = rpc.WatchResponse.FromString(await self._call.receive() or b"")
            if self._call.ended and not response.header.revision:
                raise Indeterminate("the stream has ended")
            self.values.setdefault(response.watch_id, []).extend(event.kv.value for event in response.events)
            if response.canceled:
                self.cancel_reasons[response.watch_id] = response.cancel_reason


async def check_watch_revoked(admin: AuthAdmin, client: RpcClient) -> None:
    """Check that a watch is canceled before it delivers an event that its user may no longer read.

    The other watch on the same stream must continue, whichever of the two gets an event first.
    """
    feature = admin.feature
    role = f"{admin.user}-watch"
    key = admin.keys.key(_KEY)
    other = admin.keys.key(_OTHER)
    status_before = await admin.status()
    if not status_before.is_enabled:
        return
    await _grant_reads_through_new_role(admin, role, key, other)
    await feature.request("log-in", client.log_in, client=client)  # ensures that the member has the grant
    connection = await client.connection()
    call = connection.start(WATCH_PATH, client.metadata)
    with feature.clock.timeout(_TIMEOUT_SECONDS) as scope:
        try:
            watches = _TwoWatches(call, key, other)
            await _write_around_revocation(admin, watches, role)
        except TercetError as error:
            raise Indeterminate(str(error)) from error
        finally:
            call.cancel()
    await admin.call("RoleDelete", role=role)
    # The role was added, got two permissions, was granted, lost one permission, and was deleted.
    expected_status = AuthStatus(is_enabled=True, revision=status_before.revision + 6)
    if scope.cancelled_caught or await admin.status() != expected_status:
        raise Indeterminate("timed out, or another client changed the auth state")
    _check_watches_after_revocation(admin, watches, role)


async def _grant_reads_through_new_role(admin: AuthAdmin, role: str, *keys: bytes) -> None:
    await admin.call("RoleAdd", name=role)
    for key in keys:
        await admin.call("RoleGrantPermission", name=role, perm={"permType": READ, "key": key})
    await admin.call("UserGrantRole", user=admin.user, role=role)


async def _write_around_revocation(admin: AuthAdmin, watches: _TwoWatches, role: str) -> None:
    """Write the watched keys before and after ``role`` loses one of them. Receive a response after each."""
    key = admin.keys.key(_KEY)
    other = admin.keys.key(_OTHER)
    # The first response of each watch confirms its creation.
    await watches.receive(_REVOKED_WATCH)
    await watches.receive(_OTHER_WATCH)
    await _put(admin, key, b"seen")
    await watches.receive(_REVOKED_WATCH)
    await admin.call("RoleRevokePermission", role=role, key=key)
    if admin.rng.random() < _OTHER_FIRST:
        await _put(admin, other, b"first")
        await watches.receive(_OTHER_WATCH)
    await _put(admin, key, b"secret")
    await watches.receive(_REVOKED_WATCH)
    await _put(admin, other, b"last")
    await watches.receive(_OTHER_WATCH)


def _check_watches_after_revocation(admin: AuthAdmin, watches: _TwoWatches, role: str) -> None:
    """Check that the first watch has ended, unless another role allows it, and that the other has not."""
    feature = admin.feature
    key = admin.keys.key(_KEY)
    other = admin.keys.key(_OTHER)
    allowed = admin.is_allowed([read_access(key)])
    feature.check_equal(
        "the values that the watch delivered",
        watches.values[_REVOKED_WATCH],
        [b"seen", b"secret"] if allowed else [b"seen"],
        objects=[ObjectId.watch("", key), ObjectId.role(role), ObjectId.user(admin.user)],
    )
    feature.check_equal(
        "whether the watch was canceled",
        "permission denied" in watches.cancel_reasons.get(_REVOKED_WATCH, ""),
        not allowed,
        objects=[ObjectId.watch("", key), ObjectId.role(role), ObjectId.user(admin.user)],
    )
    feature.check_equal(
        "the last value of the other watch",
        watches.values[_OTHER_WATCH][-1:],
        [b"last"],
        objects=[ObjectId.watch("", other), ObjectId.watch("", key), ObjectId.role(role)],
    )


async def _put(admin: AuthAdmin, key: bytes, value: bytes) -> None:
    feature = admin.feature
    response = await feature.expect_ok("put", partial(feature.client.put, key, value), key=key.decode())
    admin.keys.put(key, value, 0, response.header.revision)


async def check_token_revoked(admin: AuthAdmin, client: RpcClient) -> None:
    """Change the password. Only the new one may work then: not the old one, its token, or no credentials."""
    feature = admin.feature
    key = admin.keys.key(_KEY)
    status_before = await admin.status()
    if not status_before.is_enabled:
        return
    await feature.request("log-in", client.log_in, client=client)
    anonymous = feature.context.client(request_timeout=_TIMEOUT_SECONDS)
    old_token_client = feature.context.client(request_timeout=_TIMEOUT_SECONDS)
    old_token_client.metadata = client.metadata
    await admin.change_password("last")
    async with anonymous, old_token_client, admin.user_client() as new_password_client:
        put_with_old_token = partial(old_token_client.put, key, b"no")
        put_anonymously = partial(anonymous.put, key, b"no")
        outcomes = {
            "the old password": await _try_call(feature, "log-in", client.log_in),
            "the new password": await _try_call(feature, "log-in", new_password_client.log_in),
            "the old token": await _try_call(feature, "put", put_with_old_token),
            "no credentials": await _try_call(feature, "put", put_anonymously),
        }
    # The password change must be the only new revision of the auth state.
    if await admin.status() != AuthStatus(is_enabled=True, revision=status_before.revision + 1):
        raise Indeterminate("another client changed users or temporarily disabled authentication")
    admin.stale_tokens.append(new_password_client.metadata)  # becomes invalid when the user is deleted
    for credentials, (error, invoked) in outcomes.items():
        if credentials == "the old token" and error == rpc_errors.AUTH_OLD_REVISION:
            continue  # members reject an outdated signed token with this error instead
        feature.check_equal(
            f"the error for {credentials}",
            error,
            _ERRORS_AFTER_PASSWORD_CHANGE[credentials],
            invoked,
            objects=[ObjectId.user(admin.user)],
        )
    await admin.keys.verify()


async def _try_call(feature: FeatureClient, f: str, call: Callable[[], Awaitable[object]]) -> _Outcome:
    error = await error_of(feature, f, call)
    return _Outcome(error, feature.last_call)


async def race_password_change(admin: AuthAdmin, client: RpcClient) -> None:
    """Race a login against a password change. Tokens issued for the old password must become invalid."""
    feature = admin.feature

    async def log_in() -> None:
        await feature.clock.sleep(feature.rng.random() * _LOGIN_SECONDS)
        with suppress(TercetError):
            await feature.observe("log-in", racer.log_in)

    async with admin.user_client() as racer:
        change = partial(admin.change_password, feature.name())
        await feature.concurrently(change, log_in)
        admin.stale_tokens += [holder.metadata for holder in (client, racer) if holder.metadata]


async def check_stale_tokens(admin: AuthAdmin) -> None:
    """Check that no member accepts an invalidated token, however it learned of the invalidation."""
    feature = admin.feature
    key = admin.keys.key(_KEY)
    for token in admin.stale_tokens[-_STALE_TOKENS_TRIED:]:
        member = feature.rng.randrange(len(feature.context.endpoints))
        client = feature.context.client(member, request_timeout=_TIMEOUT_SECONDS)
        # A linearizable read as root ensures that the member has applied the invalidation.
        async with feature.context.client(member, request_timeout=_TIMEOUT_SECONDS, login=LOGIN) as root:
            await feature.request("catch-up", partial(root.get, key), client=root)
        client.metadata = token
        async with client:
            rejection = await error_of(feature, "get", partial(client.get, key), client)
            get_call = feature.last_call
        # The new user has no permissions, so a member that accepts the token denies the read. A success
        # proves nothing, because members ignore tokens while authentication is disabled.
        was_token_accepted = rejection == rpc_errors.PERMISSION_DENIED
        feature.check(
            not was_token_accepted,
            f"member {member} accepted an invalidated token",
            get_call,
            objects=[*tokens_in(token), ObjectId.user(admin.user)],
        )


async def check_renewal_denied(admin: AuthAdmin) -> None:
    """Check that an open keepalive stream is denied once the lease has a key that the user may not write."""
    feature = admin.feature
    key = admin.keys.prefix[:-1] + b"-leased"  # outside the user's prefix
    status_before = await admin.status()
    if not status_before.is_enabled:
        return
    lease = (await feature.expect_ok("lease", partial(feature.client.lease_grant, _LEASE_SECONDS))).id
    renewal = rpc.LeaseKeepAliveRequest(ID=lease).SerializeToString()
    rejection: TercetError | None = None
    async with admin.user_client(feature.rng.randrange(len(feature.context.endpoints))) as client:
        await feature.request("log-in", client.log_in, client=client)
        call = (await client.connection()).start(KEEP_ALIVE_PATH, client.metadata)

        async def renew() -> None:
            call.send(renewal)
            await call.receive()

        with feature.clock.timeout(_TIMEOUT_SECONDS) as scope:
            try:
                await feature.observe("keep-alive", renew, value=lease, client=client)
                await feature.expect_ok(
                    "put", partial(feature.client.put, key, b"", lease=lease), key=key.decode()
                )
                # Whether it is allowed or denied, this read ensures that the member has applied the put.
                await error_of(feature, "get", partial(client.get, key), client)
                await feature.observe("keep-alive", renew, value=lease, client=client)
            except TercetError as error:
                if is_inconclusive(error):
                    raise Indeterminate(str(error)) from error
                rejection = error
            finally:
                call.cancel()
            last_renewal = feature.last_call
    await feature.expect_ok("revoke", partial(feature.client.lease_revoke, lease))
    if scope.cancelled_caught or await admin.status() != status_before:
        raise Indeterminate("timed out, or another client changed the auth state")
    expected = None if admin.is_allowed([write_access(key)]) else rpc_errors.PERMISSION_DENIED
    feature.check_equal(
        "the error of the renewal",
        rejection,
        expected,
        last_renewal,
        objects=[ObjectId.lease(lease), ObjectId.user(admin.user)],
    )


async def error_of(
    feature: FeatureClient, f: str, call: Callable[[], Awaitable[object]], client: RpcClient | None = None
) -> RpcError | None:
    """Make a call and return its RPC error, or None if it succeeded. A transient error is indeterminate.

    The arguments are as for ``FeatureClient.observe``.
    """
    try:
        await feature.observe(f, call, client=client)
    except TercetError as error:
        is_transient = cause_of(error) in (ErrorCause.UNAVAILABLE, ErrorCause.DATABASE_FULL)
        if isinstance(error, RpcError) and not is_transient:
            return error
        raise Indeterminate(str(error)) from error
    return None
