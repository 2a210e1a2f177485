"""Signed tokens: ``--auth-token jwt,sign-method=RS256,pub-key=F,priv-key=F,ttl=5m``.

A JSON Web Token carries the user and the auth revision. Members therefore store nothing, and any change to
users or roles invalidates all tokens. A member with only a public key verifies tokens but cannot issue them.

Source: RFC 7519; the options and claims are etcd's.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, TypeGuard

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509 import load_pem_x509_certificate

from tercet.core.auth.values import Identity
from tercet.core.rpc_errors import RpcRejected, Status

from ...config.goflags.go_format import parse_duration
from ...tls.pem import blocks_in, described, private_key_in

_TTL_SECONDS: Final = 300.0  # Fixed: etcd's default, which the option ttl changes.
_OPTION_NAMES = ("sign-method", "pub-key", "priv-key", "ttl")
_FAMILIES: Final[Mapping[str, tuple[type, ...]]] = {
    "RS": (rsa.RSAPublicKey, rsa.RSAPrivateKey),
    "PS": (rsa.RSAPublicKey, rsa.RSAPrivateKey),
    "ES": (ec.EllipticCurvePublicKey, ec.EllipticCurvePrivateKey),
    "Ed": (ed25519.Ed25519PublicKey, ed25519.Ed25519PrivateKey),
}
_METHODS: Final = (
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA", "HS256",
    "HS384", "HS512",
)  # fmt: skip
_CURVES: Final[Mapping[str, str]] = {"ES256": "secp256r1", "ES384": "secp384r1", "ES512": "secp521r1"}
_VERIFY_ONLY = RpcRejected(Status.UNKNOWN, "auth: token signing attempted with verify-only key")
_UNCHECKED = ("exp", "aud", "iss", "iat", "nbf", "sub", "jti")  # exp is checked against the world's clock
_DECODE_OPTIONS: Any = {f"verify_{claim}": False for claim in _UNCHECKED}
_CACHE_MAX = 1000


class _VerifiedToken(NamedTuple):
    identity: Identity
    expires_at: float  # Unix time in seconds


class JwtTokens:
    """Signs and verifies the tokens of one member."""

    def __init__(
        self, options: Mapping[str, str], read: Callable[[str], bytes], wall: Callable[[], float]
    ) -> None:
        """Validate the options and load the keys.

        Args:
            options: sign-method; pub-key and priv-key (file names); ttl (a duration such as 5m).
            read: returns a file's bytes.
            wall: returns Unix time in seconds.

        Raises:
            ValueError: an option is invalid, a key is missing, or the keys do not match.
            OSError: a key cannot be read.
        """
        for name in options:
            if name not in _OPTION_NAMES:
                raise ValueError(f"auth: invalid auth options: unknown option {name!r}")
        self._method = options.get("sign-method", "")
        if self._method not in _METHODS:
            raise ValueError("auth: invalid auth signature method")
        self._ttl = parse_duration(options["ttl"]) if options.get("ttl") else _TTL_SECONDS
        public_path = options.get("pub-key", "")
        private_path = options.get("priv-key", "")
        verification_key, signing_key = _load_keys(self._method, public_path, private_path, read)
        self._verification_key = _bind(verification_key, self._method)
        self._signing_key = None if signing_key is None else _bind(signing_key, self._method)
        self._wall_clock = wall
        self._verified: dict[str, _VerifiedToken] = {}

    def generate_secret(self) -> tuple[str, bytes]:
        """Return empty values: signed tokens need no random secret."""
        return "", b""

    def issue(self, secret: str, index: str, name: str, revision: int) -> str:
        """Sign a token for a user at an auth revision. Raises ``RpcError`` without a private key."""
        self.require_signing()
        assert self._signing_key is not None
        claims = {"username": name, "revision": revision, "exp": int(self._wall_clock() + self._ttl)}
        return jwt.encode(claims, self._signing_key, algorithm=self._method)

    def require_signing(self) -> None:
        """Raise ``RpcError`` if this member cannot issue tokens."""
        if self._signing_key is None:
            raise _VERIFY_ONLY.fresh()

    def index_of(self, token: str) -> int:
        """Return 0: signed tokens are self-contained."""
        return 0

    def sweep(self) -> None:
        """Do nothing: the only state is a bounded verification cache."""

    def look_up(self, token: str) -> Identity | None:
        """Return the token's identity; None if it is invalid or expired."""
        verified = self._verified.get(token)
        if verified is None:
            verified = self._verify(token)
            if verified is None:
                return None
            if len(self._verified) >= _CACHE_MAX:
                self._verified.clear()
            self._verified[token] = verified
        if verified.expires_at <= self._wall_clock():
            self._verified.pop(token, None)
            return None
        return verified.identity

    def owner(self, token: str) -> str:
        """Return the user of a token that has been verified, or ""."""
        if token not in self._verified:
            return ""
        return self._verified[token].identity.name

    def _verify(self, token: str) -> _VerifiedToken | None:
        """Verify a token's signature and claims, but not its expiry. Return None if it is invalid."""
        try:
            claims = jwt.decode(
                token, self._verification_key, algorithms=[self._method], options=_DECODE_OPTIONS
            )
        except (jwt.PyJWTError, ValueError):
            return None
        name = claims.get("username")
        revision = claims.get("revision")
        expires_at = claims.get("exp")
        if not isinstance(name, str) or not _is_number(revision) or not _is_number(expires_at):
            return None
        # An identity with revision 0 would count as an anonymous caller.
        if not 0 < revision < 1 << 64:
            return None
        return _VerifiedToken(Identity(name, int(revision)), float(expires_at))


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and math.isfinite(value)


