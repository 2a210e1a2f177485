"""TLS settings, and the cipher suite and version names of etcd's flags.

etcd uses Go's cipher suite names, which map to OpenSSL's names for TLS 1.2. Neither program can configure the
TLS 1.3 suites; their names are accepted and have no effect.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from ..common.address import Address


class TlsError(ValueError):
    """An invalid TLS configuration. The message matches etcd's where etcd has one."""


#: Maps Go's names to OpenSSL's; "" for TLS 1.3 suites, which are always enabled.
CIPHERS: Final[Mapping[str, str]] = {
    "TLS_AES_128_GCM_SHA256": "",
    "TLS_AES_256_GCM_SHA384": "",
    "TLS_CHACHA20_POLY1305_SHA256": "",
    "TLS_RSA_WITH_RC4_128_SHA": "RC4-SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA": "DES-CBC3-SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA": "AES128-SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA": "AES256-SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256": "AES128-SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA": "ECDHE-ECDSA-RC4-SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA": "ECDHE-ECDSA-AES128-SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA": "ECDHE-ECDSA-AES256-SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA": "ECDHE-RSA-RC4-SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA": "ECDHE-RSA-DES-CBC3-SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA": "ECDHE-RSA-AES128-SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA": "ECDHE-RSA-AES256-SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256": "ECDHE-ECDSA-AES128-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256": "ECDHE-RSA-AES128-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256": "ECDHE-RSA-AES128-GCM-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256": "ECDHE-ECDSA-AES128-GCM-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384": "ECDHE-RSA-AES256-GCM-SHA384",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384": "ECDHE-ECDSA-AES256-GCM-SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305": "ECDHE-ECDSA-CHACHA20-POLY1305",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-ECDSA-CHACHA20-POLY1305",
}
_VERSIONS: Final = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}


class FileReader(Protocol):
    """The disk interface that credentials need."""

    def read(self, path: str, /) -> bytes:
        """Return a file's contents. Raises ``OSError``."""


class HasDisk(Protocol):
    """A ``net.world.World``, or anything else with a disk."""

    @property
    def disk(self) -> FileReader:
        """The disk that holds certificates and keys."""


class TlsFiles(Protocol):
    """The certificates, keys and CAs of one port of a running member (``net.tls.checked_files``)."""

    def reload(self, *, even_if_unchanged: bool = False) -> str:
        """Check the files on the disk, and use them if they pass. Return the error, or "".

        Without a free file descriptor, return the previous result.
        """

    def in_use(self) -> HasDisk:
        """Return the last files that passed. If none has, return the disk, so that loading reports why."""


class TlsSettings(NamedTuple):
    """The TLS flags of one port; "" and ``()`` mean unset. Files are PEM."""

    cert_file: str = ""
    key_file: str = ""
    client_cert_file: str = ""  # presented when dialing; "": cert_file
    client_key_file: str = ""
    trusted_ca_file: str = ""
    client_cert_auth: bool = False
    crl_file: str = ""
    allowed_cn: tuple[str, ...] = ()  # allowed common names of both accepted and dialed peers
    allowed_hostname: tuple[str, ...] = ()  # alternatively, their allowed host names
    auto: bool = False  # generate a certificate if none is given, and trust any peer
    cipher_suites: tuple[str, ...] = ()  # Go's names; (): OpenSSL's defaults
    min_version: str = "TLS1.2"
    max_version: str = ""  # "": the newest
    skip_san_check: bool = False
    self_signed_years: int = 1
    server_name: str = ""  # name to verify when dialing, instead of the URL's host
    files: TlsFiles | None = None  # None: handshakes use whatever is on the disk
    from_secret: bool = False  # the files are in memory, and come from ``net.tls.secret``

    @property
    def empty(self) -> bool:
        """Whether no certificate or key is configured."""
        return not self.cert_file and not self.key_file

    @property
    def usable(self) -> bool:
        """Whether a port with these settings can serve TLS."""
        return self.auto or not self.empty

    @property
    def wants_client_certificates(self) -> bool:
        """Whether clients must present a certificate. As in etcd, setting a CA file implies this."""
        return self.client_cert_auth or bool(self.trusted_ca_file)

    def requires_certificate(self, address: Address) -> bool:
        """Return whether a listen address admits only the certificates of a chosen CA, not the system's."""
        return bool(address.secure and self.trusted_ca_file)


class ClientTls(NamedTuple):
    """Client TLS settings. Files are PEM; without ``ca_file`` the system CAs are trusted."""

    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    server_name: str = ""  # name to verify instead of the endpoint's host
    insecure_skip_verify: bool = False
    allowed_cn: tuple[str, ...] = ()
    allowed_hostname: tuple[str, ...] = ()
    cipher_suites: tuple[str, ...] = ()
    min_version: str = "TLS1.2"
    max_version: str = ""
    files: TlsFiles | None = None  # see ``TlsSettings``
    from_secret: bool = False
    crl_file: str = ""  # lists revoked server certificates; it is read at each handshake


def uses_tls(settings: ClientTls | None, address: Address) -> bool:
    """Return whether a client dials with TLS: always with a secret, else as the scheme says, if any."""
    if settings is not None and settings.from_secret:
        return True
    return settings is not None if address.secure is None else address.secure


def tls_version(name: str) -> ssl.TLSVersion | None:
    """Parse a TLS version flag; return None for "". Raises ``TlsError`` for an unknown name."""
    if not name:
        return None
    version = _VERSIONS.get(name)
    if version is None:
        raise TlsError(f'unexpected TLS version "{name}"')
    return version


def openssl_ciphers(names: Sequence[str]) -> str:
    """Return the OpenSSL cipher list for the TLS 1.2 suites in ``names``. Raises ``TlsError`` if unknown."""
    ciphers: dict[str, None] = {}
    for name in names:
        if name not in CIPHERS:
            raise TlsError(f'unexpected TLS cipher suite "{name}"')
        if CIPHERS[name]:
            ciphers[CIPHERS[name]] = None
    return ":".join(ciphers)


def check_settings(settings: TlsSettings, *, in_use: bool = True) -> None:
    """Raise ``TlsError`` if the settings are inconsistent. Reads no files.

    As in etcd, certificates and allowed names are checked only if ``in_use``: some connection needs them.
    """
    openssl_ciphers(settings.cipher_suites)
    lowest = tls_version(settings.min_version)
    highest = tls_version(settings.max_version)
    if lowest is not None and highest is not None and lowest > highest:
        raise TlsError(
            f"min version ({settings.min_version}) is greater than max version ({settings.max_version})"
        )
    if lowest is ssl.TLSVersion.TLSv1_3 and settings.cipher_suites:
        raise TlsError("cipher suites cannot be configured when only TLS1.3 is enabled")
    if not in_use:
        return
    if settings.allowed_cn and settings.allowed_hostname:
        raise TlsError(
            f'AllowedCN and AllowedHostname are mutually exclusive (cn="{",".join(settings.allowed_cn)}",'
            f' hostname="{",".join(settings.allowed_hostname)}")'
        )
    if not settings.empty and not (settings.cert_file and settings.key_file):
        raise TlsError(
            f"KeyFile and CertFile must both be present[key: {settings.key_file}, cert: {settings.cert_file}]"
        )
    if bool(settings.client_cert_file) != bool(settings.client_key_file):
        raise TlsError(
            f"ClientKeyFile and ClientCertFile must both be present or both absent: key:"
            f" {settings.client_key_file}, cert: {settings.client_cert_file}]"
        )
