"""A private certificate authority that signs member and client certificates. Does no I/O.

Importing ``cryptography`` is slow, so callers that may not need this module import it lazily.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

#: The common name of the intermediate CA; see ``net.tls.directory``.
MEMBER_ISSUER: Final = "tercet members"
#: A new certificate is also valid on a host whose clock is this far behind.
_BACKDATING: Final = timedelta(minutes=5)
#: Firefox and rustls reject a certificate that starts earlier.
_EARLIEST_START: Final = datetime(1970, 1, 1, tzinfo=UTC)
_PEM: Final = serialization.Encoding.PEM
_USAGES: Final = (
    "digital_signature", "key_encipherment", "key_cert_sign", "crl_sign", "content_commitment",
    "data_encipherment", "key_agreement", "encipher_only", "decipher_only",
)  # fmt: skip
_LEAF_USAGES: Final = ("digital_signature", "key_encipherment")
_CA_USAGES: Final = ("key_cert_sign", "crl_sign")


class Pair(NamedTuple):
    """A certificate and its key, both PEM."""

    certificate: bytes
    key: bytes


class Authority:
    """A certificate authority. Raises ``ValueError`` if the certificate and the key do not match."""

    def __init__(self, pair: Pair) -> None:
        self.pair = pair
        self._certificate = x509.load_pem_x509_certificate(pair.certificate)
        key = serialization.load_pem_private_key(pair.key, None)
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ValueError("the CA key must be an elliptic curve key")
        if key.public_key() != self._certificate.public_key():
            raise ValueError("the CA certificate and key do not match")
        self._key = key
        self.expiry = self._certificate.not_valid_after_utc

    @classmethod
    def create(cls, name: str, now: float, days: int, scalar: int | None = None) -> Authority:
        """Create a CA that expires ``days`` after ``now`` (Unix seconds).

        ``scalar`` is its private key on the curve P-256. None: a random one.
        """
        curve = ec.SECP256R1()
        key = ec.generate_private_key(curve) if scalar is None else ec.derive_private_key(scalar, curve)
        subject = _common_name(name)
        builder = _unsigned_certificate(subject, subject, key, now, days, is_ca=True)
        return cls(_signed(builder, key, key))

    def sign(self, name: str, hosts: Sequence[str], now: float, days: float) -> Pair:
        """Issue a certificate with the common name ``name``: a member's, or without ``hosts`` a client's.

        A member's is followed by ``member_issuer``. With the name "", the certificate identifies no user.
        """
        issuer = _common_name(MEMBER_ISSUER) if hosts else self._certificate.subject
        key = ec.generate_private_key(ec.SECP256R1())
        subject = _common_name(name) if name else _organization("tercet")
        builder = _unsigned_certificate(subject, issuer, key, now, days, is_ca=False)
        leaf = _signed(_with_hosts(self._with_identifier(builder), hosts), key, self._key)
        chain = self.member_issuer(now, days) if hosts else b""
        return Pair(leaf.certificate + chain, leaf.key)

    def member_issuer(self, now: float, days: float) -> bytes:
        """Issue a certificate of the intermediate CA (``net.tls.directory``).

        That CA has a name of its own but this CA's key, so there is only one key to protect, and all of its
        certificates are equivalent.
        """
        subject = _common_name(MEMBER_ISSUER)
        builder = _unsigned_certificate(subject, self._certificate.subject, self._key, now, days, is_ca=True)
        return _signed(self._with_identifier(builder), self._key, self._key).certificate

    def is_subject_of(self, certificate: x509.Certificate) -> bool:
        """Return whether a certificate has this CA's key."""
        return certificate.public_key() == self._key.public_key()

    def has_issued(self, certificate: bytes) -> bool:
        """Return whether this CA has signed a client's PEM certificate."""
        try:
            x509.load_pem_x509_certificate(certificate).verify_directly_issued_by(self._certificate)
        except (ValueError, TypeError, InvalidSignature):
            return False
        return True

    def _with_identifier(self, builder: x509.CertificateBuilder) -> x509.CertificateBuilder:
        """Name the signing key, which tells two trusted CAs of the same name apart."""
        identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return builder.add_extension(identifier, critical=False)


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _organization(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, name)])


def self_signed(hosts: Sequence[str], now: float, days: int) -> Pair:
    """Create a self-signed certificate, as etcd does for ``--auto-tls``."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _organization("etcd")
    builder = _unsigned_certificate(name, name, key, now, days, is_ca=False)
    return _signed(_with_hosts(builder, hosts), key, signer=key)


def to_pkcs12(pair: Pair, name: str, password: str) -> bytes:
    """Return a certificate and its key as an encrypted PKCS #12 file, which browsers list as ``name``.

    Raises:
        ValueError: The pair is malformed, does not match, or was not made by an ``Authority``.
    """
    from cryptography.hazmat.primitives.serialization import pkcs12  # lazy: every tool would pay for it

    key = serialization.load_pem_private_key(pair.key, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError(f"the key of {name} must be an elliptic curve key")
    # The key stores of older macOS and Windows releases cannot import the default, AES with SHA-256.
    encryption = (
        serialization.PrivateFormat.PKCS12.encryption_builder()
        .key_cert_algorithm(pkcs12.PBES.PBESv1SHA1And3KeyTripleDESCBC)
        .hmac_hash(hashes.SHA1())
        .build(password.encode())
    )
    certificate = x509.load_pem_x509_certificate(pair.certificate)
    return pkcs12.serialize_key_and_certificates(name.encode(), key, certificate, None, encryption)


def _unsigned_certificate(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    now: float,
    days: float,
    *,
    is_ca: bool,
) -> x509.CertificateBuilder:
    """Return an unsigned certificate for ``key``. Unless it is a CA's, it serves a server or a client."""
    begin = datetime.fromtimestamp(int(now), UTC)
    usages = _CA_USAGES if is_ca else _LEAF_USAGES
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(max(begin - _BACKDATING, _EARLIEST_START))
        .not_valid_after(begin + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
        .add_extension(x509.KeyUsage(**{usage: usage in usages for usage in _USAGES}), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    if is_ca:
        return builder
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    return builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)


def _with_hosts(builder: x509.CertificateBuilder, hosts: Sequence[str]) -> x509.CertificateBuilder:
    """Add the hosts as subject alternative names, without duplicates or empty ones."""
    names: list[x509.GeneralName] = []
    for host in dict.fromkeys(host for host in hosts if host):
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    return builder.add_extension(x509.SubjectAlternativeName(names), critical=False) if names else builder


def _signed(
    builder: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey, signer: ec.EllipticCurvePrivateKey
) -> Pair:
    unencrypted_key = key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return Pair(builder.sign(signer, hashes.SHA256()).public_bytes(_PEM), unencrypted_key)
