"""Token expiry: clients must renew tokens transparently, and no call may run as another user.

Members issue tokens with a TTL of 2 s. Two users, each with private keys, stay idle for up to that long or
longer. They then write, read, watch and renew a lease, on members that may have restarted meanwhile, and
every call must succeed. An expired token must be rejected. A rejection is inconclusive while users, roles or
the auth status change, and counts only if it persists on retry.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final, TypeVar

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError, RpcRejected
from tercet.core.rpc_errors import Status as Code
from tercet.core.wire.proto.rpc_pb2 import AuthStatusRequest
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import Compacted, WatchCancelled
from tercet.net.client.rpc.retry import wants_token
from tercet.sim.cluster import SIGNED_TOKENS
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.operator import LOGIN, call_unary

from ...workload import feature_workload
from ..base import Anomaly, FeatureClient, Indeterminate
from ..mismatch import ModelEvent, model_event_of
from .admin import AuthAdmin, tokens_in
from .model import AuthStatus
from .revoke import error_of

T = TypeVar("T")

#: The token TTL, counted from the last use or, for a signed token, from its signing.
TOKEN_TTL_SECONDS: Final = 2
_STEPS: Final = (4, 12)
_PAUSES: Final = (0, 0, 0.1, 0.5, 1.05, 1.2)  # in token TTLs
_LATE: Final = 1.2  # in token TTLs; members' clocks may be slow
_TRIES: Final = 3  # a restarted member may have lost the new token too
_NAMES: Final = "abc"
_LEASE_SECONDS: Final = 600
_WATCH_SECONDS: Final = 3.0


@feature_workload(
    "signed-tokens",
    checks="token guarantee",
    pause_ms=500,
    summary="Like `tokens`, with JWTs, which every change to users invalidates.",
    gateway=False,
    faults={"auth": 0},
    needs_calm=True,
    wall_clock=True,
    options={"auth_token": SIGNED_TOKENS},
    explanation="An expired token must be rejected, and a client must renew its token transparently.",
)
@feature_workload(
    "tokens",
    checks="token guarantee",
    pause_ms=500,
    summary="Clients replace expired tokens, members reject them, and no write runs as another user.",
    gateway=False,
    faults={"auth": 0},
    options={"auth_token_ttl": TOKEN_TTL_SECONDS},
    explanation="An expired token must be rejected, and a client must renew its token transparently.",
)
async def run_tokens(feature: FeatureClient) -> None:
    """Once authentication is enabled, let two new users work, and let a token expire on each member."""
    admins = AuthAdmin(feature), AuthAdmin(feature)
    await admins[0].wait_for_auth()
    # Try every member, because a token takes half of a run to expire, and faults leave only some members
    # up for so long.
    members = () if feature.context.stop.is_set() else range(len(feature.context.endpoints))
    expiries = [partial(_use_expired_token, feature, member) for member in members]
    await feature.concurrently(partial(_use_two_users, feature, admins), *expiries)
    feature.deferred_check = partial(_finish, admins)


async def _use_expired_token(feature: FeatureClient, member: int) -> None:
    """Use a token before and after it expires, on a member that stays up."""
    context = feature.context
    async with context.client(member, login=LOGIN) as owner, context.client(member) as borrower:

        async def status() -> AuthStatus:
            response = await call_unary(owner, "Auth/AuthStatus", AuthStatusRequest())
            return AuthStatus(response.enabled, response.authRevision)

        await feature.request("log-in", owner.log_in, client=owner)
        # Move the token to a client that has no password, and so cannot replace it. The owner must not keep
        # it, because each use of a simple token extends its TTL.
        borrower.metadata = owner.metadata
        owner.metadata = ()
        get = partial(borrower.get, b"g/tokens")
        if not borrower.metadata or await error_of(feature, "get", get, borrower):
            return  # there is no valid token to begin with
        connection = await borrower.connection()
        await _sleep_until_token_expires(feature)
        status_before = await status()
        late_error = await error_of(feature, "get", get, borrower)
        late_call = feature.last_call
        status_after = await status()
        if status_before != status_after or not status_before.is_enabled:
            return
        # A member that restarts replays the logins in its log, which makes their tokens valid again.
        may_have_restarted = connection is not await borrower.connection()
        if may_have_restarted or feature.clocks_jump:
            return
        feature.check_equal(
            "the error for an expired token",
            late_error,
            rpc_errors.INVALID_AUTH_TOKEN,
            late_call,
            objects=tokens_in(borrower.metadata),
        )


async def _sleep_until_token_expires(feature: FeatureClient) -> None:
    expired_at = feature.now + TOKEN_TTL_SECONDS * _LATE
    while expired_at - feature.now > 0.001:  # a leap of this client's clock ends a sleep early
        await feature.clock.sleep(expired_at - feature.now)


async def _use_two_users(feature: FeatureClient, admins: tuple[AuthAdmin, ...]) -> None:
    """Create each user with a client, a lease and a key, and then let both make random calls."""
    async with AsyncExitStack() as stack:
        users = []
        for admin in admins:
            await admin.create_user()
            client = await stack.enter_async_context(admin.user_client())
            user = _User(admin, client)
            await user.begin()
            users.append(user)
        status = await admins[0].status()  # the creation of the second user has changed it
        for user in users:
            user.auth_status = status
        await _make_calls(feature, users)


async def _make_calls(feature: FeatureClient, users: list[_User]) -> None:
    """Let random users make calls, after pauses in which their tokens may expire."""
    for _ in range(feature.rng.randrange(*_STEPS)):
        user, other = feature.rng.sample(users, 2)
        steps: list[Callable[[], Awaitable[None]]] = [
            user.put, user.read, user.watch, user.watch, user.renew, partial(user.write_foreign_key, other),
        ]  # fmt: skip
        # Do not pause once the run stops: little time remains, and authentication is disabled anyway.
        with feature.clock.timeout(TOKEN_TTL_SECONDS * feature.rng.choice(_PAUSES)):
            await feature.context.stop.wait()
        await feature.rng.choice(steps)()


async def _finish(admins: tuple[AuthAdmin, ...]) -> None:
    """Verify that each user's keys contain only its own writes, then delete the users."""
    for admin in admins:
        await admin.keys.verify()
        await admin.delete_user()


