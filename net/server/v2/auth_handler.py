"""The ``/v2/auth`` endpoints: enabling auth, users and roles.

Source: etcd's ``server/etcdserver/api/v2http/client_auth.go``.
"""

from __future__ import annotations

from typing import Any, Final, TypeVar

import msgspec

from tercet.core.rpc_errors import RpcError
from tercet.core.v2 import auth as rules
from tercet.core.v2.auth import PermissionDenied, Role, User
from tercet.core.v2.errors import Reason, V2Error
from tercet.core.v2.responses import go_json

from ..http.handlers import JSON, Headers, Request, Response, plain_error
from .auth import Access
from .errors import complaint, no_credentials

__all__ = ["AUTH_PATH", "AuthHandler"]

AUTH_PATH: Final = "/v2/auth"
_ATTEMPTS: Final = 10  # for updates that conflict with concurrent ones
_CHANGED_MEANWHILE: Final = (Reason.TEST_FAILED, Reason.NODE_EXIST, Reason.KEY_NOT_FOUND)

_Asked = TypeVar("_Asked", User, Role)


class AuthHandler:
    """Handles ``/v2/auth`` requests.

    Args:
        cluster: the cluster ID header.
    """

    def __init__(self, access: Access, cluster: tuple[str, str]) -> None:
        self._access = access
        self._headers: Headers = [JSON, cluster]

    async def answer(self, request: Request) -> Response:
        """Handle a request under ``AUTH_PATH``."""
        kind, slash, name = request.path[len(AUTH_PATH) + 1 :].rstrip("/").partition("/")
        if kind not in ("enable", "users", "roles") or (slash and kind == "enable"):
            return plain_error(404, "404 page not found")
        allowed = "GET" if not name and kind != "enable" else "GET,PUT,DELETE"
        if request.method not in allowed.split(","):
            return plain_error(405, "Method Not Allowed", [("Allow", allowed)])
        is_look_at_switch = kind == "enable" and request.method == "GET"
        if not is_look_at_switch and not await self._access.is_root(request):
            return no_credentials()
        if "/" in name:
            return complaint(400, "Invalid path", self._headers)
        handler = self._switch if kind == "enable" else self._user if kind == "users" else self._role
        for _ in range(_ATTEMPTS):
            try:
                return await handler(request, name)
            except PermissionDenied as refusal:
                return complaint(refusal.status, str(refusal), self._headers)
            except RpcError as error:
                if not isinstance(error, V2Error) or error.reason not in _CHANGED_MEANWHILE:
                    return complaint(500, error.message, self._headers)
        return complaint(409, "auth: too many concurrent modifications", self._headers)

    def _say(self, value: Any, status: int = 200) -> Response:
        return Response(status, self._headers, go_json(value) + b"\n")

    async def _switch(self, request: Request, _: str) -> Response:
        tree, on = self._access.tree, self._access.on
        if request.method == "GET":
            return self._say({"enabled": on})
        if (request.method == "PUT") == on:
            raise PermissionDenied(409, "already enabled" if on else "already disabled")
        if not on:
            if rules.find_user(tree, rules.ROOT) is None:
                raise PermissionDenied(409, "No root user available, please create one")
            if rules.find_role(tree, rules.GUEST) is None:
                await self._access.put(f"{rules.ROLES}/{rules.GUEST}", rules.GUEST_ROLE, 0)
        await self._access.put(rules.ENABLED, "false" if on else "true", self._index_of(rules.ENABLED))
        return Response(200, self._headers)

    def _index_of(self, path: str) -> int:
        node = self._access.tree.nodes.get(path)
        return 0 if node is None else node.modified

    # ---- users

    async def _user(self, request: Request, name: str) -> Response:
        tree, path = self._access.tree, f"{rules.USERS}/{name}"
        if not name:
            return self._say({"users": [self._shown(one) for one in rules.all_users(tree)] or None})
        before, user = self._index_of(path), rules.find_user(tree, name)
        if request.method == "GET":
            if user is None:
                raise PermissionDenied(404, f"User {name} does not exist.")
            for role in user.roles or ():
                if rules.find_role(tree, role) is None:
                    raise PermissionDenied(404, f"Role {role} does not exist.")
            return self._say(self._shown(name))
        if request.method == "DELETE":
            if self._access.on and name == rules.ROOT:
                raise PermissionDenied(403, "Cannot delete root user while auth is enabled.")
            if user is None:
                raise PermissionDenied(404, f"User {name} does not exist")
            await self._access.delete(path)
            return Response(200, self._headers)
        asked = _read(request, User)
        if asked is None or asked.user != name:
            return complaint(400, _misfit("User", asked), self._headers)
        changed = await self._changed_user(asked, user)
        await self._access.put(path, changed, before if user is not None else 0)
        shown = User(changed.user, roles=changed.roles)
        return self._say(shown, 200 if user is not None else 201)

    async def _changed_user(self, asked: User, user: User | None) -> User:
        regroups = bool(asked.grant or asked.revoke)
        if regroups and asked.roles:
            raise _plain(400, "User JSON contains both roles and grant/revoke")
        if user is not None and not asked.roles:
            password = await self._access.hash(asked.password) if asked.password else ""
            return rules.merged_user(user, asked, password)
        if regroups:
            raise PermissionDenied(404, f"User {asked.user} doesn't exist.")
        if not asked.password:
            raise PermissionDenied(400, f"Cannot create user {asked.user} with an empty password")
        if user is not None:
            raise PermissionDenied(409, f"User {asked.user} already exists.")
        roles = asked.roles
        if asked.user == rules.ROOT and rules.ROOT not in (roles or ()):
            roles = [*(roles or ()), rules.ROOT]
        return User(asked.user, await self._access.hash(asked.password), roles)

    def _shown(self, name: str) -> dict[str, Any]:
        """Return a user with expanded roles, omitting roles that do not exist."""
        tree = self._access.tree
        user = rules.find_user(tree, name)
        roles = [rules.find_role(tree, role) for role in (user.roles or () if user is not None else ())]
        known = [role for role in roles if role is not None]
        return {"user": name} | ({"roles": known} if known else {})

    # ---- roles

    async def _role(self, request: Request, name: str) -> Response:
        tree, path = self._access.tree, f"{rules.ROLES}/{name}"
        if not name:
            return self._say({"roles": [rules.find_role(tree, one) for one in rules.all_roles(tree)]})
        before, role = self._index_of(path), rules.find_role(tree, name)
        if request.method == "GET":
            if role is None:
                raise PermissionDenied(404, f"Role {name} does not exist.")
            return self._say(role)
        if request.method == "DELETE":
            _leave_root_alone(name)
            if role is None:
                raise PermissionDenied(404, f"Role {name} doesn't exist.")
            await self._access.delete(path)
            return Response(200, self._headers)
        asked = _read(request, Role)
        if asked is None or asked.role != name:
            return complaint(400, _misfit("Role", asked), self._headers)
        _leave_root_alone(name)
        if not _some(asked.grant) and not _some(asked.revoke):
            if role is not None:
                raise PermissionDenied(409, f"Role {name} already exists.")
            created = Role(name, asked.permissions)
            await self._access.put(path, created, 0)
            return self._say(created, 201)
        if not asked.permissions.empty:
            raise _plain(400, "Role JSON contains both permissions and grant/revoke")
        if role is None:
            raise PermissionDenied(404, f"Role {name} doesn't exist.")
        changed = rules.merged_role(role, asked)
        await self._access.put(path, changed, before)
        return self._say(changed)


def _some(permissions: rules.Permissions | None) -> bool:
    return permissions is not None and not permissions.empty


def _leave_root_alone(name: str) -> None:
    if name == rules.ROOT:
        raise PermissionDenied(403, f"Cannot modify role {name}: is root role.")


def _plain(status: int, text: str) -> PermissionDenied:
    """Return an error whose message has no ``auth:`` prefix."""
    refusal = PermissionDenied(status, "")
    refusal.args = (text,)
    return refusal


def _read(request: Request, kind: type[_Asked]) -> _Asked | None:
    try:
        return msgspec.json.decode(request.body, type=kind)
    except (msgspec.MsgspecError, RecursionError):
        return None


def _misfit(kind: str, asked: User | Role | None) -> str:
    if asked is None:
        return "Invalid JSON in request body."
    return f"{kind} JSON name does not match the name in the URL"
