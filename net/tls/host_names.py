"""Whether a certificate is valid for a host, by the rules of Go's ``Certificate.VerifyHostname``.

Clients and members use this instead of OpenSSL's check, which rejects names that etcd's programs accept: one
with a final dot, a wildcard above a single label, and a wildcard that stands for a label with an underscore.
Only subject alternative names (SANs) count. The blocking tools import this module, so it does not need Trio.
"""

from __future__ import annotations

import ipaddress
import re
import ssl
from collections.abc import Mapping
from typing import Any, Final

_LABEL: Final = r"[a-z0-9_][a-z0-9_-]*"
_VALID_HOST: Final = re.compile(rf"{_LABEL}(\.{_LABEL})*\.?", re.ASCII | re.IGNORECASE)


def prepare_dial(context: ssl.SSLContext, host: str) -> str:
    """Turn off OpenSSL's check of the host, and return the name for SNI. ``verify_host`` must follow."""
    context.check_hostname = False
    return host.removesuffix(".")  # RFC 6066, section 3


def verify_host(tls: ssl.SSLObject | ssl.SSLSocket, host: str) -> None:
    """Raise ``ssl.SSLCertVerificationError`` unless the server's certificate is valid for the dialed host.

    The handshake must be complete. If the context verifies no certificates, every host passes.
    """
    if tls.context.verify_mode == ssl.CERT_NONE:
        return
    certificate = tls.getpeercert() or {}
    if matches_host(certificate, host if host.isascii() else host.encode("idna").decode()):
        return
    addresses, names = subject_alt_names(certificate)
    kind = "Hostname" if parse_ip(host) is None else "IP address"
    listed = ", ".join(map(repr, [*names, *addresses])) or "no subject alternative name"
    reason = f"{kind} mismatch, certificate is not valid for {host!r} (it has {listed})"
    raise ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, f"certificate verify failed: {reason}")


def matches_host(certificate: Mapping[str, Any], host: str) -> bool:
    """Return whether a certificate, in the format of ``ssl``, is valid for a host name or an address."""
    addresses, names = subject_alt_names(certificate)
    wanted = parse_ip(host.strip("[]"))
    if wanted is not None:
        return any(parse_ip(text) == wanted for text in addresses)
    return any(matches_name(name, host) for name in names)


def matches_name(pattern: str, host: str) -> bool:
    """Return whether a DNS name of a certificate covers a host name. A leading ``*`` stands for one label.

    Only a valid host name can match a wildcard, or have a final dot that the pattern lacks.
    """
    if host in ("", ".") or not (pattern + host).isascii():
        return False
    pattern = pattern.lower()
    host = host.lower()
    if pattern == host:
        return True
    if not _VALID_HOST.fullmatch(host):
        return False
    host = host.removesuffix(".")
    _, dot, parent = host.partition(".")
    return pattern == host or (bool(dot) and pattern == f"*.{parent}")


def subject_alt_names(certificate: Mapping[str, Any]) -> tuple[list[str], list[str]]:
    """Return the certificate's IP addresses and its DNS names."""
    entries = certificate.get("subjectAltName", ())
    addresses = [value for kind, value in entries if kind == "IP Address"]
    names = [value for kind, value in entries if kind == "DNS"]
    return addresses, names


def parse_ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address without its zone, and unwrap an IPv4-mapped one. None if it is not an address."""
    try:
        address = ipaddress.ip_address(text.partition("%")[0].strip())
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address
