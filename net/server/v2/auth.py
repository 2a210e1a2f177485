"""Authorization for the v2 API: HTTP Basic auth against the users and roles of ``core.v2.auth``.

A password check deliberately takes tens of milliseconds and clients send the password with every request, so
the member caches successful checks per password hash.
"""

from __future__ import annotations

from base64 import b64decode
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import sha256
from typing import Final

import msgspec

from tercet.core.machine import ApplyResult, Command
from tercet.core.rpc_errors import AUTH_FAILED, RpcError
from tercet.core.v2.auth import ENABLED, GUEST, ROOT, SETUP, User, enabled, find_role, find_user, role_allows
from tercet.core.v2.errors import Reason, V2Error
from tercet.core.v2.tree import Tree
from tercet.core.v2.values import Event, Write
from tercet.net.replica.future import Future
from tercet.net.replica.replica import Replica
from tercet.net.server.auth.passwords import Passwords

from ..diagnostics.recorder import RequestRecorder
from ..http.handlers import Request

_CACHE_MAX: Final = 1000


class Access:
    """Authorizes v2 requests and stores v2 users and roles for one member."""

    COMPONENTS = ("_passwords",)

    def __init__(self, replica: Replica, passwords: Passwords, recorder: RequestRecorder) -> None:
        self._recorder = recorder
        self._replica = replica
        self._passwords = passwords
        self._verified: OrderedDict[bytes, None] = OrderedDict()  # LRU cache of verified passwords

    @property
    def tree(self) -> Tree:
        """This member's tree of users and roles."""
        return self._replica.machine.v2.secrets

    @property
    def auth_enabled(self) -> bool:
        """Whether v2 auth is enabled."""
        return enabled(self._replica.machine.v2.secrets)  # hot path: evaluated for every request

    async def is_root(self, request: Request) -> bool:
        """Return whether the request may change members and users."""
        if not self.auth_enabled:
            return True
        return ROOT in self._roles_of(await self._authenticate(request))

    async def permission(self, request: Request, key: str, *, recursive: bool) -> Callable[[], bool]:
        """Authenticate a request, and return a function that checks its access to ``key``.

        The function uses the roles at the time of its call, so a request that has waited can check again.
        """
        is_write = request.method not in ("GET", "HEAD")
        if not request.headers.get("authorization"):
            return partial(self.allows_guest, key, write=is_write)
        user = await self._authenticate(request) if self.auth_enabled else None

        def is_allowed() -> bool:
            if not self.auth_enabled:
                return True
            for name in self._roles_of(user):
                role = find_role(self.tree, name)
                if role is not None and role_allows(role, key, write=is_write, recursive=recursive):
                    return True
            return False

        return is_allowed

    def allows_guest(self, key: str, *, write: bool = False) -> bool:
        """Return whether a request without credentials may read or write ``key``."""
        if not self.auth_enabled:
            return True
        guest = find_role(self.tree, GUEST)
        return guest is not None and role_allows(guest, key, write=write)

    def _roles_of(self, user: User | None) -> Sequence[str]:
        """Return the current roles of an authenticated user; none if it was deleted or has a new password."""
        if user is None:
            return ()
        current = find_user(self.tree, user.user)
        if current is None or current.password != user.password:
            return ()
        return current.roles or ()

    async def _authenticate(self, request: Request) -> User | None:
        """Authenticate the request by name and password; return None on failure."""
        credentials = _parse_basic_auth(request.headers.get("authorization", ""))
        if credentials is None:
            return None
        name, password = credentials
        user = await self._verify(name, password)
        if user is None:
            self._recorder.reject_login(name, request.remote, AUTH_FAILED)
        elif request.record is not None:
            request.record.user = name
        return user

    async def _verify(self, name: str, password: str) -> User | None:
        """Return the user if the password is correct, otherwise None. Successful checks are cached."""
        user = find_user(self.tree, name)
        if user is None or not user.password:
            return None
        # The key includes the stored hash, so that a change of the password invalidates it.
        cache_key = sha256(f"{user.password}:{password}".encode()).digest()
        if cache_key in self._verified:
            self._verified.move_to_end(cache_key)
            return user
        if not await self._passwords.matches(password, user.password.encode()):
            return None
        self._verified[cache_key] = None
        if len(self._verified) > _CACHE_MAX:
            self._verified.popitem(last=False)
        return user

    # ---- changes

    async def hash(self, password: str) -> str:
        """Return the password hash in its stored form."""
        return b64decode(await self._passwords.hash(password)).decode()

    async def put(self, request: Request, path: str, value: object, prev_index: int) -> None:
        """Store a user, a role or the auth-enabled flag, on behalf of ``request``.

        Args:
            prev_index: the modified index of the old value; 0 if it must not exist.

        Raises:
            V2Error: the node already exists, was deleted, or was modified concurrently.
        """
        # The first change creates the directories of users and roles, and the flag.
        if ENABLED not in self.tree.nodes:
            for directory in SETUP:
                await self._create_if_missing(request, directory, is_dir=True)
            await self._create_if_missing(request, ENABLED, "false")
        text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
        change = Write("PUT", path, 0, text, prev_exist=prev_index > 0, prev_index=prev_index, secret=True)
        await self._write(request, change)

    async def delete(self, request: Request, path: str) -> None:
        """Delete a user or a role. Raises ``V2Error``."""
        await self._write(request, Write("DELETE", path, 0, secret=True))

    async def _create_if_missing(
        self, request: Request, path: str, value: str = "", *, is_dir: bool = False
    ) -> None:
        try:
            await self._write(
                request, Write("PUT", path, 0, value, dir=is_dir, prev_exist=False, secret=True)
            )
        except V2Error as error:
            if error.reason != Reason.NODE_EXIST:
                raise

    async def _write(self, request: Request, change: Write) -> None:
        await write(self._replica, change, request.record)


def _parse_basic_auth(header: str) -> tuple[str, str] | None:
    """Return the name and the password in an Authorization header, or None unless it is valid Basic auth."""
    scheme, _, encoded = header.partition(" ")
    try:
        name, colon, password = b64decode(encoded, validate=True).decode().partition(":")
    except ValueError:  # invalid base64 or UTF-8
        return None
    if not colon or scheme.lower() != "basic":
        return None
    return name, password


async def write(replica: Replica, request: Write, origin: object = None) -> tuple[Event, int]:
    """Replicate a write. ``origin`` is as in ``Requests.propose``.

    Returns:
        Its event (meaningless for a ``secret`` write), and the store's index immediately after it.

    Raises:
        V2Error: the write was rejected.
        RpcError: the write failed, or its outcome is unknown.
    """
    result: Future[tuple[Event, int]] = Future()

    def finish(outcome: ApplyResult | RpcError) -> None:
        store = replica.machine.v2  # nothing was applied since, so the last event is this write's
        error = outcome if isinstance(outcome, RpcError) else outcome.error
        result.set(error or (store.last_event, store.index))

    replica.requests.propose(Command.V2_WRITE, msgspec.msgpack.encode(request), finish, origin=origin)
    return await result.wait()
