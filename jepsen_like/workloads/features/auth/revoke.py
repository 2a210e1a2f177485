"""Revocation takes effect immediately: a watch ends with its read permission, and tokens with the password.

A result is checked only if the auth revision shows that no other client changed users or roles meanwhile.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from tercet.core import rpc_errors
from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc import RpcClient
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.lease import KEEP_ALIVE_PATH
from tercet.net.client.rpc.watch import PATH as WATCH_PATH
from tercet.sim.faults.operator import LOGIN

from ..base import Indeterminate
from .model import READ, WRITE

if TYPE_CHECKING:
    from .admin import AuthAdmin

__all__ = ["lose_password", "lose_renewal", "lose_token", "lose_watch", "refusal_of", "try_void"]

#: These keys sort after all bounds of the other grants.
_KEY, _OTHER = "w", "x"
_OTHER_FIRST: Final = 0.7  # probability that the surviving watch gets an event before the revoked one
_PATIENCE_SECONDS: Final = 2.0
_LEASE_SECONDS: Final = 600
_LOGIN_SECONDS: Final = 0.01  # approximate duration of a login
_VOID_TRIED: Final = 3


class _TwoWatches:
    """Two watches on one stream. ``told`` holds each watch's values, and ``ended`` its cancel reason."""

    def __init__(self, call: Call, *keys: bytes) -> None:
        self._call = call
        self.told: dict[int, list[bytes]] = {}
        self.ended: dict[int, str] = {}
        for number, key in enumerate(keys, 1):
            self.told[number] = []
            create = rpc.WatchCreateRequest(key=key, watch_id=number)
            call.send(rpc.WatchRequest(create_request=create).SerializeToString())

    async def hear(self, number: int) -> None:
        """Receive responses up to and including the next one for this watch."""
        answer = None
        while answer is None or answer.watch_id != number:
            answer = rpc.WatchResponse.FromString(await self._call.receive() or b"")
            if self._call.ended and not answer.header.revision:
                raise Indeterminate("the stream has ended")
            self.told.setdefault(answer.watch_id, []).extend(event.kv.value for event in answer.events)
            if answer.canceled:
                self.ended[answer.watch_id] = answer.cancel_reason


async def lose_watch(office: AuthAdmin, client: RpcClient) -> None:
    """Check that a watch is canceled before it delivers an event that its user may no longer read.

    The other watch on the same stream must continue, whichever of the two gets an event first.
    """
    feature, role = office.feature, f"{office.user}-watch"
    key, other = office.keys.key(_KEY), office.keys.key(_OTHER)
    enabled, revision = await office.status()
    if not enabled:
        return
    await office.ask("RoleAdd", name=role)
    for one in (key, other):
        await office.ask("RoleGrantPermission", name=role, perm={"permType": READ, "key": one})
    await office.ask("UserGrantRole", user=office.user, role=role)
    # ensures that the member has applied the grant
    await feature.answer("log-in", client.log_in, client=client)
    call = (await client.connection()).start(WATCH_PATH, client.metadata)
    with feature.clock.timeout(_PATIENCE_SECONDS) as scope:
        try:
            watches = _TwoWatches(call, key, other)
            await watches.hear(1)
            await watches.hear(2)
            await _put(office, key, b"seen")
            await watches.hear(1)
            await office.ask("RoleRevokePermission", role=role, key=key)
            if feature.draw.random() < _OTHER_FIRST:
                await _put(office, other, b"first")
                await watches.hear(2)
            await _put(office, key, b"secret")
            await watches.hear(1)
            await _put(office, other, b"last")
            await watches.hear(2)
        except TercetError as error:
            raise Indeterminate(str(error)) from error
        finally:
            call.cancel()
    await office.ask("RoleDelete", role=role)
    if scope.cancelled_caught or await office.status() != (True, revision + 6):
        raise Indeterminate("timed out, or another client changed the auth state")
    may = office.may([(READ, key, b"")])
    feature.same(
        "the values that the watch delivered", watches.told[1], [b"seen", b"secret"] if may else [b"seen"]
    )
    feature.same("whether the watch was canceled", "permission denied" in watches.ended.get(1, ""), not may)
    feature.same("the last value of the other watch", watches.told[2][-1:], [b"last"])


async def _put(office: AuthAdmin, key: bytes, value: bytes) -> None:
    feature = office.feature
    done = await feature.ask("put", partial(feature.client.put, key, value), key=key.decode())
    office.keys.put(key, value, 0, done.header.revision)


