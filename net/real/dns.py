"""DNS SRV lookups, which the standard library does not provide."""

from __future__ import annotations

import errno
from collections.abc import Sequence

__all__ = ["lookup_services"]


def lookup_services(
    name: str, *, nameservers: Sequence[str] = (), port: int = 53
) -> tuple[tuple[str, int], ...]:
    """Return the SRV records of ``name`` as (host, port), by priority and then descending weight. Blocks.

    Args:
        name: ``_service._proto.domain``.
        nameservers: Addresses to query instead of the system's name servers.
        port: The port of ``nameservers``.

    Raises:
        OSError: There are no records, or no name server responded.
    """
    import dns.exception  # imported lazily: members rarely need it
    import dns.resolver

    try:
        resolver = dns.resolver.Resolver(configure=not nameservers)
        if nameservers:
            resolver.nameservers = list(nameservers)
            resolver.port = port
        records = resolver.resolve(name, "SRV", lifetime=10.0)
    except (dns.resolver.NXDOMAIN, dns.resolver.NoAnswer):
        raise OSError(errno.ENOENT, f"lookup {name}: no such host") from None
    except dns.exception.DNSException as problem:
        raise OSError(errno.EHOSTUNREACH, f"lookup {name}: {problem}") from None
    rows = sorted((r.priority, -r.weight, r.target.to_text(omit_final_dot=True), r.port) for r in records)
    return tuple((target, number) for _, _, target, number in rows)
