"""The format of a service's registry entries: ``services/SERVICE/HOST:PORT``.

The value is empty, a weight, or a JSON object with the optional fields ``weight`` and ``tags``. Any client
can write these keys, so ``parse_instance`` trusts nothing in them.
"""

from __future__ import annotations

import re
from ipaddress import ip_address
from typing import Final, NamedTuple

import msgspec

from ...client.recipes.registry import check_weight

PREFIX: Final = "services/"
VALUE_BYTES_MAX: Final = 4096
#: One character less than a DNS label allows, for the underscore of an RFC 2782 name.
_LABEL: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,61}")
_ADDRESS: Final = re.compile(
    r"(?:([0-9.]+)|\[([0-9A-Fa-f.]*:[0-9A-Fa-f:.]+)\]|([\w.-]+)):([0-9]{1,5})", re.ASCII
)
#: The last label is not a number, which distinguishes a name from a mistyped IPv4 address.
_HOST_NAME: Final = re.compile(r"(?=.{1,253}$)(?:\w[\w-]{0,62}\.)*(?![0-9]+$)\w[\w-]{0,62}")


class Instance(NamedTuple):
    """One registered instance of a service."""

    service: str  # in lowercase
    address: str  # the canonical ``host:port``, with IPv6 in brackets
    ip: bytes  # 4 or 16 bytes; b"" if the instance has a host name
    port: int
    weight: int
    tags: tuple[str, ...]  # in lowercase

    @property
    def host(self) -> str:
        """The host part of ``address``."""
        return self.address.rpartition(":")[0]


class _Metadata(msgspec.Struct):
    weight: int = 1
    tags: tuple[str, ...] = ()


def check_label(kind: str, name: str) -> str:
    """Return ``name`` in lowercase. Raises ``ValueError`` unless it can be one label of a DNS name."""
    if not _LABEL.fullmatch(name):
        raise ValueError(
            f"a {kind} name must be 1 to 62 letters, digits, hyphens or underscores, and start with a letter "
            f"or a digit, got {name[:80]!r}"
        )
    return name.lower()


def parse_instance(name: str, value: bytes = b"") -> Instance:
    """Parse an entry. ``name`` is its key without the prefix. Raises ``ValueError`` with the reason."""
    service, _, address = name.partition("/")
    service = check_label("service", service)
    host, packed_ip, port = _parse_address(address)
    metadata = _parse_value(value)
    check_weight(metadata.weight)
    tags = tuple(tag.lower() for tag in metadata.tags)
    return Instance(service, f"{host}:{port}", packed_ip, port, metadata.weight, tags)


def _parse_address(address: str) -> tuple[str, bytes, int]:
    """Return the canonical host, its packed IP (b"" for a name) and the port. Raises ``ValueError``."""
    parts = _ADDRESS.fullmatch(address)
    if parts is not None:
        ipv4, ipv6, name, port_text = parts.groups()
        port = int(port_text)
        is_port_valid = 0 < port < 65536
        if is_port_valid and not name:
            ip = ip_address(ipv4 or ipv6)
            host = f"[{ip}]" if ip.version == 6 else str(ip)
            return host, ip.packed, port
        if is_port_valid:
            host = name.lower().removesuffix(".")
            if _HOST_NAME.fullmatch(host):
                return host, b"", port
    raise ValueError(
        "need a host and a port, such as 10.0.0.1:8080, [fd00::1]:8080 or db.example.com:5432, got "
        f"{address[:80]!r}"
    )


def _parse_value(value: bytes) -> _Metadata:
    if len(value) > VALUE_BYTES_MAX:
        raise ValueError(f"the value has {len(value)} bytes; the limit is {VALUE_BYTES_MAX}")
    try:
        decoded = msgspec.json.decode(value or b"{}", type=int | _Metadata)
    except (msgspec.DecodeError, RecursionError) as problem:
        raise ValueError(
            f"the value must be empty, a weight, or JSON with weight and tags: {problem}"
        ) from None
    return decoded if isinstance(decoded, _Metadata) else _Metadata(weight=decoded)
