"""Permissions: users and roles that change while somebody must be refused, or must not.

An administrator grants and revokes ranges of keys of all shapes; a user then tries what it may and what it
may not. The auth revision before and after says whether anybody changed users, roles or the switch in
between: if not, every answer is known. What was refused must not have been done.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count
from typing import Any, Final, TypeAlias

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc import Compare, Delete, Get, Put, RpcClient, WatchCancelled
from tercet.net.client.rpc.values import Operation as Step

from ..base import FeatureClient, Indeterminate
from .admin import AuthAdmin
from .model import READ, WRITE, Need
from .revoke import lose_password, lose_renewal, lose_token, lose_watch, try_void

__all__ = ["play_permissions"]

_ROUNDS: Final = (3, 6)
_TRIES: Final = (4, 9)

#: What a user tries: its name, what it needs, the call, and what it has done when it was allowed.
_Try: TypeAlias = tuple[str, list[Need], Callable[[], Awaitable[Any]], Callable[[Any], None]]


async def play_permissions(feature: FeatureClient) -> None:
    """One scene; while nobody is asked for a name there is little to see."""
    office = AuthAdmin(feature)
    await office.wait_for_checks()
    await office.open()
    serials = count(1)
    for _ in range(feature.draw.randrange(1, 3)):
        async with office.user_client() as client:
            visitor = _Visitor(office, client, serials)
            for _ in range(feature.draw.randrange(*_ROUNDS)):
                for _ in range(feature.draw.randrange(1, 4)):
                    await office.step()
                await visitor.try_all()
            await lose_password(office, client)
    feature.later = partial(_finish, office, serials)


async def _finish(office: AuthAdmin, serials: Iterator[int]) -> None:
    """All is as it was left; then the user loses one thing after the other."""
    await office.look()
    await office.keys.look()
    async with office.user_client() as client:
        await _Visitor(office, client, serials).try_all()
        await lose_watch(office, client)
        await lose_renewal(office)
        await lose_token(office, client)
    await office.close()
    await office.ask("UserAdd", name=office.user, password=office.password)  # another one of that name
    await try_void(office)
    await office.ask("UserDelete", name=office.user)


class _Visitor:
    """The user's side: calls that may be refused."""

    def __init__(self, office: AuthAdmin, client: RpcClient, serials: Iterator[int]) -> None:
        self.office, self.client = office, client
        self.feature, self.draw, self.keys = office.feature, office.draw, office.keys
        self.serials = serials

    async def try_all(self) -> None:
        """Try some calls; judge them when nothing about users was changed meanwhile."""
        before = await self.office.status()
        if not before[0]:
            return
        done: list[tuple[str, list[Need], bool]] = []
        kinds = (
            self._get, self._put, self._put, self._delete, self._txn, self._txn, self._txn, self._watch,
            self._administrate, self._renew, self._ask_for_keys,
        )  # fmt: skip
        for _ in range(self.draw.randrange(*_TRIES)):
            name, needs, call, learn = self.draw.choice(kinds)()
            answer = await self.feature.answer(name, call, client=self.client)
            refused = isinstance(answer, RpcError)
            if isinstance(answer, RpcError) and answer != rpc_errors.PERMISSION_DENIED:
                raise Indeterminate(str(answer))
            if not refused:
                learn(answer)
            done.append((f"{name} {needs}", needs, refused))
        if await self.office.status() == before:
            held = {role: self.office.roles.get(role) for role in self.office.held}
            for text, needs, refused in done:
                self.feature.same(
                    f"whether {text} was refused, with {held}", refused, not self.office.may(needs)
                )

    def _value(self) -> bytes:
        return b"%d" % next(self.serials)

    def _range(self) -> tuple[bytes, bytes]:
        """A range that is not empty; often the one whose permission was changed last, or its first key.

        Or one from the start of a grant to the end of another, that may be pieced together.
        """
        chance = self.draw.random()
        grants = [span for role in self.office.roles.values() for span in role.kinds if span[1] > span[0]]
        if chance < 0.3 and len(grants) > 1:
            (start, _), (_, end) = sorted(self.draw.sample(grants, 2))
            return start, end if end > start else b""
        if chance < 0.6:
            return self.office.span()
        key, end = self.office.changed
        return key, self.draw.choice((end, b""))

    def _get(self) -> _Try:
        key, end = self._range()
        return "get", [(READ, key, end)], partial(self.client.get, key, range_end=end), _nothing

    def _put(self) -> _Try:
        """Who puts a key on a lease could end all that hang there."""
        key, value, show = self._range()[0], self._value(), self.draw.random() < 0.3
        lease = self.office.lease if self.draw.random() < 0.3 else 0
        needs = [(WRITE, key, b""), *([(READ, key, b"")] if show else [])]
        needs += self._keys_on_lease(WRITE) if lease else []

        def learn(answer: Any) -> None:
            self.keys.put(key, value, lease, answer.header.revision)

        return "put", needs, partial(self.client.put, key, value, lease=lease, prev_kv=show), learn

    def _keys_on_lease(self, kind: int) -> list[Need]:
        return [(kind, key, b"") for key in self.keys.on_lease(self.office.lease)]

    def _renew(self) -> _Try:
        call = partial(self.client.lease_keep_alive_once, self.office.lease)
        return "renew", self._keys_on_lease(WRITE), call, _nothing

    def _ask_for_keys(self) -> _Try:
        call = partial(self.client.lease_time_to_live, self.office.lease, keys=True)
        return "ask-for-keys", self._keys_on_lease(READ), call, _nothing

    def _delete(self) -> _Try:
        key, end = self._range()
        if end == b"\0":  # that would reach the keys of others
            end = self.keys.end
        needs = [(WRITE, key, end)]

        def learn(answer: Any) -> None:
            gone = [one for one in self.keys.rows if (key <= one < end if end else one == key)]
            self.keys.delete(gone, answer.header.revision)

        return "delete", needs, partial(self.client.delete, key, range_end=end), learn

    def _txn(self) -> _Try:
        """Both branches count, whichever is taken."""
        asked, written, read = (self._range()[0] for _ in range(3))
        value, new = self._value(), self.draw.random() < 0.5
        when = [Compare.version(asked, "=", 0)]
        then = [Put(written, value)]
        otherwise: list[Step] = [Get(read)] if new else [Get(read), Delete(written)]
        needs = [(READ, asked, b""), (WRITE, written, b""), (READ, read, b"")]

        def learn(answer: Any) -> None:
            if answer.succeeded:
                self.keys.put(written, value, 0, answer.header.revision)
            elif not new and written in self.keys.rows:
                self.keys.delete([written], answer.header.revision)

        return "txn", needs, partial(self.client.txn, when, then, otherwise), learn

    def _watch(self) -> _Try:
        key, end = self._range()

        async def begin() -> None:
            try:
                async with self.client.watch(key, range_end=end):
                    pass
            except WatchCancelled as error:
                if "permission denied" in str(error):
                    raise rpc_errors.PERMISSION_DENIED.with_traceback(None) from None
                raise Indeterminate(str(error)) from None

        return "watch", [(READ, key, end)], begin, _nothing

    def _administrate(self) -> _Try:
        """Nobody but root may; no grant of keys covers that."""
        read = rpc.AuthUserListResponse.FromString
        call = partial(self.client.call, "/etcdserverpb.Auth/UserList", rpc.AuthUserListRequest(), read)
        return "administrate", [(WRITE, b"\0", b"\0")], call, _nothing


def _nothing(_: object) -> None:
    """Reading leaves nothing behind."""
