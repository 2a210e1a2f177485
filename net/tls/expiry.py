"""The expiry times of a member's certificates, for a metric and for ``net.background.certificate_check``.

Handshakes reload the files, so every scrape reads them too: the metric follows a renewal without a restart.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from ..telemetry.metrics import Sample
from .pem import certificates_in
from .settings import HasDisk, TlsSettings

#: A certificate is *expiring* for this long, or for the last quarter of its validity if that is shorter.
WARNING_DAYS: Final = 30


class Expiring(NamedTuple):
    """An expiring or expired certificate of a member's own chain."""

    expiry: datetime
    path: str
    is_authority: bool  # it is in the CA file, so a renewal does not replace it


def first_expiring(world: HasDisk, ports: Iterable[TlsSettings], now: float) -> Expiring | None:
    """Return the certificate that ends first of those expiring at ``now`` (Unix seconds), or None.

    Only the files in use count, so a failed renewal does not hide an expiry. Unreadable files are skipped.
    """
    expiring = []
    for settings in ports:
        ca_file = settings.trusted_ca_file
        source = settings.files.in_use() if settings.files else world
        for path in filter(None, (settings.cert_file, settings.client_cert_file)):
            with suppress(OSError, ValueError, x509.InvalidVersion):
                own = _parse(source.disk.read(path), path)
                trusted = _parse(source.disk.read(ca_file), ca_file) if ca_file else ()
                for certificate in _chain(own[0], (*own[1:], *trusted)):
                    expiry = certificate.not_valid_after_utc
                    period = min(
                        timedelta(days=WARNING_DAYS), (expiry - certificate.not_valid_before_utc) / 4
                    )
                    if now >= (expiry - period).timestamp():
                        is_authority = certificate not in own
                        expiring.append(Expiring(expiry, ca_file if is_authority else path, is_authority))
    # A certificate that was shortened to the end of its CA cannot be extended, so report the CA.
    return min(expiring, key=lambda item: (item.expiry, not item.is_authority), default=None)


@lru_cache(maxsize=8)
def _chain(leaf: x509.Certificate, candidates: tuple[x509.Certificate, ...]) -> tuple[x509.Certificate, ...]:
    """Return a certificate and its issuers. Of several certificates of one CA, take the last to expire."""
    chain = [leaf]
    while True:
        issuers = [issuer for issuer in candidates if _has_issued(issuer, chain[-1])]
        latest = max(issuers, key=lambda issuer: issuer.not_valid_after_utc, default=None)
        if latest is None or latest in chain:
            return tuple(chain)
        chain.append(latest)


def _has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)  # an old and a new CA may have the same name
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def expiry_samples(world: HasDisk, client: TlsSettings, peer: TlsSettings) -> Iterator[Sample]:
    """Yield, for each configured certificate file, its earliest expiry in Unix seconds.

    The value is 0 if the file cannot be read or parsed, or if the port's files fail to reload, so that an
    alert on expiry also reports those faults.
    """
    for prefix, settings in (("", client), ("peer-", peer)):
        reload_error = settings.files.reload() if settings.files else ""
        source = settings.files.in_use() if settings.files else world
        for flag, path in (
            ("cert-file", settings.cert_file),
            ("client-cert-file", settings.client_cert_file),
            ("trusted-ca-file", settings.trusted_ca_file),
        ):
            if path:
                try:
                    certificates = _parse(source.disk.read(path), path)
                    expiry = min(certificate.not_valid_after_utc for certificate in certificates).timestamp()
                except (OSError, ValueError, x509.InvalidVersion):
                    expiry = 0.0
                if reload_error:
                    expiry = 0.0
                yield Sample(
                    "tercet_certificate_expiry_timestamp_seconds", expiry, (("flag", prefix + flag),)
                )


@lru_cache(maxsize=8)  # a CA bundle can have hundreds of certificates
def _parse(pem: bytes, path: str) -> tuple[x509.Certificate, ...]:
    return tuple(x509.load_pem_x509_certificates(certificates_in(pem, path)))