async def lose_token(office: AuthAdmin, client: RpcClient) -> None:
    """Check that the old password, the old token and anonymous requests are rejected."""
    feature, key = office.feature, office.keys.key(_KEY)
    enabled, revision = await office.status()
    if not enabled:
        return
    await feature.answer("log-in", client.log_in, client=client)
    nobody, old = (feature.setting.client(request_timeout=_PATIENCE_SECONDS) for _ in range(2))
    old.metadata = client.metadata
    await office.change_password("last")
    async with nobody, old, office.user_client() as new:
        refused = {
            "the old password": (await refusal_of(client.log_in), rpc_errors.AUTH_FAILED),
            "the new password": (await refusal_of(new.log_in), None),
            "the old token": (await refusal_of(partial(old.put, key, b"no")), rpc_errors.INVALID_AUTH_TOKEN),
            "no credentials": (await refusal_of(partial(nobody.put, key, b"no")), rpc_errors.USER_EMPTY),
        }
    if await office.status() != (True, revision + 1):
        raise Indeterminate("another client changed users or temporarily disabled authentication")
    if any(found == rpc_errors.NO_SPACE for found, _ in refused.values()):
        raise Indeterminate("the database was full")
    office.void.append(new.metadata)  # becomes invalid when the user is deleted
    if refused["the old token"][0] == rpc_errors.AUTH_OLD_REVISION:  # the error for signed tokens
        del refused["the old token"]
    for what, (found, wanted) in refused.items():
        feature.same(f"the error for {what}", found, wanted)
    await office.keys.look()


async def lose_password(office: AuthAdmin, client: RpcClient) -> None:
    """Race a login against a password change. Tokens issued for the old password must become invalid."""
    feature = office.feature

    async def log_in() -> None:
        await feature.clock.sleep(feature.draw.random() * _LOGIN_SECONDS)
        with suppress(TercetError):
            await late.log_in()

    async with office.user_client() as late:
        change = partial(office.change_password, feature.name())
        await feature.together(change, log_in)
        office.void += [one.metadata for one in (client, late) if one.metadata]


async def try_void(office: AuthAdmin) -> None:
    """Check that no member accepts an invalidated token, however it learned of the invalidation."""
    feature, key = office.feature, office.keys.key(_KEY)
    for token in office.void[-_VOID_TRIED:]:
        member = feature.draw.randrange(len(feature.setting.endpoints))
        somebody = feature.setting.client(member, request_timeout=_PATIENCE_SECONDS)
        async with feature.setting.client(member, request_timeout=_PATIENCE_SECONDS, login=LOGIN) as root:
            await feature.answer("catch-up", partial(root.get, key), client=root)
        somebody.metadata = token
        async with somebody:
            refusal = await refusal_of(partial(somebody.get, key))
        ((_, text),) = token
        # a signed token names its user, which is harmless while auth is disabled
        signed = text.count(".") == 2
        known = refusal == rpc_errors.PERMISSION_DENIED or (refusal is None and not signed)
        feature.must(not known, f"member {member} accepted an invalidated token")


async def lose_renewal(office: AuthAdmin) -> None:
    """Check that an open keepalive stream is denied once the lease has a key that the user may not write."""
    feature, key = office.feature, office.keys.prefix[:-1] + b"-leased"  # outside the user's prefix
    enabled, revision = await office.status()
    if not enabled:
        return
    lease = (await feature.ask("lease", partial(feature.client.lease_grant, _LEASE_SECONDS))).id
    renewal = rpc.LeaseKeepAliveRequest(ID=lease).SerializeToString()
    refusal: RpcError | None = None
    async with office.user_client(feature.draw.randrange(len(feature.setting.endpoints))) as client:
        await feature.answer("log-in", client.log_in, client=client)
        call = (await client.connection()).start(KEEP_ALIVE_PATH, client.metadata)
        with feature.clock.timeout(_PATIENCE_SECONDS) as scope:
            try:
                call.send(renewal)
                await call.receive()
                await feature.ask("put", partial(feature.client.put, key, b"", lease=lease), key=key.decode())
                await refusal_of(partial(client.get, key))  # ensures that the member has applied the put
                call.send(renewal)
                await call.receive()
            except RpcError as error:
                refusal = error
            except TercetError as error:
                raise Indeterminate(str(error)) from error
            finally:
                call.cancel()
    await feature.ask("revoke", partial(feature.client.lease_revoke, lease))
    if scope.cancelled_caught or await office.status() != (True, revision):
        raise Indeterminate("timed out, or another client changed the auth state")
    wanted = None if office.may([(WRITE, key, b"")]) else rpc_errors.PERMISSION_DENIED
    feature.same("the error of the renewal", refusal, wanted)


async def refusal_of(call: Callable[[], Awaitable[object]]) -> RpcError | None:
    """Make a call and return its RPC error, or None if it succeeded."""
    try:
        await call()
    except RpcError as error:
        return error
    except TercetError as error:
        raise Indeterminate(str(error)) from error
    return None
