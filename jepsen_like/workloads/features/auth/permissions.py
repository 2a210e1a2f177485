"""Authorization: check that a user's requests are allowed or denied as its roles change.

An administrator grants and revokes key ranges of all shapes, and the user then tries allowed and forbidden
calls. If the auth status and revision are the same before and after, no user, role or auth setting changed in
between, and every response is predictable. A denied call must have no effect.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import WatchCancelled
from tercet.net.client.rpc.values import Compare, Delete, Get, Put
from tercet.net.client.rpc.values import Operation as Step
from tercet.sim.common.objects import ObjectId

from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate
from .admin import AuthAdmin
from .model import READ, WRITE, Need, read_access, write_access
from .revoke import (
    check_renewal_denied,
    check_stale_tokens,
    check_token_revoked,
    check_watch_revoked,
    race_password_change,
)

_ROUNDS: Final = (3, 6)
_TRIES: Final = (4, 9)


class _Attempt(NamedTuple):
    """A call that the user tries."""

    name: str
    needs: list[Need]
    call: Callable[[], Awaitable[Any]]
    update_model: Callable[[Any], None] | None = None  # gets the response of an allowed write


class _Outcome(NamedTuple):
    """The result of an attempt."""

    attempt: _Attempt
    was_denied: bool
    invoked: int  # the time of the call in the history


@feature_workload(
    "permissions",
    checks="authorization",
    pause_ms=2000,
    weight=2,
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
    """Once authentication is enabled, alternate between changes of a new user's rights and its calls."""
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
    # A new user with the same name must not inherit the tokens of the deleted one.
    await admin.call("UserAdd", name=admin.user, password=admin.password)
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
        status_before = await self.admin.status()
        if not status_before.is_enabled:
            return
        kinds = (
            self._get, self._put, self._put, self._delete, self._txn, self._txn, self._txn, self._watch,
            self._administrate, self._renew, self._lease_keys,
        )  # fmt: skip
        outcomes = []
        for _ in range(self.rng.randrange(*_TRIES)):
            draw_attempt = self.rng.choice(kinds)
            outcomes.append(await self._try(draw_attempt()))
        if await self.admin.status() == status_before:
            self._check_outcomes(outcomes)

    async def _try(self, attempt: _Attempt) -> _Outcome:
        """Make a call, and update the model if it succeeds. Any error but a denial ends the iteration."""
        response = await self.feature.request(attempt.name, attempt.call, client=self.client)
        was_denied = isinstance(response, RpcError)
        if was_denied and response != rpc_errors.PERMISSION_DENIED:
            raise Indeterminate(str(response))
        if not was_denied and attempt.update_model is not None:
            attempt.update_model(response)
        return _Outcome(attempt, was_denied, self.feature.last_call)

    def _check_outcomes(self, outcomes: list[_Outcome]) -> None:
        """Check that exactly those calls were denied that the user's current roles do not cover."""
        roles = {role: self.admin.roles.get(role) for role in self.admin.user_roles}
        objects = [ObjectId.user(self.admin.user), *map(ObjectId.role, roles)]
        for attempt, was_denied, invoked in outcomes:
            self.feature.check_equal(
                f"whether {attempt.name} {attempt.needs} was denied, with {roles}",
                was_denied,
                not self.admin.is_allowed(attempt.needs),
                invoked,
                objects=objects,
            )

    def _unique_value(self) -> bytes:
        return b"%d" % next(self.serials)

    def _random_range(self) -> tuple[bytes, bytes]:
        """Return a nonempty range, often the one whose permission changed last, or its first key.

        The range may also extend from the start of one grant to the end of another, so that several grants
        are needed to cover it.
        """
        roll = self.rng.random()
        bounded_grants = [
            (start, end) for role in self.admin.roles.values() for start, end in role.kinds if end > start
        ]
        if roll < 0.3 and len(bounded_grants) > 1:
            first_grant, second_grant = sorted(self.rng.sample(bounded_grants, 2))
            start, _ = first_grant
            _, end = second_grant
            return start, (end if end > start else b"")
        if roll < 0.6:
            return self.admin.span()
        key, end = self.admin.changed_span
        return key, self.rng.choice((end, b""))

    def _get(self) -> _Attempt:
        key, end = self._random_range()
        return _Attempt("get", [read_access(key, end)], partial(self.client.get, key, range_end=end))

    def _put(self) -> _Attempt:
        """Return a put. Attaching a key to a lease requires write access to all keys of that lease."""
        key, _ = self._random_range()
        value = self._unique_value()
        reads_previous = self.rng.random() < 0.3
        lease = self.admin.lease if self.rng.random() < 0.3 else 0
        needs = [write_access(key)]
        if reads_previous:
            needs.append(read_access(key))
        if lease:
            needs += self._keys_on_lease(WRITE)

        def update_model(response: Any) -> None:
            self.keys.put(key, value, lease, response.header.revision)

        return _Attempt(
            "put",
            needs,
            partial(self.client.put, key, value, lease=lease, prev_kv=reads_previous),
            update_model,
        )

    def _keys_on_lease(self, kind: int) -> list[Need]:
        return [(kind, key, b"") for key in self.keys.on_lease(self.admin.lease)]

    def _renew(self) -> _Attempt:
        call = partial(self.client.lease_keep_alive_once, self.admin.lease)
        return _Attempt("renew", self._keys_on_lease(WRITE), call)

    def _lease_keys(self) -> _Attempt:
        call = partial(self.client.lease_time_to_live, self.admin.lease, keys=True)
        return _Attempt("ask-for-keys", self._keys_on_lease(READ), call)

    def _delete(self) -> _Attempt:
        """Return a deletion of a key or a range. It requires no permission to read."""
        key, end = self._random_range()
        if end == b"\0":  # that would delete other workloads' keys
            end = self.keys.end
        needs = [write_access(key, end)]

        def update_model(response: Any) -> None:
            if end:
                deleted = [other for other in self.keys.rows if key <= other < end]
            else:
                deleted = [key] if key in self.keys.rows else []
            self.keys.delete(deleted, response.header.revision)

        return _Attempt("delete", needs, partial(self.client.delete, key, range_end=end), update_model)

    def _txn(self) -> _Attempt:
        """Return a txn. It requires the permissions of both branches, whichever is taken."""
        compared, _ = self._random_range()
        written, _ = self._random_range()
        read, _ = self._random_range()
        value = self._unique_value()
        only_reads_otherwise = self.rng.random() < 0.5
        when = [Compare.version(compared, "=", 0)]
        then = [Put(written, value)]
        otherwise: list[Step] = [Get(read)] if only_reads_otherwise else [Get(read), Delete(written)]
        needs = [read_access(compared), write_access(written), read_access(read)]

        def update_model(response: Any) -> None:
            if response.succeeded:
                self.keys.put(written, value, 0, response.header.revision)
            elif not only_reads_otherwise and written in self.keys.rows:
                self.keys.delete([written], response.header.revision)

        return _Attempt("txn", needs, partial(self.client.txn, when, then, otherwise), update_model)

    def _watch(self) -> _Attempt:
        """Return the creation of a watch. It raises the error of a denied call if the member denies it."""
        key, end = self._random_range()

        async def begin() -> None:
            try:
                async with self.client.watch(key, range_end=end):
                    pass
            except WatchCancelled as error:
                if "permission denied" in str(error):
                    raise rpc_errors.PERMISSION_DENIED.fresh() from None
                raise Indeterminate(str(error)) from None

        return _Attempt("watch", [read_access(key, end)], begin)

    def _administrate(self) -> _Attempt:
        """Return an admin call. It requires root; no key permission allows it."""
        parse_response = rpc.AuthUserListResponse.FromString
        call = partial(
            self.client.call, "/etcdserverpb.Auth/UserList", rpc.AuthUserListRequest(), parse_response
        )
        return _Attempt("administrate", [write_access(b"\0", b"\0")], call)
