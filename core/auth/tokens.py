"""Simple tokens: a random secret, a dot, and the index of the log entry that issued the token.

Every member applies that entry, so every member knows every token. The log contains only a digest of the
secret, so a log, trace or snapshot cannot be used to log in. A token expires a fixed time after its last use,
by each member's own clock, at a logout, or when its user's password changes.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256

import msgspec

#: The length of a token's secret, in characters from A-Z and a-z.
SECRET_LENGTH = 16
_DIGITS_MAX = 20


class TokenEvent(msgspec.Struct, frozen=True, array_like=True):
    """A token was issued or revoked, a user's tokens were invalidated, or (with an empty name) all were."""

    name: str
    digest: bytes = b""  # empty: invalidate the user's tokens
    index: int = 0
    is_logout: bool = False  # revoke the token with this digest and index; the name is unused


#: Invalidates all tokens.
CLEAR = TokenEvent("")


def digest_of(secret: str) -> bytes:
    """Return the stored digest of a token's secret. It needs no salt: the secret has 91 bits of entropy."""
    return sha256(secret.encode()).digest()


def split_token(token: str) -> tuple[str, int] | None:
    """Return a token's secret and index, or None if it is not a simple token."""
    secret, dot, digits = token.partition(".")
    is_number = digits.isascii() and digits.isdigit() and len(digits) <= _DIGITS_MAX
    if not dot or not is_number:
        return None
    index = int(digits)
    return (secret, index) if index < 1 << 64 else None


class SimpleTokens:
    """The valid tokens. ``lifetime`` is the TTL since the last use. Times are monotonic seconds."""

    def __init__(self, lifetime: float) -> None:
        self._lifetime = lifetime
        self._tokens: dict[tuple[bytes, int], tuple[str, float]] = {}  # digest, index -> user, expiry
        self._token_keys_by_user: dict[str, dict[tuple[bytes, int], None]] = {}

    def __len__(self) -> int:
        return len(self._tokens)

    def apply_events(self, events: Iterable[TokenEvent], now: float) -> None:
        """Apply token events from the auth store."""
        for event in events:
            if event.is_logout:
                key = (event.digest, event.index)
                if key in self._tokens:  # it may have expired on this member
                    self._drop(key)
            elif not event.name:  # all tokens are invalid
                self._tokens.clear()
                self._token_keys_by_user.clear()
            elif not event.digest:  # the user's tokens are invalid
                for key in self._token_keys_by_user.pop(event.name, {}):
                    del self._tokens[key]
            else:  # a token was issued
                key = (event.digest, event.index)
                self._tokens[key] = (event.name, now + self._lifetime)
                self._token_keys_by_user.setdefault(event.name, {})[key] = None

    def use(self, secret: str, index: int, now: float) -> str | None:
        """Return the token's user and reset its TTL, or return None if it is unknown or expired."""
        key = (digest_of(secret), index)
        entry = self._tokens.get(key)
        if entry is None:
            return None
        name, expires_at = entry
        if expires_at <= now:
            self._drop(key)
            return None
        self._tokens[key] = (name, now + self._lifetime)
        return name

    def owner(self, secret: str, index: int) -> str:
        """Return the token's user, or "" if it is unknown. This neither checks nor resets its TTL."""
        entry = self._tokens.get((digest_of(secret), index))
        return entry[0] if entry is not None else ""

    def sweep(self, now: float) -> None:
        """Remove expired tokens."""
        expired = [key for key, (_, expires_at) in self._tokens.items() if expires_at <= now]
        for key in expired:
            self._drop(key)

    def _drop(self, key: tuple[bytes, int]) -> None:
        name, _ = self._tokens.pop(key)
        user_tokens = self._token_keys_by_user[name]
        del user_tokens[key]
        if not user_tokens:
            del self._token_keys_by_user[name]
