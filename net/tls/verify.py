"""etcd's certificate checks beyond chain verification: names and addresses.

A client certificate with subject alternative names (SANs) is valid only from those hosts; one without SANs is
valid from anywhere. Allowed common names or host names are checked on both accepted and dialed connections.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import trio

from .host_names import matches_host, matches_name, parse_ip, subject_alt_names


class CertificateRejected(ConnectionAbortedError):
    """The certificate chain is valid, but the certificate fails a policy check."""


class Resolver(Protocol):
    """The name resolution methods of ``net.world.Network``."""

    async def lookup_host(self, host: str) -> tuple[str, ...]: ...

    async def lookup_address(self, address: str) -> tuple[str, ...]: ...


def check_allowed(
    certificate: Mapping[str, Any], common_name: str, allowed_cn: Sequence[str], hostnames: Sequence[str]
) -> None:
    """Raise ``CertificateRejected`` unless the certificate has a name of each list that is not empty."""
    if allowed_cn and common_name not in allowed_cn:
        raise CertificateRejected("client certificate authentication failed")
    if hostnames and not any(matches_host(certificate, name) for name in hostnames):
        raise CertificateRejected("client certificate authentication failed")


def common_name_in(certificate: bytes) -> str:
    """Return the common name of a PEM certificate, or "". Raises ``ValueError`` if it is invalid."""
    from cryptography import x509  # lazy: slow to import
    from cryptography.x509.oid import NameOID

    names = x509.load_pem_x509_certificate(certificate).subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if names else ""


async def check_remote(certificate: Mapping[str, Any], remote: str, resolver: Resolver) -> None:
    """Raise ``CertificateRejected`` if the certificate's SANs do not match the remote address."""
    ips, names = subject_alt_names(certificate)
    if not ips and not names:
        return
    host = remote.rpartition(":")[0].strip("[]")
    if parse_ip(host) is None:
        return  # a Unix socket: file permissions control access
    if matches_host(certificate, host):
        return
    if not names:
        raise CertificateRejected(f"x509: certificate is valid for {', '.join(ips)}, not {host}")
    if await _any_resolves_to(names, host, resolver):
        return
    listed = " ".join(f'"{name}"' for name in names)
    raise CertificateRejected(f'tls: "{host}" does not match any of DNSNames [{listed}]')


async def _any_resolves_to(names: Sequence[str], host: str, resolver: Resolver) -> bool:
    """Return whether one of the DNS names, which may be wildcards, belongs to the address ``host``.

    The lookups run concurrently, so that the time of a slow name server does not add up.
    """
    wildcards = [name for name in names if name.startswith("*.")]
    has_match = False

    async def check(lookup: Callable[[], Awaitable[bool]]) -> None:
        nonlocal has_match
        with suppress(OSError):
            if await lookup():
                has_match = True
                nursery.cancel_scope.cancel()

    async def matches_forward(name: str) -> bool:
        return parse_ip(host) in map(parse_ip, await resolver.lookup_host(name))

    async def matches_reverse() -> bool:
        host_names = await resolver.lookup_address(host)
        return any(matches_name(pattern, name) for pattern in wildcards for name in host_names)

    async with trio.open_nursery() as nursery:
        if wildcards:
            nursery.start_soon(check, matches_reverse)
        for name in names:
            if name not in wildcards:
                nursery.start_soon(check, partial(matches_forward, name))
    return has_match
