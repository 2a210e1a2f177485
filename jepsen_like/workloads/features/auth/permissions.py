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
from tercet.sim.objects import ObjectId

from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate
from .admin import AuthAdmin
from .model import READ, WRITE, Need
from .revoke import (
    check_renewal_denied,
    check_stale_tokens,
    check_token_revoked,
    check_watch_revoked,
    race_password_change,
)

__all__ = ["run_permissions"]

_ROUNDS: Final = (3, 6)
_TRIES: Final = (4, 9)

#: A user's call: its name, the required permissions, the call, and the model update if it is allowed.
_Attempt: TypeAlias = tuple[str, list[Need], Callable[[], Awaitable[Any]], Callable[[Any], None]]


@feature_workload(
    "permissions",
    checks="authorization",
    pause_ms=2000,
    weight=3,
    summary=(
        "Changes to users, roles, grants and passwords take effect on every member, including for "
        "watches, leases and tokens."
    ),
    gateway=False,
    faults={"auth": 0},
    explanation=(
        "A request must be allowed exactly if the user's roles cover it, and a revocation must take "
        "effect immediately."
    ),
)
async def run_permissions(feature: FeatureClient) -> None:
    """Run one iteration, after waiting for authentication to be enabled."""
    admin = AuthAdmin(feature)
    await admin.wait_for_auth()
    await admin.open()
    serials = count(1)
    for _ in range(feature.rng.randrange(1, 3)):
        async with admin.user_client() as client:
            user = _User(admin, client, serials)
            for _ in range(feature.rng.randrange(*_ROUNDS)):
                for _ in range(feature.rng.randrange(1, 4)):
                    await admin.step()
                await user.try_all()
            await race_password_change(admin, client)
    feature.deferred_check = partial(_finish, admin, serials)


async def _finish(admin: AuthAdmin, serials: Iterator[int]) -> None:
    """Verify the state, then revoke the user's access step by step."""
    await admin.verify()
    await admin.keys.verify()
    async with admin.user_client() as client:
        await _User(admin, client, serials).try_all()
        await check_watch_revoked(admin, client)
        await check_renewal_denied(admin)
        await check_token_revoked(admin, client)
    await admin.close()
    await admin.call("UserAdd", name=admin.user, password=admin.password)  # a new user with the same name
    await check_stale_tokens(admin)
    await admin.call("UserDelete", name=admin.user)


