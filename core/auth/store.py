"""The replicated auth state: users, roles, and whether auth is enabled.

Every change increments the auth revision, so decisions made before a change can be detected as stale. A
rejected operation raises ``RpcError`` and leaves the state unchanged.

The token provider learns about issued and invalidated tokens from ``take_token_events``. Changed rows are
reported to the backend in etcd's encodings.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable
from functools import partial
from struct import Struct as Layout
from struct import error as LayoutError

import msgspec
from google.protobuf.message import DecodeError

from .. import rpc_errors
from ..errors import Corruption
from ..row_key import row_key
from .tokens import CLEAR, TokenEvent
from .values import (
    READ,
    READWRITE,
    ROOT,
    WRITE,
    Permission,
    Role,
    User,
    decode_role,
    decode_user,
    encode_role,
    encode_user,
)  # fmt: skip

#: The backend buckets.
AUTH = "auth"
USERS = "auth_users"
ROLES = "auth_roles"
#: Bucket, key, value.
Row = tuple[str, bytes, bytes]

_ENABLED = b"authEnabled"
_REVISION = b"authRevision"
_NUMBER = Layout(">Q")
_MAX_TOKEN_EVENTS = 100_000


def _discard_change(bucket: str, key: bytes, value: bytes | None) -> None:
    """Discard the change. Used when there is no backend."""


class AuthStore:
    """The auth state of one member. Only applied entries modify it.

    Args:
        record_change: Called with the bucket, key and value of each changed row. None deletes the row.
    """

    def __init__(self, record_change: Callable[[str, bytes, bytes | None], None] = _discard_change) -> None:
        self.enabled = False
        self.revision = 1
        self.users: dict[str, User] = {}
        self.roles: dict[str, Role] = {}
        self._record_change = record_change
        self._coverage: dict[str, tuple[IntervalSet, IntervalSet]] = {}  # user -> (readable, writable)
        # This store may replace another one, so it starts by invalidating all tokens.
        self._token_events: list[TokenEvent] = [CLEAR]

    # ---- queries

    @property
    def active_revision(self) -> int:
        """A value that changes whenever permissions may have changed; 0 while auth is disabled."""
        return self.revision if self.enabled else 0

    def user(self, name: str) -> User:
        """Return the user, or raise USER_NOT_FOUND."""
        user = self.users.get(name)
        if user is None:
            raise rpc_errors.USER_NOT_FOUND.fresh()
        return user

    def role(self, name: str) -> Role:
        """Return the role, or raise ROLE_NOT_FOUND."""
        role = self.roles.get(name)
        if role is None:
            raise rpc_errors.ROLE_NOT_FOUND.fresh()
        return role

    def is_root(self, name: str) -> bool:
        """Return whether the user exists and has the root role."""
        user = self.users.get(name)
        return user is not None and ROOT in user.roles

    def has_role(self, name: str, role: str) -> bool:
        """Return whether the user exists and has the role."""
        user = self.users.get(name)
        return user is not None and role in user.roles

    def permits(self, name: str, key: bytes, range_end: bytes, kind: int) -> bool:
        """Return whether the user may READ or WRITE every key in a range. The root role may do everything.

        Args:
            range_end: As in requests; empty for a single key.
        """
        if self.is_root(name):
            return True
        coverage = self._coverage.get(name)
        if coverage is None:
            user = self.users.get(name)
            if user is None:
                return False
            coverage = self._permitted_keys(user)
            self._coverage[name] = coverage
        return coverage[kind].covers(*interval(key, range_end))  # READ is 0, and WRITE is 1

    def readable(self, name: str) -> list[tuple[bytes, bytes | None]]:
        """Return the sorted, disjoint intervals that the user may read. An end of None is unbounded."""
        return self._permitted_intervals(name, READ)

    def writable(self, name: str) -> list[tuple[bytes, bytes | None]]:
        """Like ``readable``, for the intervals that the user may write."""
        return self._permitted_intervals(name, WRITE)

    def _permitted_intervals(self, name: str, kind: int) -> list[tuple[bytes, bytes | None]]:
        if not self.enabled or self.is_root(name):
            return [(b"", None)]
        user = self.users.get(name)
        return [] if user is None else self._permitted_keys(user)[kind].intervals()

    def _permitted_keys(self, user: User) -> tuple[IntervalSet, IntervalSet]:
        """Return the keys that the user's roles may read, and those that they may write."""
        readable = []
        writable = []
        for role in user.roles:
            if role not in self.roles:  # the root role need not exist
                continue
            for permission in self.roles[role].permissions:
                keys = interval(permission.key, permission.range_end)
                if permission.kind in (READ, READWRITE):
                    readable.append(keys)
                if permission.kind in (WRITE, READWRITE):
                    writable.append(keys)
        return IntervalSet(readable), IntervalSet(writable)

    # ---- enabling and disabling

    def enable(self) -> None:
        """Enable auth. Requires a user named root that has the root role."""
        if self.enabled:
            return
        if ROOT not in self.users:
            raise rpc_errors.ROOT_USER_MISSING.fresh()
        if not self.is_root(ROOT):
            raise rpc_errors.ROOT_ROLE_MISSING.fresh()
        self.enabled = True
        self._record_enabled()

    def disable(self) -> None:
        """Disable auth and invalidate all tokens."""
        if not self.enabled:
            return
        self.enabled = False
        self._record_enabled()
        self._increment_revision()
        self._emit_token_event(CLEAR)

    def authenticate(self, name: str, revision: int, digest: bytes, index: int) -> None:
        """Issue a token. The proposing member has verified the password at ``revision``.

        Args:
            digest: The hash of the token's secret; empty if members do not store the token.
            index: The entry's log index, which is part of the token.
        """
        if not self.enabled:
            raise rpc_errors.AUTH_NOT_ENABLED.fresh()
        if revision != self.revision:
            raise rpc_errors.AUTH_OLD_REVISION.fresh()
        user = self.users.get(name)
        if user is None or user.no_password:
            raise rpc_errors.AUTH_FAILED.fresh()
        if digest:
            self._emit_token_event(TokenEvent(name, digest, index))

    def log_out(self, digest: bytes, index: int) -> None:
        """Revoke the token that ``authenticate`` has issued with these arguments, if there is one."""
        self._emit_token_event(TokenEvent("", digest, index, is_logout=True))

    # ---- users

    def add_user(self, name: str, password: bytes, *, no_password: bool) -> None:
        """Add a user. ``password`` is the hash, and is ignored if ``no_password`` is set."""
        if not name:
            raise rpc_errors.USER_EMPTY.fresh()
        if name in self.users:
            raise rpc_errors.USER_EXISTS.fresh()
        self._put_user(User(name, b"" if no_password else password, (), no_password))
        self._increment_revision()

    def delete_user(self, name: str) -> None:
        """Delete a user and invalidate their tokens. Root cannot be deleted while auth is enabled."""
        if self.enabled and name == ROOT:
            raise rpc_errors.INVALID_AUTH_MANAGEMENT.fresh()
        self.user(name)  # raises if the user does not exist
        del self.users[name]
        self._coverage.pop(name, None)
        self._record_change(USERS, row_key(name), None)
        self._increment_revision()
        self._emit_token_event(TokenEvent(name))

    def change_password(self, name: str, password: bytes) -> None:
        """Set the password hash, unless the user has ``no_password``, and invalidate the user's tokens."""
        user = self.user(name)
        if not user.no_password:
            user = msgspec.structs.replace(user, password=password)
        self._put_user(user)
        self._increment_revision()
        self._emit_token_event(TokenEvent(name))

    def grant_role(self, name: str, role: str) -> None:
        """Grant a role. This is idempotent. The root role need not exist."""
        user = self.user(name)
        if role != ROOT:
            self.role(role)  # raises if the role does not exist
        if role in user.roles:
            return
        self._put_user(msgspec.structs.replace(user, roles=tuple(sorted((*user.roles, role)))))
        self._increment_revision()

    def revoke_role(self, name: str, role: str) -> None:
        """Revoke a role. The root user cannot lose the root role while auth is enabled."""
        if self.enabled and name == ROOT and role == ROOT:
            raise rpc_errors.INVALID_AUTH_MANAGEMENT.fresh()
        user = self.user(name)
        if role not in user.roles:
            raise rpc_errors.ROLE_NOT_GRANTED.fresh()
        self._put_user(_without_role(user, role))
        self._increment_revision()

    # ---- roles

    def add_role(self, name: str) -> None:
        """Add a role without permissions."""
        if not name:
            raise rpc_errors.ROLE_EMPTY.fresh()
        if name in self.roles:
            raise rpc_errors.ROLE_EXISTS.fresh()
        self._put_role(Role(name))
        self._increment_revision()

    def delete_role(self, name: str) -> None:
        """Delete a role and revoke it from all users. Root cannot be deleted while auth is enabled."""
        if self.enabled and name == ROOT:
            raise rpc_errors.INVALID_AUTH_MANAGEMENT.fresh()
        self.role(name)  # raises if the role does not exist
        del self.roles[name]
        self._coverage.clear()
        self._record_change(ROLES, row_key(name), None)
        for user in list(self.users.values()):
            if name in user.roles:
                self._put_user(_without_role(user, name))
        self._increment_revision()

    def grant_permission(self, name: str, permission: Permission) -> None:
        """Grant a permission, replacing an existing one for the same range."""
        role = self.role(name)
        kept_permissions = _other_permissions(role, permission.key, permission.range_end)
        permissions = tuple(sorted((*kept_permissions, permission), key=lambda grant: grant.key))
        self._put_role(Role(name, permissions))
        self._increment_revision()

    def revoke_permission(self, name: str, key: bytes, range_end: bytes) -> None:
        """Revoke a permission. The range must match a granted one exactly."""
        role = self.role(name)
        kept_permissions = _other_permissions(role, key, range_end)
        if len(kept_permissions) == len(role.permissions):
            raise rpc_errors.PERMISSION_NOT_GRANTED.fresh()
        self._put_role(Role(name, kept_permissions))
        self._increment_revision()

    # ---- token events and persistence

    def take_token_events(self) -> list[TokenEvent]:
        """Return the token events since the last call, in order."""
        events = self._token_events
        self._token_events = []
        return events

    @property
    def has_token_events(self) -> bool:
        return bool(self._token_events)

    def rows(self) -> list[Row]:
        """Return the whole state as rows. Equal states produce equal rows."""
        rows: list[Row] = [
            (AUTH, _ENABLED, b"\1" if self.enabled else b"\0"),
            (AUTH, _REVISION, _NUMBER.pack(self.revision)),
        ]
        rows += [(ROLES, row_key(name), encode_role(self.roles[name])) for name in sorted(self.roles)]
        rows += [(USERS, row_key(name), encode_user(self.users[name])) for name in sorted(self.users)]
        return rows

    def loaders(self) -> dict[str, Callable[[bytes, bytes], None]]:
        """Return the row loader of each bucket. Use them only on a new store.

        A loader raises ``Corruption`` if a row cannot be decoded.
        """
        return {bucket: partial(self._load, bucket) for bucket in (AUTH, ROLES, USERS)}

    def _load(self, bucket: str, key: bytes, value: bytes) -> None:
        """Load one backend row: a user, a role, or a setting in ``AUTH``. Unknown settings are ignored."""
        try:
            if bucket == USERS:
                user = decode_user(value)
                self.users[user.name] = user
            elif bucket == ROLES:
                role = decode_role(value)
                self.roles[role.name] = role
            elif key == _ENABLED:
                self.enabled = value == b"\1"
            elif key == _REVISION:
                self.revision = max(1, _NUMBER.unpack(value)[0])
        except (ValueError, DecodeError, LayoutError) as error:
            raise Corruption(f"bucket {bucket}, key {key!r}: {error}") from error

    # ---- changes

    def _put_user(self, user: User) -> None:
        self.users[user.name] = user
        self._coverage.pop(user.name, None)
        self._record_change(USERS, row_key(user.name), encode_user(user))

    def _put_role(self, role: Role) -> None:
        self.roles[role.name] = role
        self._coverage.clear()
        self._record_change(ROLES, row_key(role.name), encode_role(role))

    def _record_enabled(self) -> None:
        self._record_change(AUTH, _ENABLED, b"\1" if self.enabled else b"\0")

    def _increment_revision(self) -> None:
        self.revision += 1
        self._record_change(AUTH, _REVISION, _NUMBER.pack(self.revision))

    def _emit_token_event(self, event: TokenEvent) -> None:
        """Queue an event for ``take_token_events``."""
        if len(self._token_events) >= _MAX_TOKEN_EVENTS:
            # No consumer takes the events. Invalidating all tokens is always a safe substitute for them.
            self._token_events = [CLEAR]
        self._token_events.append(event)


