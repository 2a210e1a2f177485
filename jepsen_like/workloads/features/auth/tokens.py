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
from tercet.net.client.rpc import Compacted, RpcClient, WatchCancelled
from tercet.net.client.rpc.retry import wants_token

from ..base import Anomaly, FeatureClient, Indeterminate
from ..kv_model import Told
from .admin import AuthAdmin
from .revoke import refusal_of

__all__ = ["LIFE_SECONDS", "play_tokens"]

T = TypeVar("T")

#: The token TTL, counted from the last use or, for a signed token, from its signing.
LIFE_SECONDS: Final = 2
_STEPS: Final = (4, 12)
_PAUSES: Final = (0, 0, 0.1, 0.5, 1.05, 1.2)  # in token TTLs
_LATE: Final = 1.2  # in token TTLs; members' clocks may be slow
_TRIES: Final = 3  # a restarted member may have lost the new token too
_NAMES: Final = "abc"
_LEASE_SECONDS: Final = 600
_HEARING_SECONDS: Final = 3.0


async def play_tokens(feature: FeatureClient) -> None:
    """Run one iteration, after waiting for authentication to be enabled."""
    offices = AuthAdmin(feature), AuthAdmin(feature)
    await offices[0].wait_for_checks()
    async with AsyncExitStack() as stack:
        users = []
        for office in offices:
            await office.admit()
            users.append(_User(office, await stack.enter_async_context(office.user_client())))
            await users[-1].begin()
        for _ in range(feature.draw.randrange(*_STEPS)):
            one, other = feature.draw.sample(users, 2)
            steps: list[Callable[[], Awaitable[None]]] = [
                one.put, one.read, one.watch, one.watch, one.renew, partial(one.intrude, other),
            ]  # fmt: skip
            # after the stop, time is short and authentication is disabled
            if not feature.setting.stop.is_set():
                await feature.clock.sleep(LIFE_SECONDS * feature.draw.choice(_PAUSES))
                steps.append(one.come_late)
            await feature.draw.choice(steps)()
    feature.later = partial(_finish, offices)


async def _finish(offices: tuple[AuthAdmin, ...]) -> None:
    """Verify that each user's keys contain only its own writes, then delete the users."""
    for office in offices:
        await office.keys.look()
        await office.dismiss()


class _User:
    """One user. Its ``office`` acts as root and holds the model of its keys."""

    def __init__(self, office: AuthAdmin, client: RpcClient) -> None:
        self.office, self.client = office, client
        self.feature, self.draw, self.keys = office.feature, office.feature.draw, office.keys
        self.serial = 0
        self.lease = 0

    async def begin(self) -> None:
        """Grant a lease and attach a key."""
        self.lease = (await self._ask("grant", partial(self.client.lease_grant, _LEASE_SECONDS))).id
        await self.put()

    async def put(self) -> None:
        """Write one of the user's keys."""
        self.serial += 1
        key, value = self.keys.key(self.draw.choice(_NAMES)), b"%d" % self.serial
        done = await self._ask("put", partial(self.client.put, key, value, lease=self.lease))
        self.keys.put(key, value, self.lease, done.header.revision)

    async def read(self) -> None:
        """Read and verify all of the user's keys."""
        get = partial(self.client.get, self.keys.prefix, range_end=self.keys.end)
        self.keys.compare(await self._ask("get", get))

    async def renew(self) -> None:
        """Renew the user's lease."""
        left = await self._ask("renew", partial(self.client.lease_keep_alive_once, self.lease))
        self.feature.must(left > 0 or self.feature.leaping, "a 10-minute lease expired immediately")

    async def watch(self) -> None:
        """Replay and verify all events of the user's keys."""
        since = self.keys.revisions[0]
        wanted = self.keys.events(self.keys.prefix, self.keys.end, since)
        told = await self._ask("watch", partial(self._hear, since))
        self.feature.same("the watch events", told, wanted)

    async def _hear(self, since: int) -> list[Told]:
        told: list[Told] = []
        with self.feature.clock.timeout(_HEARING_SECONDS):
            try:
                async with self.client.watch(
                    self.keys.prefix, range_end=self.keys.end, start_revision=since
                ) as watch:
                    while not told or told[-1][0] < self.keys.revision:
                        told += [
                            (one.kv.mod_revision, one.kv.key, one.kv if one.kind == "put" else None)
                            for one in (await watch.receive()).events
                        ]
                    return told
            except Compacted as error:
                raise Indeterminate("another client compacted the events") from error
            except WatchCancelled as error:
                if wants_token(str(error)):
                    raise rpc_errors.INVALID_AUTH_TOKEN from error
                raise RpcRejected(Code.UNKNOWN, str(error)) from error
        raise Indeterminate("timed out waiting for watch events")

    async def intrude(self, other: _User) -> None:
        """Try to write another user's key."""
        key = other.keys.key(self.draw.choice(_NAMES))
        before = await self.office.status()
        answer = await self._answer("intrude", partial(self.client.put, key, b"not mine"))
        if not isinstance(answer, RpcError):
            other.keys.put(key, b"not mine", 0, answer.header.revision)
        if before[0] and await self.office.status() == before:
            self.feature.same(
                "the response to a write of another user's key", answer, rpc_errors.PERMISSION_DENIED
            )

    async def come_late(self) -> None:
        """Use a token before and after it expires, on a member that stays up."""
        setting, before = self.feature.setting, await self.office.status()
        if not before[0]:
            return
        member = self.draw.randrange(len(setting.endpoints))
        async with self.office.user_client(member) as owner, setting.client(member) as finder:
            await self.feature.answer("log-in", owner.log_in, client=owner)
            finder.metadata = owner.metadata
            get = partial(finder.get, self.keys.prefix)
            fresh, connection = await refusal_of(get), await finder.connection()
            await self.feature.clock.sleep(LIFE_SECONDS * _LATE)
            late = await refusal_of(get)
            same = connection is await finder.connection()
        if fresh or not same or self.feature.leaping or await self.office.status() != before:
            raise Indeterminate(
                "the connection to the member was lost, or another client changed the auth state"
            )
        self.feature.same("the error for an expired token", late, rpc_errors.INVALID_AUTH_TOKEN)

    # -- calls ------------------------------------------------------------------------------------

    async def _ask(self, f: str, call: Callable[[], Awaitable[T]]) -> T:
        """Make an authorized call, which must succeed regardless of the token's state."""
        before = await self.office.status()
        answer = await self._answer(f, call)
        if not isinstance(answer, RpcError):
            return answer
        if self.feature.leaping or await self.office.status() != before:
            raise Indeterminate(str(answer))
        raise Anomaly(f"{f} by an authorized user was rejected: {answer}")

    async def _answer(self, f: str, call: Callable[[], Awaitable[T]]) -> T | RpcError:
        """Make a call as an application does, leaving token renewal to the client."""
        if not self.client.metadata:
            await self.feature.answer("log-in", self.client.renew_token, client=self.client)

        async def by_itself() -> Any:
            error: RpcError = rpc_errors.INVALID_AUTH_TOKEN
            for _ in range(_TRIES):
                try:
                    return await call()
                except RpcError as refused:
                    if not wants_token(refused.message):
                        raise
                    error = refused
            return error

        return await self.feature.answer(f, by_itself, client=self.client)