class _User:
    """Makes calls as the user. Any of them may be denied."""

    def __init__(self, admin: AuthAdmin, client: RpcClient, serials: Iterator[int]) -> None:
        self.admin = admin
        self.client = client
        self.feature = admin.feature
        self.rng = admin.rng
        self.keys = admin.keys
        self.serials = serials

    async def try_all(self) -> None:
        """Make a few calls, and check the outcomes if the auth state did not change meanwhile."""
        before = await self.admin.status()
        if not before[0]:
            return
        done: list[tuple[str, list[Need], bool, int]] = []
        kinds = (
            self._get, self._put, self._put, self._delete, self._txn, self._txn, self._txn, self._watch,
            self._administrate, self._renew, self._lease_keys,
        )  # fmt: skip
        for _ in range(self.rng.randrange(*_TRIES)):
            name, needs, call, update_model = self.rng.choice(kinds)()
            response = await self.feature.request(name, call, client=self.client)
            denied = isinstance(response, RpcError)
            if isinstance(response, RpcError) and response != rpc_errors.PERMISSION_DENIED:
                raise Indeterminate(str(response))
            if not denied:
                update_model(response)
            done.append((f"{name} {needs}", needs, denied, self.feature.last_call))
        if await self.admin.status() == before:
            held = {role: self.admin.roles.get(role) for role in self.admin.held}
            objects = [ObjectId.user(self.admin.user), *map(ObjectId.role, held)]
            for text, needs, denied, invoked in done:
                self.feature.check_equal(
                    f"whether {text} was denied, with {held}",
                    denied,
                    not self.admin.is_allowed(needs),
                    invoked,
                    objects=objects,
                )

    def _value(self) -> bytes:
        return b"%d" % next(self.serials)

    def _range(self) -> tuple[bytes, bytes]:
        """Return a nonempty range, often the one whose permission changed last, or its first key.

        The range may also extend from the start of one grant to the end of another, so that several grants
        are needed to cover it.
        """
        roll = self.rng.random()
        grants = [span for role in self.admin.roles.values() for span in role.kinds if span[1] > span[0]]
        if roll < 0.3 and len(grants) > 1:
            (start, _), (_, end) = sorted(self.rng.sample(grants, 2))
            return start, end if end > start else b""
        if roll < 0.6:
            return self.admin.span()
        key, end = self.admin.changed
        return key, self.rng.choice((end, b""))

    def _get(self) -> _Attempt:
        key, end = self._range()
        return "get", [(READ, key, end)], partial(self.client.get, key, range_end=end), _nothing

    def _put(self) -> _Attempt:
        """Return a put. Attaching a key to a lease requires write access to all keys of that lease."""
        key = self._range()[0]
        value = self._value()
        show = self.rng.random() < 0.3
        lease = self.admin.lease if self.rng.random() < 0.3 else 0
        needs = [(WRITE, key, b""), *([(READ, key, b"")] if show else [])]
        needs += self._keys_on_lease(WRITE) if lease else []

        def update_model(response: Any) -> None:
            self.keys.put(key, value, lease, response.header.revision)

        return "put", needs, partial(self.client.put, key, value, lease=lease, prev_kv=show), update_model

    def _keys_on_lease(self, kind: int) -> list[Need]:
        return [(kind, key, b"") for key in self.keys.on_lease(self.admin.lease)]

    def _renew(self) -> _Attempt:
        call = partial(self.client.lease_keep_alive_once, self.admin.lease)
        return "renew", self._keys_on_lease(WRITE), call, _nothing

    def _lease_keys(self) -> _Attempt:
        call = partial(self.client.lease_time_to_live, self.admin.lease, keys=True)
        return "ask-for-keys", self._keys_on_lease(READ), call, _nothing

    def _delete(self) -> _Attempt:
        key, end = self._range()
        if end == b"\0":  # that would delete other workloads' keys
            end = self.keys.end
        needs = [(WRITE, key, end)]

        def update_model(response: Any) -> None:
            gone = [one for one in self.keys.rows if (key <= one < end if end else one == key)]
            self.keys.delete(gone, response.header.revision)

        return "delete", needs, partial(self.client.delete, key, range_end=end), update_model

    def _txn(self) -> _Attempt:
        """Return a txn. It requires the permissions of both branches, whichever is taken."""
        compared, written, read = (self._range()[0] for _ in range(3))
        value = self._value()
        new = self.rng.random() < 0.5
        when = [Compare.version(compared, "=", 0)]
        then = [Put(written, value)]
        otherwise: list[Step] = [Get(read)] if new else [Get(read), Delete(written)]
        needs = [(READ, compared, b""), (WRITE, written, b""), (READ, read, b"")]

        def update_model(response: Any) -> None:
            if response.succeeded:
                self.keys.put(written, value, 0, response.header.revision)
            elif not new and written in self.keys.rows:
                self.keys.delete([written], response.header.revision)

        return "txn", needs, partial(self.client.txn, when, then, otherwise), update_model

    def _watch(self) -> _Attempt:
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

    def _administrate(self) -> _Attempt:
        """Return an admin call. It requires root; no key permission allows it."""
        read = rpc.AuthUserListResponse.FromString
        call = partial(self.client.call, "/etcdserverpb.Auth/UserList", rpc.AuthUserListRequest(), read)
        return "administrate", [(WRITE, b"\0", b"\0")], call, _nothing


def _nothing(_: object) -> None:
    """Leave the model unchanged."""
