"""Check certificates against the revocation lists in a file, which each handshake reads again.

The file has one list in DER, or any number in PEM, such as one for each CA. As in etcd, only serial numbers
are compared, and the lists' signatures and dates are not checked.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from .context import read_file
from .pem import blocks_in, described, starts_as_der
from .settings import HasDisk, TlsError
from .verify import CertificateRejected

if TYPE_CHECKING:
    from cryptography.x509 import CertificateRevocationList


def check_revoked(world: HasDisk, path: str, certificates: Sequence[bytes]) -> None:
    """Raise ``CertificateRejected`` if a DER certificate is revoked, or if the file at ``path`` is invalid.

    Raises ``OSError`` if the file cannot be read.
    """
    from cryptography import x509  # lazy: slow to import

    try:
        revocation_lists = _parse(read_file(world, path), path)
    except TlsError as problem:
        raise CertificateRejected(f"transport: cannot read the revocation list: {problem}") from None
    for der in certificates:
        # OpenSSL accepts more encodings, and ignores the certificates that the chain does not need.
        try:
            serial = x509.load_der_x509_certificate(der).serial_number
            entries = [crl.get_revoked_certificate_by_serial_number(serial) for crl in revocation_lists]
        except (ValueError, x509.InvalidVersion) as problem:
            raise CertificateRejected(f"transport: cannot read a certificate: {problem}") from None
        if any(entry is not None for entry in entries):
            raise CertificateRejected(f"transport: certificate serial {serial:x} revoked")


def _parse(data: bytes, path: str) -> list[CertificateRevocationList]:
    """Return the lists of a file, at least one. Raises ``TlsError``."""
    from cryptography import x509  # lazy: slow to import

    is_der = starts_as_der(data)
    blocks = [] if is_der else [block for block in blocks_in(data, path) if block.kind == "X509 CRL"]
    if not is_der and not blocks:
        raise TlsError(described(data, path))
    try:
        if is_der:
            return [x509.load_der_x509_crl(data)]
        return [x509.load_pem_x509_crl(block.encode()) for block in blocks]
    except (ValueError, x509.InvalidVersion):
        raise TlsError(f"{path} is damaged, or is no revocation list") from None
