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
from tercet.net.world import Probe

from ..http.handlers import JSON, Headers, Request, Response, plain_error
from .auth import Access
from .errors import error_response, no_credentials

__all__ = ["AUTH_PATH", "AuthHandler"]

AUTH_PATH: Final = "/v2/auth"
_ATTEMPTS: Final = 10  # for updates that conflict with concurrent ones
_CONFLICT_REASONS: Final = (Reason.TEST_FAILED, Reason.NODE_EXIST, Reason.KEY_NOT_FOUND)

_Body = TypeVar("_Body", User, Role)


class AuthHandler:
    """Handles ``/v2/auth`` requests.

    Args:
        cluster: the cluster ID header.
    """

    def __init__(self, access: Access, cluster: tuple[str, str], probe: Probe) -> None:
        self._probe = probe
        self._access = access
        self._headers: Headers = [JSON, cluster]

    async def handle(self, request: Request) -> Response:
        """Handle a request under ``AUTH_PATH``."""
        kind, slash, name = request.path[len(AUTH_PATH) + 1 :].rstrip("/").partition("/")
        if kind not in ("enable", "users", "roles") or (slash and kind == "enable"):
            return plain_error(404, "404 page not found")
        allowed = "GET" if not name and kind != "enable" else "GET,PUT,DELETE"
        if request.method not in allowed.split(","):
            return plain_error(405, "Method Not Allowed", [("Allow", allowed)])
        is_status_query = kind == "enable" and request.method == "GET"
        if not is_status_query and not await self._access.is_root(request):
            return no_credentials()
        if "/" in name:
            return error_response(400, "Invalid path", self._headers)
        handler = self._enable if kind == "enable" else self._user if kind == "users" else self._role
        for _ in range(_ATTEMPTS):
            try:
                response = await handler(request, name)
                if request.method != "GET" and response.status < 300:
                    self._probe.log(
                        "info", "changed v2 authentication", method=request.method, path=request.path
                    )
                return response
            except PermissionDenied as denied:
                return error_response(denied.status, str(denied), self._headers)
            except RpcError as error:
                if not isinstance(error, V2Error) or error.reason not in _CONFLICT_REASONS:
                    return error_response(500, error.message, self._headers)
        return error_response(409, "auth: too many concurrent modifications", self._headers)

    def _json_response(self, value: Any, status: int = 200) -> Response:
        return Response(status, self._headers, go_json(value) + b"\n")

    async def _enable(self, request: Request, _: str) -> Response:
        tree = self._access.tree
        on = self._access.auth_enabled
        if request.method == "GET":
            return self._json_response({"enabled": on})
        if (request.method == "PUT") == on:
            raise PermissionDenied(409, "already enabled" if on else "already disabled")
        if not on:
            if rules.find_user(tree, rules.ROOT) is None:
                raise PermissionDenied(409, "No root user available, please create one")
            if rules.find_role(tree, rules.GUEST) is None:
                await self._access.put(request, f"{rules.ROLES}/{rules.GUEST}", rules.GUEST_ROLE, 0)
        await self._access.put(
            request, rules.ENABLED, "false" if on else "true", self._index_of(rules.ENABLED)
        )
        return Response(200, self._headers)

    def _index_of(self, path: str) -> int:
        node = self._access.tree.nodes.get(path)
        return 0 if node is None else node.modified

    # ---- users

    async def _user(self, request: Request, name: str) -> Response:
        tree = self._access.tree
        path = f"{rules.USERS}/{name}"
        if not name:
            return self._json_response(
                {"users": [self._user_json(one) for one in rules.all_users(tree)] or None}
            )
        before = self._index_of(path)
        user = rules.find_user(tree, name)
        if request.method == "GET":
            if user is None:
                raise PermissionDenied(404, f"User {name} does not exist.")
            for role in user.roles or ():
                if rules.find_role(tree, role) is None:
                    raise PermissionDenied(404, f"Role {role} does not exist.")
            return self._json_response(self._user_json(name))
        if request.method == "DELETE":
            if self._access.auth_enabled and name == rules.ROOT:
                raise PermissionDenied(403, "Cannot delete root user while auth is enabled.")
            if user is None:
                raise PermissionDenied(404, f"User {name} does not exist")
            await self._access.delete(request, path)
            return Response(200, self._headers)
        requested = _read(request, User)
        if requested is None or requested.user != name:
            return error_response(400, _invalid_body_message("User", requested), self._headers)
        changed = await self._changed_user(requested, user)
        await self._access.put(request, path, changed, before if user is not None else 0)
        shown = User(changed.user, roles=changed.roles)
        return self._json_response(shown, 200 if user is not None else 201)

    async def _changed_user(self, requested: User, user: User | None) -> User:
        changes_roles = bool(requested.grant or requested.revoke)
        if changes_roles and requested.roles:
            raise _unprefixed_error(400, "User JSON contains both roles and grant/revoke")
        if user is not None and not requested.roles:
            password = await self._access.hash(requested.password) if requested.password else ""
            return rules.merged_user(user, requested, password)
        if changes_roles:
            raise PermissionDenied(404, f"User {requested.user} doesn't exist.")
        if not requested.password:
            raise PermissionDenied(400, f"Cannot create user {requested.user} with an empty password")
        if user is not None:
            raise PermissionDenied(409, f"User {requested.user} already exists.")
        roles = requested.roles
        if requested.user == rules.ROOT and rules.ROOT not in (roles or ()):
            roles = [*(roles or ()), rules.ROOT]
        return User(requested.user, await self._access.hash(requested.password), roles)

    def _user_json(self, name: str) -> dict[str, Any]:
        """Return a user with expanded roles, omitting roles that do not exist."""
        tree = self._access.tree
        user = rules.find_user(tree, name)
        roles = [rules.find_role(tree, role) for role in (user.roles or () if user is not None else ())]
        known = [role for role in roles if role is not None]
        return {"user": name} | ({"roles": known} if known else {})

    # ---- roles

    async def _role(self, request: Request, name: str) -> Response:
        tree = self._access.tree
        path = f"{rules.ROLES}/{name}"
        if not name:
            return self._json_response(
                {"roles": [rules.find_role(tree, one) for one in rules.all_roles(tree)]}
            )
        before = self._index_of(path)
        role = rules.find_role(tree, name)
        if request.method == "GET":
            if role is None:
                raise PermissionDenied(404, f"Role {name} does not exist.")
            return self._json_response(role)
        if request.method == "DELETE":
            _reject_root_role(name)
            if role is None:
                raise PermissionDenied(404, f"Role {name} doesn't exist.")
            await self._access.delete(request, path)
            return Response(200, self._headers)
        requested = _read(request, Role)
        if requested is None or requested.role != name:
            return error_response(400, _invalid_body_message("Role", requested), self._headers)
        _reject_root_role(name)
        if not _is_nonempty(requested.grant) and not _is_nonempty(requested.revoke):
            if role is not None:
                raise PermissionDenied(409, f"Role {name} already exists.")
            created = Role(name, requested.permissions)
            await self._access.put(request, path, created, 0)
            return self._json_response(created, 201)
        if not requested.permissions.empty:
            raise _unprefixed_error(400, "Role JSON contains both permissions and grant/revoke")
        if role is None:
            raise PermissionDenied(404, f"Role {name} doesn't exist.")
        changed = rules.merged_role(role, requested)
        await self._access.put(request, path, changed, before)
        return self._json_response(changed)


def _is_nonempty(permissions: rules.Permissions | None) -> bool:
    return permissions is not None and not permissions.empty


def _reject_root_role(name: str) -> None:
    if name == rules.ROOT:
        raise PermissionDenied(403, f"Cannot modify role {name}: is root role.")


def _unprefixed_error(status: int, text: str) -> PermissionDenied:
    """Return an error whose message has no ``auth:`` prefix."""
    denied = PermissionDenied(status, "")
    denied.args = (text,)
    return denied


def _read(request: Request, kind: type[_Body]) -> _Body | None:
    try:
        return msgspec.json.decode(request.body, type=kind)
    except (msgspec.MsgspecError, RecursionError):
        return None


def _invalid_body_message(kind: str, requested: User | Role | None) -> str:
    if requested is None:
        return "Invalid JSON in request body."
    return f"{kind} JSON name does not match the name in the URL"
