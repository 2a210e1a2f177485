"""v2 API users and roles: check their stored state and the access they allow, across password changes.

One member receives the user and role requests, and another receives the key requests. Each responds from its
local state, so the second must first catch up. A broken connection ends the iteration, because the member may
have restarted and be behind. The state is verified again later.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final, TypeVar

import msgspec

from tercet.core.errors import OutcomeUnknown
from tercet.jepsen_like.workloads.clients.v2 import V2Client
from tercet.sim.objects import Component, ObjectId

from ..base import FeatureClient, Indeterminate

__all__ = ["run_v2_auth"]

T = TypeVar("T")

_ROOT: Final = ("root", "root's")
_STEPS: Final = (6, 20)
_TRIES: Final = 8
_CHANGED: Final = 0.2  # probability of a password change before an attempt
_ROLES: Final = "rst"
_CALL_SECONDS: Final = 2.0
_OK = 200
_CREATED = 201
_UNAUTHORIZED = 401
_NOT_FOUND = 404
_CONFLICT = 409
_KINDS: Final = ("read", "write")

#: Key patterns with read access, and with write access.
_Rights = tuple[set[str], set[str]]


async def run_v2_auth(feature: FeatureClient) -> None:
    """Run one iteration."""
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
    def __init__(self, feature: FeatureClient) -> None:
        self.feature = feature
        self.rng = feature.rng
        self.name = feature.name().replace("/", "-")
        self.directory = f"/g/{self.name}"
        feature.involve(ObjectId.prefix(self.directory), ObjectId.component(Component.V2))
        self.roles: dict[str, _Rights] = {}
        self.held: set[str] = set()  # the user's roles, including ones that do not exist
        self.passwords = ["wrong", "first"]  # the user's passwords; the last one is current

    @asynccontextmanager
    async def members(self) -> AsyncIterator[None]:
        """Open a root client on one member, and a client for each identity on a possibly different one."""
        logins = (_ROOT, _ROOT, (self.name, self.passwords[-1]), (self.name, self.passwords[-2]), None)
        urls = self.feature.context.endpoints
        one, other = (self.rng.choice(urls).removeprefix("http://").partition(":")[0] for _ in range(2))
        async with AsyncExitStack() as stack:
            self.root, self.witness, self.user, self.wrong_password, self.anonymous = [
                await stack.enter_async_context(V2Client(self.feature.context.world, host, login=login))
                for host, login in zip((one, *[other] * 4), logins, strict=True)
            ]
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
        status, found = await self.auth_request(method, path, **fields)
        self.feature.check_equal(f"the status of {method} {path} {fields}", status, expected)
        return found

    async def begin(self) -> None:
        """Create the user, and root if it does not exist yet."""
        await self.auth_request("PUT", "users/root", user=_ROOT[0], password=_ROOT[1])
        await self.expect(_CREATED, "PUT", f"users/{self.name}", user=self.name, password=self.passwords[-1])

    # -- changes ----------------------------------------------------------------------------------

    def _role(self) -> str:
        return f"{self.name}-{self.rng.choice(_ROLES)}"

    def _pattern(self) -> str:
        """Return a pattern for one key or a prefix."""
        return f"{self.directory}/{self.rng.choice(('a', 'ab', 'b/c'))}{self.rng.choice(('', '*'))}"

    async def change_role(self) -> None:
        """Create a role, grant or revoke a permission, or delete the role."""
        name = self._role()
        pattern = self._pattern()
        kind = self.rng.randrange(2)
        path = f"roles/{name}"
        rights = self.roles.get(name)
        keys = {"kv": {_KINDS[kind]: [pattern]}}
        if self.rng.random() < 0.15:
            await self.expect(_OK if rights else _NOT_FOUND, "DELETE", path)
            self.roles.pop(name, None)
        elif rights is None:
            await self.expect(_CREATED, "PUT", path, role=name, permissions=keys)
            self.roles[name] = ({pattern}, set()) if kind == 0 else (set(), {pattern})
        elif pattern in rights[kind]:
            await self.expect(_CONFLICT, "PUT", path, role=name, grant=keys)
            await self.expect(_OK, "PUT", path, role=name, revoke=keys)
            rights[kind].remove(pattern)
        else:
            await self.expect(_OK, "PUT", path, role=name, grant=keys)
            rights[kind].add(pattern)

    async def change_user(self) -> None:
        """Grant the user a role, or revoke it."""
        role = self._role()
        path = f"users/{self.name}"
        if role in self.held:
            await self.expect(_CONFLICT, "PUT", path, user=self.name, grant=[role])
            await self.expect(_OK, "PUT", path, user=self.name, revoke=[role])
        else:
            await self.expect(_CONFLICT, "PUT", path, user=self.name, revoke=[role])
            await self.expect(_OK, "PUT", path, user=self.name, grant=[role])
        self.held ^= {role}

    async def change_password(self) -> None:
        """Change the password. The old one must stop working on every member."""
        self.passwords.append(f"{len(self.passwords)}th")
        await self.expect(_OK, "PUT", f"users/{self.name}", user=self.name, password=self.passwords[-1])
        self.wrong_password.login, self.user.login = ((self.name, one) for one in self.passwords[-2:])
        await self._catch_up(self.witness)

    async def verify(self) -> None:
        """Verify the roles and the user against the model."""
        for name, rights in self.roles.items():
            self.feature.check_equal(
                f"role {name}", _rights_in(await self.expect(_OK, "GET", f"roles/{name}")), _sorted(rights)
            )
        there = self.held <= set(self.roles)
        found = await self.expect(_OK if there else _NOT_FOUND, "GET", f"users/{self.name}")
        if there:
            returned = {role["role"]: _rights_in(role) for role in found.get("roles") or ()}
            self.feature.check_equal("the user's roles", returned, self._held_rights())

    # -- access checks ----------------------------------------------------------------------------

    async def try_all(self) -> None:
        """Enable auth and check that the user's access matches its roles and that guests have full access."""
        await self.auth_request("PUT", "enable")
        await self._catch_up(self.witness)
        tried: list[tuple[str, bool, bool, int]] = []
        for _ in range(_TRIES):
            if self.rng.random() < _CHANGED:
                await self.change_password()
            key = f"{self.directory}/{self.rng.choice(('a', 'ab', 'b/c', 'b'))}"
            kind = self.rng.randrange(2)
            for client, may in (
                (self.user, self._is_allowed(key, kind)),
                (self.wrong_password, False),
                (self.anonymous, True),
            ):
                call = partial(
                    client.request,
                    *(("PUT", key) if kind else ("GET", key)),
                    **({"value": "x"} if kind else {}),
                )
                reply = await self._call("try", call, key)
                tried.append(
                    (
                        f"{_KINDS[kind]} {key} with the roles {self._held_rights()}",
                        reply.status != _UNAUTHORIZED,
                        may,
                        self.feature.last_call,
                    )
                )
        _, auth_status = await self.auth_request("GET", "enable")
        if auth_status != {"enabled": True}:
            raise Indeterminate("authentication was not enabled")
        for what, found, expected, invoked in tried:
            self.feature.check_equal(f"whether a client may {what}", found, expected, invoked)
        await self.expect(_OK, "DELETE", "enable")
        await self.expect(_OK, "DELETE", f"users/{self.name}")

    def _held_rights(self) -> dict[str, list[list[str]]]:
        """Return the rights of each existing role of the user."""
        return {name: _sorted(self.roles[name]) for name in sorted(self.held & set(self.roles))}

    def _is_allowed(self, key: str, kind: int) -> bool:
        patterns = {one for role in self.held & set(self.roles) for one in self.roles[role][kind]}
        return any(key.startswith(one[:-1]) if one.endswith("*") else key == one for one in patterns)


def _rights_in(role: Any) -> list[list[str]]:
    keys = role["permissions"]["kv"]
    return _sorted((set(keys["read"] or ()), set(keys["write"] or ())))


def _sorted(rights: _Rights) -> list[list[str]]:
    """Return the rights in a form for failure reasons, which must not depend on the hash seed."""
    return [sorted(patterns) for patterns in rights]
