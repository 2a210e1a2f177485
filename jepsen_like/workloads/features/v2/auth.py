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

from ..base import FeatureClient, Indeterminate

__all__ = ["play_access"]

T = TypeVar("T")

_ROOT: Final = ("root", "root's")
_STEPS: Final = (6, 20)
_TRIES: Final = 8
_CHANGED: Final = 0.2  # probability of a password change before an attempt
_ROLES: Final = "rst"
_CALL_SECONDS: Final = 2.0
_OK, _MADE, _REFUSED, _UNKNOWN, _CONFLICT = 200, 201, 401, 404, 409
_KINDS: Final = ("read", "write")

#: Key patterns with read access, and with write access.
_Rights = tuple[set[str], set[str]]


async def play_access(feature: FeatureClient) -> None:
    """Run one iteration."""
    scene = _Scene(feature)
    async with scene.members():
        await scene.begin()
        for _ in range(feature.draw.randrange(*_STEPS)):
            await feature.draw.choice((scene.change_role, scene.change_role, scene.change_user, scene.look))()
        await scene.look()
    feature.later = scene.finish


class _Scene:
    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.draw = feature, feature.draw
        self.name = feature.name().replace("/", "-")
        self.directory = f"/g/{self.name}"
        self.roles: dict[str, _Rights] = {}
        self.held: set[str] = set()  # the user's roles, including ones that do not exist
        self.passwords = ["wrong", "first"]  # the user's passwords; the last one is current

    @asynccontextmanager
    async def members(self) -> AsyncIterator[None]:
        """Open a root client on one member, and a client for each identity on a possibly different one."""
        logins = (_ROOT, _ROOT, (self.name, self.passwords[-1]), (self.name, self.passwords[-2]), None)
        urls = self.feature.setting.endpoints
        one, other = (self.draw.choice(urls).removeprefix("http://").partition(":")[0] for _ in range(2))
        async with AsyncExitStack() as stack:
            self.root, self.witness, self.user, self.liar, self.nobody = [
                await stack.enter_async_context(V2Client(self.feature.setting.world, host, login=login))
                for host, login in zip((one, *[other] * 4), logins, strict=True)
            ]
            await self._catch_up(self.root)
            yield

    async def finish(self) -> None:
        """Verify the users and roles, and the access that they allow."""
        async with self.members():
            await self.look()
            await self.try_all()

    async def _catch_up(self, root: V2Client) -> None:
        """Make a member catch up by sending it a quorum read."""
        await self._ask("get", partial(root.ask, "GET", "/g", quorum="true"), "/g")

    async def _ask(self, f: str, call: Callable[[], Awaitable[T]], key: str) -> T:
        async def in_time() -> T:
            with self.feature.clock.timeout(_CALL_SECONDS):
                return await call()
            raise OutcomeUnknown("request timed out")

        return await self.feature.ask(f, in_time, key=key)

    async def page(self, method: str, path: str, **fields: Any) -> tuple[int, Any]:
        """Send a user or role request as root."""
        body = msgspec.json.encode(fields).decode() if fields else ""
        call = partial(self.root.page, method, f"/v2/auth/{path}", body)
        status, found = await self._ask(method.lower(), call, path)
        if status >= 500:
            raise Indeterminate(f"{path}: {status} {found}")
        return status, found

    async def expect(self, wanted: int, method: str, path: str, **fields: Any) -> Any:
        """Like ``page``, but check the status and return the body."""
        status, found = await self.page(method, path, **fields)
        self.feature.same(f"the status of {method} {path} {fields}", status, wanted)
        return found

    async def begin(self) -> None:
        """Create the user, and root if it does not exist yet."""
        await self.page("PUT", "users/root", user=_ROOT[0], password=_ROOT[1])
        await self.expect(_MADE, "PUT", f"users/{self.name}", user=self.name, password=self.passwords[-1])

    # -- changes ----------------------------------------------------------------------------------

    def _role(self) -> str:
        return f"{self.name}-{self.draw.choice(_ROLES)}"

    def _pattern(self) -> str:
        """Return a pattern for one key or a prefix."""
        return f"{self.directory}/{self.draw.choice(('a', 'ab', 'b/c'))}{self.draw.choice(('', '*'))}"

    async def change_role(self) -> None:
        """Create a role, grant or revoke a permission, or delete the role."""
        name, pattern, kind = self._role(), self._pattern(), self.draw.randrange(2)
        path, rights = f"roles/{name}", self.roles.get(name)
        keys = {"kv": {_KINDS[kind]: [pattern]}}
        if self.draw.random() < 0.15:
            await self.expect(_OK if rights else _UNKNOWN, "DELETE", path)
            self.roles.pop(name, None)
        elif rights is None:
            await self.expect(_MADE, "PUT", path, role=name, permissions=keys)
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
        role, path = self._role(), f"users/{self.name}"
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
        self.liar.login, self.user.login = ((self.name, one) for one in self.passwords[-2:])
        await self._catch_up(self.witness)

    async def look(self) -> None:
        """Verify the roles and the user against the model."""
        for name, rights in self.roles.items():
            self.feature.same(
                f"role {name}", _rights_in(await self.expect(_OK, "GET", f"roles/{name}")), rights
            )
        there = self.held <= set(self.roles)
        found = await self.expect(_OK if there else _UNKNOWN, "GET", f"users/{self.name}")
        if there:
            told = {role["role"]: _rights_in(role) for role in found.get("roles") or ()}
            self.feature.same("the user's roles", told, {name: self.roles[name] for name in self.held})

    # -- access checks ----------------------------------------------------------------------------

    async def try_all(self) -> None:
        """Enable auth and check that the user's access matches its roles and that guests have full access."""
        await self.page("PUT", "enable")
        await self._catch_up(self.witness)
        tried: list[tuple[str, bool, bool]] = []
        for _ in range(_TRIES):
            if self.draw.random() < _CHANGED:
                await self.change_password()
            key, kind = (
                f"{self.directory}/{self.draw.choice(('a', 'ab', 'b/c', 'b'))}",
                self.draw.randrange(2),
            )
            for who, may in (
                (self.user, self._may(key, kind)), (self.liar, False), (self.nobody, True),
            ):  # fmt: skip
                call = partial(
                    who.ask, *(("PUT", key) if kind else ("GET", key)), **({"value": "x"} if kind else {})
                )
                reply = await self._ask("try", call, key)
                tried.append(
                    (f"{_KINDS[kind]} {key} with {self.held} of {self.roles}", reply.status != _REFUSED, may)
                )
        _, switch = await self.page("GET", "enable")
        if switch != {"enabled": True}:
            raise Indeterminate("authentication was not enabled")
        for what, found, wanted in tried:
            self.feature.same(f"whether a client may {what}", found, wanted)
        await self.expect(_OK, "DELETE", "enable")
        await self.expect(_OK, "DELETE", f"users/{self.name}")

    def _may(self, key: str, kind: int) -> bool:
        patterns = {one for role in self.held & set(self.roles) for one in self.roles[role][kind]}
        return any(key.startswith(one[:-1]) if one.endswith("*") else key == one for one in patterns)


def _rights_in(role: Any) -> _Rights:
    keys = role["permissions"]["kv"]
    return set(keys["read"] or ()), set(keys["write"] or ())
