"""Planted bugs in the expiry of auth tokens."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from tercet.core.auth.tokens import SimpleTokens, digest_of
from tercet.core.auth.values import Identity
from tercet.net.client.rpc.client import RpcClient
from tercet.net.server.auth.jwt import JwtTokens

from .mutation import Mutation, replaced


def _never_lacks_token(self: RpcClient, message: str) -> bool:
    return False


def _stream_keeps_expired_token() -> AbstractContextManager[None]:
    return replaced(RpcClient, "lacks_token", _never_lacks_token)


def _use_without_expiry(self: SimpleTokens, letters: str, index: int, now: float) -> str | None:
    name, _ = self._tokens.get((digest_of(letters), index), (None, 0.0))
    return name


def _keep_all(self: SimpleTokens, now: float) -> None:
    """Keep expired tokens."""


@contextmanager
def _idle_token_never_expires() -> Iterator[None]:
    with replaced(SimpleTokens, "use", _use_without_expiry), replaced(SimpleTokens, "sweep", _keep_all):
        yield


def _cache_without_expiry(self: JwtTokens, token: str) -> Identity | None:
    known = self._verified.get(token) or self._verify(token)
    if known is not None:
        self._verified[token] = known
    return known[0] if known is not None else None


def _jwt_expiry_checked_once() -> AbstractContextManager[None]:
    return replaced(JwtTokens, "look_up", _cache_without_expiry)


MUTATIONS = (
    Mutation(
        "stream-keeps-expired-token",
        "etcd 11954, 13413",
        "A reconnecting watch and a lease renewal keep using an expired token.",
        "a watch or a renewal after a pause longer than the token's TTL",
        _stream_keeps_expired_token,
        world="simulated",
    ),
    Mutation(
        "idle-token-never-expires",
        "etcd 6554",
        "An idle simple token never expires.",
        "a token that is used again after its TTL",
        _idle_token_never_expires,
        world="simulated",
    ),
    Mutation(
        "jwt-expiry-checked-once",
        "etcd 8287",
        "A member checks a JWT's expiry only the first time it sees the token.",
        "a JWT that a member has cached for longer than its TTL",
        _jwt_expiry_checked_once,
        world="simulated",
    ),
)
