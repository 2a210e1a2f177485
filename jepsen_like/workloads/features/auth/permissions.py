"""Authorization: check that a user's requests are allowed or denied as its roles change.

An administrator grants and revokes key ranges of all shapes, and the user then tries allowed and forbidden
calls. If the auth status and revision are the same before and after, no user, role or auth setting changed in
between, and every response is predictable. A denied call must have no effect.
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

#: A user's call: its name, the required permissions, the call, and the model update if it is allowed.
_Try: TypeAlias = tuple[str, list[Need], Callable[[], Awaitable[Any]], Callable[[Any], None]]


async def play_permissions(feature: FeatureClient) -> None:
    """Run one iteration, after waiting for authentication to be enabled."""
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
    """Verify the state, then revoke the user's access step by step."""
    await office.look()
    await office.keys.look()
    async with office.user_client() as client:
        await _Visitor(office, client, serials).try_all()
        await lose_watch(office, client)
        await lose_renewal(office)
        await lose_token(office, client)
    await office.close()
    await office.ask("UserAdd", name=office.user, password=office.password)  # a new user with the same name
    await try_void(office)
    await office.ask("UserDelete", name=office.user)


class _Visitor:
    """Makes calls as the user. Any of them may be denied."""

    def __init__(self, office: AuthAdmin, client: RpcClient, serials: Iterator[int]) -> None:
        self.office, self.client = office, client
        self.feature, self.draw, self.keys = office.feature, office.draw, office.keys
        self.serials = serials

    async def try_all(self) -> None:
        """Make a few calls, and check the outcomes if the auth state did not change meanwhile."""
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
                    f"whether {text} was denied, with {held}", refused, not self.office.may(needs)
                )

    def _value(self) -> bytes:
        return b"%d" % next(self.serials)

    def _range(self) -> tuple[bytes, bytes]:
        """Return a nonempty range, often the one whose permission changed last, or its first key.

        The range may also extend from the start of one grant to the end of another, so that several grants
        are needed to cover it.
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
        """Return a put. Attaching a key to a lease requires write access to all keys of that lease."""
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
        if end == b"\0":  # that would delete other workloads' keys
            end = self.keys.end
        needs = [(WRITE, key, end)]

        def learn(answer: Any) -> None:
            gone = [one for one in self.keys.rows if (key <= one < end if end else one == key)]
            self.keys.delete(gone, answer.header.revision)

        return "delete", needs, partial(self.client.delete, key, range_end=end), learn

    def _txn(self) -> _Try:
        """Return a txn. It requires the permissions of both branches, whichever is taken."""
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
        """Return an admin call. It requires root; no key permission allows it."""
        read = rpc.AuthUserListResponse.FromString
        call = partial(self.client.call, "/etcdserverpb.Auth/UserList", rpc.AuthUserListRequest(), read)
        return "administrate", [(WRITE, b"\0", b"\0")], call, _nothing


def _nothing(_: object) -> None:
    """Leave the model unchanged."""