def _bind(key: Any, method: str) -> jwt.PyJWK:
    """Return a key that PyJWT uses only with ``method``. PyJWT 2.16 deprecates keys that lack a method."""
    return jwt.PyJWK(jwt.get_algorithm_by_name(method).to_jwk(key, as_dict=True), method)


def _load_keys(
    method: str, public_path: str, private_path: str, read: Callable[[str], bytes]
) -> tuple[Any, Any]:
    """Return the verification key and the signing key, which may be None."""
    if method.startswith("HS"):  # HMAC: one secret serves both purposes
        if not private_path:
            raise ValueError("auth: missing key data")
        secret = read(private_path)
        if not secret:
            raise ValueError(f"auth: missing key data ({private_path} is empty)")
        return secret, secret
    if not public_path and not private_path:
        raise ValueError("auth: missing key data")
    signing_key = _load_private_key(read(private_path), private_path) if private_path else None
    verification_key = _load_public_key(read(public_path), public_path) if public_path else None
    if signing_key is not None:
        derived = signing_key.public_key()
        if verification_key is not None and _der_of(derived) != _der_of(verification_key):
            raise ValueError(f"auth: public and private keys don't match ({public_path}, {private_path})")
        verification_key = derived
    _check_key_type(method, verification_key, private_path or public_path)
    return verification_key, signing_key


def _check_key_type(method: str, verification_key: object, path: str) -> None:
    """Raise ``ValueError`` unless the key has the algorithm and the curve that the method needs."""
    if not isinstance(verification_key, _FAMILIES[method[:2]]):
        raise ValueError(f"auth: the key type does not match {method} ({path})")
    if isinstance(verification_key, ec.EllipticCurvePublicKey):
        curve = verification_key.curve.name
        if curve != _CURVES[method]:
            raise ValueError(f"auth: {method} needs the curve {_CURVES[method]}, {path} has {curve}")


def _load_private_key(data: bytes, path: str) -> Any:
    key = private_key_in(data, path)
    try:
        return serialization.load_pem_private_key(key, None)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise ValueError(f"auth: the private key in {path} cannot be read: {error}") from None


def _load_public_key(data: bytes, path: str) -> Any:
    """Return the first public key of a PEM file, which may be that of a certificate."""
    for block in blocks_in(data, path):
        try:
            if block.kind == "CERTIFICATE":
                return load_pem_x509_certificate(block.encode()).public_key()
            if block.kind.endswith("PUBLIC KEY"):
                return serialization.load_pem_public_key(block.encode())
        except (ValueError, UnsupportedAlgorithm) as error:
            raise ValueError(f"auth: the public key in {path} cannot be read: {error}") from None
    raise ValueError(f"auth: no public key found in {described(data, path)}")


def _der_of(key: Any) -> bytes:
    data: bytes = key.public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return data
