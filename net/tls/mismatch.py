"""Name the cause of a failed connection if the two sides disagree about the secret, on each of the sides."""

from __future__ import annotations

import ssl
from typing import Final

#: The first byte of a TLS connection.
HANDSHAKE_RECORD: Final = b"\x16"
#: Why a member without TLS has rejected a connection that began with ``HANDSHAKE_RECORD``.
UNEXPECTED_TLS: Final = (
    "it uses TLS, so it may have a secret, but this member has none: give both the same TERCET_SECRET, or "
    "neither"
)
#: Why a server may have closed a plaintext connection without a response.
MAY_REQUIRE_SECRET: Final = (
    "it may require a secret (TERCET_SECRET) or certificates, or serve only the user who runs it"
)

_SAME_SECRET: Final = "give both sides the same TERCET_SECRET"
_ROTATION: Final = f"{_SAME_SECRET}, or finish the previous step of its rotation everywhere"
_OR_RENEW: Final = f"{_ROTATION}. Export a client's certificate again after a rotation"
_OR_NEITHER: Final = f"{_SAME_SECRET}, or unset it here (secret=False in Python)"
_OR_EXPORT: Final = f"{_SAME_SECRET}, or export a certificate with 'tercet certs --from-secret'"
#: OpenSSL's reasons for bytes that are no TLS record.
_NOT_TLS: Final = frozenset({
    "WRONG_VERSION_NUMBER", "HTTP_REQUEST", "HTTPS_PROXY_REQUEST", "RECORD_LAYER_FAILURE",
    "PACKET_LENGTH_TOO_LONG",
})  # fmt: skip
#: The alerts with which the other side rejects the issuer of a certificate. Go sends the last one.
_DISTRUST: Final = frozenset({
    "TLSV1_ALERT_UNKNOWN_CA", "TLSV1_ALERT_DECRYPT_ERROR", "SSLV3_ALERT_BAD_CERTIFICATE",
})  # fmt: skip
_EXPIRED: Final = 10  # X509_V_ERR_CERT_HAS_EXPIRED


class SecretMismatch(ConnectionAbortedError):
    """The server has another secret than the dialer, or none. The message has the remedy."""


def dial_error(problem: OSError) -> OSError:
    """Return what a dialer with a secret raises for an error of its TLS handshake."""
    if isinstance(problem, ssl.SSLCertVerificationError):
        return SecretMismatch(f"it has another secret, or certificates instead of one: {_ROTATION}")
    if _reason(problem) in _NOT_TLS:
        return SecretMismatch(f"it has no secret, but this side has one: {_OR_NEITHER}")
    # A peer port without TLS only closes the connection. So does a member that is just stopping.
    is_closed = isinstance(problem, ssl.SSLEOFError | ConnectionResetError)
    if is_closed or _reason(problem) == "UNEXPECTED_EOF_WHILE_READING":
        return SecretMismatch(
            f"it closed the TLS handshake, so it is stopping, or has no secret: {_OR_NEITHER}"
        )
    return read_error(problem)


def read_error(problem: OSError) -> OSError:
    """Like ``dial_error``, for a read. With TLS 1.3, a server rejects a client only after the handshake."""
    if _reason(problem) in _DISTRUST:
        return SecretMismatch(f"it has another secret than the first one here: {_ROTATION}")
    return problem


def rejection_reason(problem: Exception, *, is_plaintext: bool) -> str:
    """Return why a member with a secret has rejected a connection; "" if the secret is not the cause."""
    if is_plaintext or _reason(problem) == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return f"it has no secret, but this member has one: {_OR_EXPORT}"
    if isinstance(problem, ssl.SSLCertVerificationError):
        if problem.verify_code == _EXPIRED:
            return "its exported certificate has expired: run 'tercet certs --from-secret' with --renew"
        return f"it has another secret than this member, or a certificate that is not valid here: {_OR_RENEW}"
    if _reason(problem) in _DISTRUST:
        return f"it has another secret than this member, or trusts another CA: {_OR_RENEW}"
    return ""


def _reason(problem: Exception) -> str | None:
    return getattr(problem, "reason", None) if isinstance(problem, ssl.SSLError) else None
