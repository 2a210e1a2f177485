"""Token providers: simple tokens, which are replicated through the log, and signed tokens.

A simple token contains the index of the entry that issued it. A member must have applied that index
(``index_of``) before ``look_up`` can recognize the token.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from tercet.core import rpc_errors
from tercet.core.auth.store import AuthStore
from tercet.core.auth.tokens import SECRET_LENGTH, SimpleTokens, digest_of, split_token
from tercet.core.auth.values import Identity
from tercet.net.common.user_input import split_list

from ...world import World

#: The interval for removing expired tokens.
SWEEP_SECONDS = 1.0

_ALPHABET = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"


class TokenProvider(Protocol):
    """The interface of both token types."""

    def require_signing(self) -> None:
        """Raise ``RpcError`` if this member cannot issue tokens."""

    def generate_secret(self) -> tuple[str, bytes]:
        """Generate a token secret and its digest for the log. Both are empty for signed tokens."""

    def issue(self, secret: str, index: str, name: str, revision: int) -> str:
        """Return the token that the entry at ``index`` issued to a user at an auth revision."""

    def index_of(self, token: str) -> int:
        """Return the applied index required to validate the token; 0 for any."""

    def look_up(self, token: str) -> Identity | None:
        """Return the token's identity; None if it is invalid or expired."""

    def owner(self, token: str) -> str:
        """Return the user of a token that ``look_up`` has accepted, or "". It has no side effects."""

    def sweep(self) -> None:
        """Remove expired tokens. Call this periodically."""


class SimpleProvider:
    """Simple tokens. ``auth`` returns the current store, which a snapshot may replace."""

    def __init__(self, world: World, auth: Callable[[], AuthStore], lifetime: float) -> None:
        self._clock = world.clock
        self._rng = world.rng.stream("secret/auth-tokens")
        self._auth = auth
        self._tokens = SimpleTokens(lifetime)

    def require_signing(self) -> None:
        """Do nothing: every member can issue simple tokens."""

    def generate_secret(self) -> tuple[str, bytes]:
        secret = "".join(self._rng.choice(_ALPHABET) for _ in range(SECRET_LENGTH))
        return secret, digest_of(secret)

    def issue(self, secret: str, index: str, name: str, revision: int) -> str:
        return f"{secret}.{index}"

    def index_of(self, token: str) -> int:
        _secret, index = split_token(token) or ("", 0)
        return index

    def look_up(self, token: str) -> Identity | None:
        """Return the token's identity and extend its life; None if it is invalid or expired."""
        auth = self._auth()
        now = self._clock.monotonic()
        if auth.has_token_events:
            self._tokens.apply_events(auth.take_token_events(), now)
        parts = split_token(token)
        name = self._tokens.use(*parts, now) if parts is not None else None
        return Identity(name, auth.revision) if name is not None else None

    def owner(self, token: str) -> str:
        parts = split_token(token)
        return self._tokens.owner(*parts) if parts is not None else ""

    def sweep(self) -> None:
        auth = self._auth()
        now = self._clock.monotonic()
        if auth.has_token_events:
            self._tokens.apply_events(auth.take_token_events(), now)
        if len(self._tokens):
            self._tokens.sweep(now)


class NoTokens(SimpleProvider):
    """Issues and accepts no tokens, so that users can authenticate only with client certificates."""

    def require_signing(self) -> None:
        """Reject every login."""
        raise rpc_errors.AUTH_FAILED.fresh()

    def look_up(self, token: str) -> Identity | None:
        return None


def open_tokens(world: World, auth: Callable[[], AuthStore], option: str, ttl: float) -> TokenProvider:
    """Return the provider that ``--auth-token`` selects.

    Args:
        option: ``simple``, ``jwt`` with its options, or empty for no tokens.
        ttl: the idle lifetime of a simple token in seconds.

    Raises:
        ValueError: the option or a key is invalid.
        OSError: a key cannot be read.
    """
    kind, options = parse_options(option)
    if kind == "simple":
        return SimpleProvider(world, auth, ttl)
    if not kind:
        return NoTokens(world, auth, ttl)
    if kind == "jwt":
        from .jwt import JwtTokens  # lazy: imports cryptography

        return JwtTokens(options, world.disk.read, world.clock.wall)
    raise ValueError(f"auth: invalid auth options: unknown token kind {kind!r}")


def parse_options(text: str) -> tuple[str, dict[str, str]]:
    """Return the token type and options of a value such as ``jwt,ttl=5m``. Raises ``ValueError``."""
    kind, *pairs = split_list(text) or ("",)
    options: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or "=" in value or name in options:
            raise ValueError(f"auth: invalid auth options: write {name!r} once, as NAME=VALUE")
        options[name] = value
    return kind, options
