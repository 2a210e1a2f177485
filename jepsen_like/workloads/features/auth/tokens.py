"""Users whose tokens run out while they go on: their clients see to that, and nobody else's call is theirs.

Members give out tokens that live for two seconds. Two users, each with keys that nobody else may touch, do
nothing for as long as that, or longer; then they write, read, watch and renew a lease as if nothing had been,
at members that may have been started anew meanwhile. A token that has run out opens nothing. What is refused
while somebody changes users, roles or the switch says nothing; a refusal is believed when it came again.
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

#: Of a token: since its last use, or since it was signed.
LIFE_SECONDS: Final = 2
_STEPS: Final = (4, 12)
_PAUSES: Final = (0, 0, 0.1, 0.5, 1.05, 1.2)  # of a token's life
_LATE: Final = 1.2  # lives: members' clocks may be slow
_TRIES: Final = 3  # a member may have forgotten the new token, too, when it was started anew
_NAMES: Final = "abc"
_LEASE_SECONDS: Final = 600
_HEARING_SECONDS: Final = 3.0


async def play_tokens(feature: FeatureClient) -> None:
    """One scene; while nobody is asked for a name nobody needs a token."""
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
            if not feature.setting.stop.is_set():  # else there is no time, and nobody is asked for a name
                await feature.clock.sleep(LIFE_SECONDS * feature.draw.choice(_PAUSES))
                steps.append(one.come_late)
            await feature.draw.choice(steps)()
    feature.later = partial(_finish, offices)


async def _finish(offices: tuple[AuthAdmin, ...]) -> None:
    """Each has its own keys, and nothing that the other has written."""
    for office in offices:
        await office.keys.look()
        await office.dismiss()


class _User:
    """One user: its keys are those of its ``office``, which asks as root."""

    def __init__(self, office: AuthAdmin, client: RpcClient) -> None:
        self.office, self.client = office, client
        self.feature, self.draw, self.keys = office.feature, office.feature.draw, office.keys
        self.serial = 0
        self.lease = 0

    async def begin(self) -> None:
        """Have a lease, and a key on it."""
        self.lease = (await self._ask("grant", partial(self.client.lease_grant, _LEASE_SECONDS))).id
        await self.put()

    async def put(self) -> None:
        """Write one of its keys."""
        self.serial += 1
        key, value = self.keys.key(self.draw.choice(_NAMES)), b"%d" % self.serial
        done = await self._ask("put", partial(self.client.put, key, value, lease=self.lease))
        self.keys.put(key, value, self.lease, done.header.revision)

    async def read(self) -> None:
        """Read them all."""
        get = partial(self.client.get, self.keys.prefix, range_end=self.keys.end)
        self.keys.compare(await self._ask("get", get))

    async def renew(self) -> None:
        """Renew the lease on which its keys hang."""
        left = await self._ask("renew", partial(self.client.lease_keep_alive_once, self.lease))
        self.feature.must(left > 0 or self.feature.leaping, "a lease of ten minutes has ended at once")

    async def watch(self) -> None:
        """Hear again of all that has happened to its keys."""
        since = self.keys.revisions[0]
        wanted = self.keys.events(self.keys.prefix, self.keys.end, since)
        told = await self._ask("watch", partial(self._hear, since))
        self.feature.same("what a watch tells", told, wanted)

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
                raise Indeterminate("others have compacted it") from error
            except WatchCancelled as error:
                if wants_token(str(error)):
                    raise rpc_errors.INVALID_AUTH_TOKEN from error
                raise RpcRejected(Code.UNKNOWN, str(error)) from error
        raise Indeterminate("the watch was not told everything in time")

    async def intrude(self, other: _User) -> None:
        """Try to write what is another user's."""
        key = other.keys.key(self.draw.choice(_NAMES))
        before = await self.office.status()
        answer = await self._answer("intrude", partial(self.client.put, key, b"not mine"))
        if not isinstance(answer, RpcError):
            other.keys.put(key, b"not mine", 0, answer.header.revision)
        if before[0] and await self.office.status() == before:
            self.feature.same("the answer to who writes another's key", answer, rpc_errors.PERMISSION_DENIED)

    async def come_late(self) -> None:
        """Use a token, and again when it has run out, at a member that was there all the time."""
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
            raise Indeterminate("the member was away, or others have changed users")
        self.feature.same("the refusal of a token that has run out", late, rpc_errors.INVALID_AUTH_TOKEN)

    # -- calls ------------------------------------------------------------------------------------

    async def _ask(self, f: str, call: Callable[[], Awaitable[T]]) -> T:
        """A call that it may make, whatever has become of its token."""
        before = await self.office.status()
        answer = await self._answer(f, call)
        if not isinstance(answer, RpcError):
            return answer
        if self.feature.leaping or await self.office.status() != before:
            raise Indeterminate(str(answer))
        raise Anomaly(f"{f} of a user who may was refused: {answer}")

    async def _answer(self, f: str, call: Callable[[], Awaitable[T]]) -> T | RpcError:
        """A call as any program makes it: nobody but its client sees to the token."""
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
