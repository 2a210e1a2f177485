"""Load certificates and keys from memory, although Python's ``ssl`` accepts only file paths.

The data passes through an anonymous memfd, or a temporary file where memfd is unavailable. Callers therefore
need no real file system, and a simulated disk can hold certificates.
"""

from __future__ import annotations

import ssl
from typing import Final

from ..common.portable import private_file
from .settings import TlsError

#: OpenSSL has one slot for each type of key, so a key of another type finds no certificate.
_OTHER_KEY_TYPE: Final = ("NO_CERTIFICATE_ASSIGNED", "KEY_TYPE_MISMATCH", "UNKNOWN_CERTIFICATE_TYPE")
_WEAKNESSES_BY_REASON: Final = {
    "EE_KEY_TOO_SMALL": "its key is too short; RSA needs 2048 bits",
    "CA_KEY_TOO_SMALL": "the key of its CA is too short; RSA needs 2048 bits",
    "CA_MD_TOO_WEAK": "it is signed with a weak hash, such as SHA-1",
}


def load_chain(context: ssl.SSLContext, certificate: bytes, key: bytes) -> None:
    """Load a chain and its private key, as ``net.tls.pem`` returns them. Raises ``ssl.SSLError``."""
    with private_file(certificate + key) as path:
        context.load_cert_chain(path, password="")  # without one, OpenSSL would prompt on the terminal


def chain_error(problem: ssl.SSLError, certificate: bytes, cert_file: str, key_file: str) -> TlsError:
    """Return the error that explains why ``load_chain`` has failed for these files."""
    mismatch = f"{key_file} is not the key of {cert_file}"
    if certificate.count(b"-----BEGIN") > 1:
        mismatch += ", or the certificate of that key is not the first in the file"
    if problem.reason == "KEY_VALUES_MISMATCH":
        return TlsError(f"tls: private key does not match public key ({mismatch})")
    if problem.reason in _OTHER_KEY_TYPE:
        return TlsError(f"tls: private key type does not match public key type ({mismatch})")
    if problem.reason in _WEAKNESSES_BY_REASON:
        return TlsError(f"tls: cannot use {cert_file}: {_WEAKNESSES_BY_REASON[problem.reason]}")
    # OpenSSL reports "PEM lib" for both files, so try the certificates alone.
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificate.decode())
    except ssl.SSLError:
        return TlsError(f"tls: a certificate in {cert_file} is damaged: copy the file again")
    return TlsError(f"tls: the private key in {key_file} is damaged, or has an unsupported algorithm")