class _User:
    """One user. Its ``admin`` acts as root and holds the model of its keys."""

    def __init__(self, admin: AuthAdmin, client: RpcClient) -> None:
        self.admin = admin
        self.client = client
        self.feature = admin.feature
        self.rng = admin.feature.rng
        self.keys = admin.keys
        self.serial = 0
        self.lease = 0
        self.auth_status: AuthStatus | None = None  # as it was last read; None: not yet

    async def begin(self) -> None:
        """Grant a lease and attach a key."""
        self.lease = (await self._expect_ok("grant", partial(self.client.lease_grant, _LEASE_SECONDS))).id
        await self.put()

    async def put(self) -> None:
        """Write one of the user's keys."""
        self.serial += 1
        key = self.keys.key(self.rng.choice(_NAMES))
        value = b"%d" % self.serial
        response = await self._expect_ok("put", partial(self.client.put, key, value, lease=self.lease))
        self.keys.put(key, value, self.lease, response.header.revision)

    async def read(self) -> None:
        """Read and verify all of the user's keys."""
        get = partial(self.client.get, self.keys.prefix, range_end=self.keys.end)
        self.keys.compare(await self._expect_ok("get", get))

    async def renew(self) -> None:
        """Renew the user's lease."""
        ttl = await self._expect_ok("renew", partial(self.client.lease_keep_alive_once, self.lease))
        is_alive = ttl > 0 or self.feature.clocks_jump
        self.feature.check(is_alive, "a 10-minute lease expired immediately", self.feature.last_call)

    async def watch(self) -> None:
        """Replay and verify all events of the user's keys."""
        since = self.keys.revisions[0]
        expected = self.keys.events(self.keys.prefix, self.keys.end, since)
        received = await self._expect_ok("watch", partial(self._receive_events, since))
        self.feature.check_events("a watch of the user's keys", received, expected, self.keys.watch)

    async def _receive_events(self, since: int) -> list[ModelEvent]:
        """Watch from ``since`` to the last change. If the member cancels the watch, raise an ``RpcError``."""
        received: list[ModelEvent] = []
        with self.feature.clock.timeout(_WATCH_SECONDS):
            try:
                async with self.client.watch(
                    self.keys.prefix, range_end=self.keys.end, start_revision=since
                ) as watch:
                    while not received or received[-1].revision < self.keys.revision:
                        batch = await watch.receive()
                        received.extend(map(model_event_of, batch.events))
                    return received
            except Compacted as error:
                raise Indeterminate("another client compacted the events") from error
            except WatchCancelled as error:
                if wants_token(str(error)):
                    raise rpc_errors.INVALID_AUTH_TOKEN.fresh() from error
                raise RpcRejected(Code.UNKNOWN, str(error)) from error
        raise Indeterminate("timed out waiting for watch events")

    async def write_foreign_key(self, other: _User) -> None:
        """Try to write another user's key."""
        key = other.keys.key(self.rng.choice(_NAMES))
        before = await self.admin.status()
        response = await self._request("intrude", partial(self.client.put, key, b"not mine"))
        put_call = self.feature.last_call
        if not isinstance(response, RpcError):
            # The put may succeed while authentication is disabled, so the model must follow it.
            other.keys.put(key, b"not mine", 0, response.header.revision)
        if before.is_enabled and await self.admin.status() == before:
            what = "the response to a write of another user's key"
            self.feature.check_equal(
                what,
                response,
                rpc_errors.PERMISSION_DENIED,
                put_call,
                objects=[ObjectId.user(self.admin.user)],
            )

    # -- calls ------------------------------------------------------------------------------------

    async def _expect_ok(self, f: str, call: Callable[[], Awaitable[T]]) -> T:
        """Make an authorized call, which must succeed regardless of the token's state.

        A rejection is an anomaly if the auth status is the same before and after the call. If it has changed
        since it was last read, that may have happened long before the call, so make the call once more.
        """
        for _ in range(2):
            response = await self._request(f, call)
            if not isinstance(response, RpcError):
                return response
            if self.feature.clocks_jump:
                break
            rejected_call = self.feature.last_call
            status_before = self.auth_status
            self.auth_status = await self.admin.status()
            if self.auth_status == status_before:
                raise Anomaly(
                    f"{f} by an authorized user was rejected: {response}",
                    rejected_call,
                    objects=[ObjectId.user(self.admin.user), *tokens_in(self.client.metadata)],
                )
        raise Indeterminate(str(response))

    async def _request(self, f: str, call: Callable[[], Awaitable[T]]) -> T | RpcError:
        """Make a call as an application does, leaving token renewal to the client.

        Return its result or its error. If the member rejects the token, make the call up to ``_TRIES`` times.
        """
        if not self.client.metadata:
            await self.feature.request("log-in", self.client.renew_token, client=self.client)

        async def with_retries() -> Any:
            error: RpcError = rpc_errors.INVALID_AUTH_TOKEN
            for _ in range(_TRIES):
                try:
                    return await call()
                except RpcError as rejection:
                    if not wants_token(rejection.message):
                        raise
                    error = rejection
            return error

        return await self.feature.request(f, with_retries, client=self.client)