def _other_permissions(role: Role, key: bytes, range_end: bytes) -> tuple[Permission, ...]:
    """Return the role's permissions, except those for exactly this range."""
    return tuple(grant for grant in role.permissions if (grant.key, grant.range_end) != (key, range_end))


def _without_role(user: User, role: str) -> User:
    return msgspec.structs.replace(user, roles=tuple(name for name in user.roles if name != role))


# The set of keys that a list of permissions covers.
#
# Permissions are half-open key intervals. Overlapping and adjacent intervals are merged, so a range request
# is allowed if one merged interval contains it, even if that interval comes from several grants.

#: Start and exclusive end; None means unbounded.
Interval = tuple[bytes, "bytes | None"]


def interval(key: bytes, range_end: bytes) -> Interval:
    """Convert etcd's ``key`` and ``range_end`` to an interval, which may be empty."""
    if not range_end:
        return key, key + b"\0"
    return key, (None if range_end == b"\0" else range_end)


class IntervalSet:
    """An immutable union of intervals."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, intervals: Iterable[Interval]) -> None:
        """Merge the intervals that overlap or touch, and drop the empty ones."""
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        for start, end in sorted(intervals, key=lambda bounds: bounds[0]):
            if end is not None and end <= start:
                continue
            if self._starts and _reaches(self._ends[-1], start):
                self._ends[-1] = _later(self._ends[-1], end)
            else:
                self._starts.append(start)
                self._ends.append(end)

    def intervals(self) -> list[tuple[bytes, bytes | None]]:
        """Return the merged intervals in order."""
        return list(zip(self._starts, self._ends, strict=True))

    def covers(self, start: bytes, end: bytes | None) -> bool:
        """Return whether one merged interval starts at or before ``start`` and ends at or after ``end``."""
        position = bisect_right(self._starts, start) - 1
        if position < 0:
            return False
        interval_end = self._ends[position]
        return interval_end is None or (end is not None and end <= interval_end)


def _reaches(end: bytes | None, start: bytes) -> bool:
    """Return whether an interval with this ``end`` (None: unbounded) overlaps or touches ``start``."""
    return end is None or start <= end


def _later(end: bytes | None, other_end: bytes | None) -> bytes | None:
    """Return the greater of two interval ends. None is unbounded."""
    return None if end is None or other_end is None else max(end, other_end)
