"""Describe the use of tokens on each member, and what the members allow their users."""

from __future__ import annotations

import json
from base64 import urlsafe_b64decode
from typing import Final

from tercet.core.auth.store import AuthStore
from tercet.core.auth.tokens import digest_of, split_token
from tercet.core.auth.values import READ, Identity
from tercet.net.server.auth.jwt import JwtTokens
from tercet.net.server.auth.tokens import SimpleProvider

from ...common.objects import Component, ObjectId
from .describers import Area, DecisionLog, Description, listed, notable_if, relative_time

_AUTH: Final = Area(Component.AUTH)
AREAS: Final = (_AUTH,)
#: A member looks a token up several times for one request. An equal result within this time gets no line.
_SAME_USE_SECONDS: Final = 0.1


def _seconds_left(log: DecisionLog, provider: SimpleProvider | JwtTokens, token: str) -> float | None:
    """Return how long a token is valid by this member's clock, or None if it has no record of that."""
    if isinstance(provider, JwtTokens):
        try:
            _header, claims, _signature = token.split(".")
            claims_json = urlsafe_b64decode(claims + "==")  # a JWT omits the padding
            return float(json.loads(claims_json)["exp"]) - log.clock.wall()
        except (ValueError, LookupError, TypeError):  # a client has made it up
            return None
    secret, index = split_token(token) or ("", 0)
    entry = provider._tokens._tokens.get((digest_of(secret), index))
    if entry is None:
        return None
    _user_name, expires_at = entry
    return expires_at - log.clock.monotonic()


@_AUTH.describes(SimpleProvider, "look_up")
@_AUTH.describes(JwtTokens, "look_up")
def _use(log: DecisionLog, provider: SimpleProvider | JwtTokens, token: str) -> Description:
    """Describe whether a member accepts a token, unless it has just had the same result for it."""
    seconds_left = _seconds_left(log, provider, token)
    outcome = yield
    user: Identity | None = outcome.value
    now = log.clock.monotonic()
    is_expired = seconds_left is not None and seconds_left <= 0
    last_use = log.memory.get(("token use", token))
    log.memory["token use", token] = now
    is_repeated = last_use is not None and now - last_use < _SAME_USE_SECONDS
    has_new_result = log.has_changed(("token result", token), (user, is_expired))
    if has_new_result or not is_repeated:
        idle_seconds = None if last_use is None else now - last_use
        _add_token_use(log, ObjectId.token(token), user, seconds_left, idle_seconds)


def _add_token_use(
    log: DecisionLog,
    token: ObjectId,
    user: Identity | None,
    seconds_left: float | None,
    idle_seconds: float | None,
) -> None:
    """Add the line on one use of a token.

    Args:
        user: The identity that the member has derived from the token, or None if it has rejected it.
        seconds_left: Until the token expires; negative afterward. None if the member has no record of it.
        idle_seconds: Since its previous use on this member. None if this is the first.
    """
    is_accepted = user is not None
    pattern = "accepts {}{}, {}" if is_accepted else "rejects {}{}, {}"
    objects = [token]
    identity = ""
    if user is not None:
        objects.append(ObjectId.user(user.name))
        identity = f" as user {user.name} of auth revision {user.revision}"
    idle = "its first use here" if idle_seconds is None else f"{idle_seconds:.3f} s after its last use here"
    if seconds_left is None:
        log.add(pattern, token, identity, idle, about=objects)
        return
    is_expired = seconds_left <= 0
    pattern += "; it expired {}" if is_expired else "; it was to expire {}"
    # It is notable if the member accepts an expired token, or rejects one that has time left.
    importance = notable_if(is_expired == is_accepted)
    log.add(pattern, token, identity, idle, relative_time(seconds_left), about=objects, importance=importance)


@_AUTH.describes(AuthStore, "permits")
def _permission(
    log: DecisionLog, auth: AuthStore, name: str, key: bytes, range_end: bytes, kind: int
) -> Description:
    """Describe a new result of a permission check on a range of keys, unless it admits a root user."""
    is_of_checker = (key, range_end) == (b"\0", b"")  # ``checkers.state_dump`` fills the cache that way
    if is_of_checker or not log.is_live("auth", auth):
        return
    outcome = yield
    roles = auth.users[name].roles if name in auth.users else ()
    is_single_key = range_end == key + b"\0"
    keys = ObjectId.key(key, b"" if is_single_key else range_end)
    is_root = outcome.value and "root" in roles
    if not is_root and log.has_changed(("permission", name, keys, kind), (outcome.value, auth.revision)):
        verb = "allows" if outcome.value else "forbids"
        access = "read" if kind == READ else "write"
        log.add(
            verb + " user {} (roles: {}) to " + access + " {}, at auth revision {}",
            name,
            listed(roles),
            keys,
            auth.revision,
            about=[ObjectId.user(name), *map(ObjectId.role, roles), keys],
        )
