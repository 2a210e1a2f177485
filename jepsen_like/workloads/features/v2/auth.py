"""v2 API users and roles: check their stored state and the access they allow, across password changes.

One member receives the user and role requests, and another receives the key requests. Each responds from its
local state, so the second must first catch up. A broken connection ends the iteration, because the member may
have restarted and be behind. The state is verified again later.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from tercet.core.errors import OutcomeUnknown
from tercet.jepsen_like.workloads.clients.v2 import V2Client, host_of
from tercet.sim.common.objects import Component, ObjectId

from ..base import FeatureClient, Indeterminate

T = TypeVar("T")

_ROOT: Final = ("root", "root's")
_STEPS: Final = (6, 20)
_TRIES: Final = 8
_PASSWORD_CHANGE_FRACTION: Final = 0.2  # of the attempts follow a change of the password
_ROLES: Final = "rst"
_CALL_SECONDS: Final = 2.0
_OK = 200
_CREATED = 201
_UNAUTHORIZED = 401
_NOT_FOUND = 404
_CONFLICT = 409
_KINDS: Final = ("read", "write")  # of access

#: The key patterns of a role, for each kind of access.
_Rights = dict[str, set[str]]


class _Access(NamedTuple):
    """A request for a key, with the decision of the member and that of the model."""

    description: str
    was_allowed: bool
    must_be_allowed: bool
    invoked: int  # the time of the call in the history


async def run_v2_auth(feature: FeatureClient) -> None:
    """Create a user, and change it and its roles at random. The deferred check tries its access."""
    iteration = _Iteration(feature)
    async with iteration.members():
        await iteration.begin()
        for _ in range(feature.rng.randrange(*_STEPS)):
            await feature.rng.choice(
                (iteration.change_role, iteration.change_role, iteration.change_user, iteration.verify)
            )()
        await iteration.verify()
    feature.deferred_check = iteration.finish


class _Iteration:
    """The steps of an iteration, and the model of its user and roles."""

    def __init__(self, feature: FeatureClient) -> None:
        self.feature = feature
        self.rng = feature.rng
        self.name = feature.name().replace("/", "-")
        self.directory = f"/g/{self.name}"
        feature.involve(ObjectId.prefix(self.directory), ObjectId.component(Component.V2))
        self.roles: dict[str, _Rights] = {}
        self.user_roles: set[str] = set()  # including ones that do not exist
        self.passwords = ["wrong", "first"]  # the user's passwords; the last one is current

    @asynccontextmanager
    async def members(self) -> AsyncIterator[None]:
        """Open a root client on one member, and a client for each identity on a possibly different one."""
        urls = self.feature.context.endpoints
        admin_host = host_of(self.rng.choice(urls))
        key_host = host_of(self.rng.choice(urls))
        async with AsyncExitStack() as stack:

            async def connect(host: str, login: tuple[str, str] | None) -> V2Client:
                return await stack.enter_async_context(
                    V2Client(self.feature.context.world, host, login=login)
                )

            self.root = await connect(admin_host, _ROOT)
            self.witness = await connect(key_host, _ROOT)  # makes that member catch up
            self.user = await connect(key_host, (self.name, self.passwords[-1]))
            self.wrong_password = await connect(key_host, (self.name, self.passwords[-2]))
            self.anonymous = await connect(key_host, None)
            await self._catch_up(self.root)
            yield

    async def finish(self) -> None:
        """Verify the users and roles, and the access that they allow."""
        async with self.members():
            await self.verify()
            await self.try_all()

    async def _catch_up(self, root: V2Client) -> None:
        """Make a member catch up by sending it a quorum read."""
        await self._call("get", partial(root.request, "GET", "/g", quorum="true"), "/g")

    async def _call(self, f: str, call: Callable[[], Awaitable[T]], key: str) -> T:
        async def in_time() -> T:
            with self.feature.clock.timeout(_CALL_SECONDS):
                return await call()
            raise OutcomeUnknown("request timed out")

        return await self.feature.expect_ok(f, in_time, key=key)

    async def auth_request(self, method: str, path: str, **fields: Any) -> tuple[int, Any]:
        """Send a user or role request as root."""
        body = msgspec.json.encode(fields).decode() if fields else ""
        call = partial(self.root.request_path, method, f"/v2/auth/{path}", body)
        return await self._call(method.lower(), call, path)

    async def expect(self, expected: int, method: str, path: str, **fields: Any) -> Any:
        """Like ``auth_request``, but check the status and return the body."""
        status, body = await self.auth_request(method, path, **fields)
        self.feature.check_equal(f"the status of {method} {path} {fields}", status, expected)
        return body

    async def begin(self) -> None:
        """Create the user, and root if it does not exist yet."""
        await self.auth_request("PUT", "users/root", user=_ROOT[0], password=_ROOT[1])
        await self.expect(_CREATED, "PUT", f"users/{self.name}", user=self.name, password=self.passwords[-1])

    # -- changes ----------------------------------------------------------------------------------

    def _random_role(self) -> str:
        return f"{self.name}-{self.rng.choice(_ROLES)}"

    def _random_pattern(self) -> str:
        """Return a pattern for one key or a prefix."""
        return f"{self.directory}/{self.rng.choice(('a', 'ab', 'b/c'))}{self.rng.choice(('', '*'))}"

    async def change_role(self) -> None:
        """Create or delete a role, or grant or revoke a permission. A repeated grant must be a conflict."""
        name = self._random_role()
        pattern = self._random_pattern()
        kind = self.rng.choice(_KINDS)
        path = f"roles/{name}"
        rights = self.roles.get(name)
        permission = {"kv": {kind: [pattern]}}
        if self.rng.random() < 0.15:
            await self.expect(_OK if rights else _NOT_FOUND, "DELETE", path)
            self.roles.pop(name, None)
        elif rights is None:
            await self.expect(_CREATED, "PUT", path, role=name, permissions=permission)
            self.roles[name] = {"read": set(), "write": set(), kind: {pattern}}
        elif pattern in rights[kind]:
            await self.expect(_CONFLICT, "PUT", path, role=name, grant=permission)
            await self.expect(_OK, "PUT", path, role=name, revoke=permission)
            rights[kind].remove(pattern)
        else:
            await self.expect(_OK, "PUT", path, role=name, grant=permission)
            rights[kind].add(pattern)

    async def change_user(self) -> None:
        """Grant the user a role, or revoke it. The opposite request must be a conflict before that."""
        role = self._random_role()
        path = f"users/{self.name}"
        if role in self.user_roles:
            await self.expect(_CONFLICT, "PUT", path, user=self.name, grant=[role])
            await self.expect(_OK, "PUT", path, user=self.name, revoke=[role])
            self.user_roles.remove(role)
        else:
            await self.expect(_CONFLICT, "PUT", path, user=self.name, revoke=[role])
            await self.expect(_OK, "PUT", path, user=self.name, grant=[role])
            self.user_roles.add(role)

    async def change_password(self) -> None:
        """Change the password. The old one must stop working on every member."""
        self.passwords.append(f"{len(self.passwords)}th")
        await self.expect(_OK, "PUT", f"users/{self.name}", user=self.name, password=self.passwords[-1])
        self.wrong_password.login = (self.name, self.passwords[-2])
        self.user.login = (self.name, self.passwords[-1])
        await self._catch_up(self.witness)

    async def verify(self) -> None:
        """Verify the roles and the user against the model."""
        for name, rights in self.roles.items():
            stored_role = await self.expect(_OK, "GET", f"roles/{name}")
            self.feature.check_equal(f"role {name}", _rights_in(stored_role), _sorted_rights(rights))
        # A member does not show a user if one of its roles does not exist.
        do_all_roles_exist = self.user_roles <= set(self.roles)
        user = await self.expect(_OK if do_all_roles_exist else _NOT_FOUND, "GET", f"users/{self.name}")
        if do_all_roles_exist:
            returned = {role["role"]: _rights_in(role) for role in user.get("roles") or ()}
            self.feature.check_equal("the user's roles", returned, self._held_rights())

    # -- access checks ----------------------------------------------------------------------------

    async def try_all(self) -> None:
        """Enable auth and check that the user's access matches its roles and that guests have full access."""
        await self.auth_request("PUT", "enable")
        await self._catch_up(self.witness)
        accesses: list[_Access] = []
        for _ in range(_TRIES):
            if self.rng.random() < _PASSWORD_CHANGE_FRACTION:
                await self.change_password()
            key = f"{self.directory}/{self.rng.choice(('a', 'ab', 'b/c', 'b'))}"
            kind = self.rng.choice(_KINDS)
            accesses.append(
                await self._try_access(self.user, kind, key, must_be_allowed=self._is_allowed(key, kind))
            )
            accesses.append(await self._try_access(self.wrong_password, kind, key, must_be_allowed=False))
            accesses.append(await self._try_access(self.anonymous, kind, key, must_be_allowed=True))
        _, auth_status = await self.auth_request("GET", "enable")
        if auth_status != {"enabled": True}:
            raise Indeterminate("authentication was not enabled")
        for access in accesses:
            what = f"whether a client may {access.description}"
            self.feature.check_equal(what, access.was_allowed, access.must_be_allowed, access.invoked)
        await self.expect(_OK, "DELETE", "enable")
        await self.expect(_OK, "DELETE", f"users/{self.name}")

    async def _try_access(self, client: V2Client, kind: str, key: str, *, must_be_allowed: bool) -> _Access:
        """Read or write a key, and return whether the member has allowed that."""
        if kind == "write":
            call = partial(client.request, "PUT", key, value="x")
        else:
            call = partial(client.request, "GET", key)
        reply = await self._call("try", call, key)
        description = f"{kind} {key} with the roles {self._held_rights()}"
        return _Access(description, reply.status != _UNAUTHORIZED, must_be_allowed, self.feature.last_call)

    def _held_rights(self) -> dict[str, list[list[str]]]:
        """Return the rights of each existing role of the user."""
        return {name: _sorted_rights(self.roles[name]) for name in sorted(self.user_roles & set(self.roles))}

    def _is_allowed(self, key: str, kind: str) -> bool:
        existing_roles = self.user_roles & set(self.roles)
        return any(_matches(pattern, key) for role in existing_roles for pattern in self.roles[role][kind])


def _matches(pattern: str, key: str) -> bool:
    if pattern.endswith("*"):
        return key.startswith(pattern.removesuffix("*"))
    return key == pattern


def _rights_in(role: Any) -> list[list[str]]:
    keys = role["permissions"]["kv"]
    return _sorted_rights({kind: set(keys[kind] or ()) for kind in _KINDS})


def _sorted_rights(rights: _Rights) -> list[list[str]]:
    """Return the rights in a form for failure reasons, which must not depend on the hash seed."""
    return [sorted(rights[kind]) for kind in _KINDS]
