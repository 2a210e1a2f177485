"""Parse the URLs that members and clients listen on or dial.

``http`` and ``unix`` are plaintext; ``https`` and ``unixs`` use TLS. An address without a scheme uses TLS if
the dialer has credentials. As in etcd, the host and path of a Unix URL together form the file name.
"""

from __future__ import annotations

import ipaddress
import re
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from .user_input import displayable

PORT_MAX: Final = 65535
#: ``Address.secure`` for each valid scheme.
_SECURE_BY_SCHEME: Final = {"": None, "http": False, "https": True, "unix": False, "unixs": True}
_HOST_NAME: Final = re.compile(r"(\w[\w-]{0,62}\.)*\w[\w-]{0,62}\.?")
#: The C library resolves "10.1", "010.0.0.1" and "7001" to IPv4 addresses that their writer has not meant.
_NUMBERS: Final = re.compile(r"((0x[0-9a-f]+|[0-9]{1,10})(\.|$))+", re.IGNORECASE)


class Address(NamedTuple):
    """A parsed URL: the ``path`` of a Unix socket, or ``host`` and ``port``.

    An IPv6 ``host`` has no brackets, and its zone is decoded: ``fe80::1%eth0``.
    """

    secure: bool | None  # None if the URL has no scheme
    host: str
    port: int
    path: str = ""

    @property
    def bind_address(self) -> tuple[str, int]:
        """The bind address; equal for URLs that share a listener."""
        return (self.path, 0) if self.path else (self.host, self.port)

    @property
    def authority(self) -> str:
        """The HTTP authority (Host header)."""
        if self.path:
            return "localhost"
        host = f"[{self.host.replace('%', '%25')}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @property
    def server_name(self) -> str:
        """The name that a TLS server's certificate must have. Certificates do not contain IPv6 zones."""
        return self.host.partition("%")[0] or "localhost"

    @property
    def ip(self) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
        """The host as an IP address, or None for a name or a Unix socket. IPv4 in IPv6 form becomes IPv4."""
        try:
            ip = ipaddress.ip_address(self.host)
        except ValueError:
            return None
        return getattr(ip, "ipv4_mapped", None) or ip

    @property
    def is_local(self) -> bool:
        """Whether this is a loopback address, ``localhost`` or a Unix socket."""
        ip = self.ip
        return ip.is_loopback if ip else bool(self.path) or self.host.lower() == "localhost"

    @property
    def is_dialable(self) -> bool:
        """Whether this names one listener: it has no port 0, wildcard, multicast or broadcast address."""
        ip = self.ip
        if ip is None:
            return bool(self.path or (self.host and self.port))
        lacks_zone = ip.version == 6 and ip.is_link_local and "%" not in self.host
        names_many = ip.is_unspecified or ip.is_multicast or str(ip) == "255.255.255.255"
        return bool(self.port) and not (names_many or lacks_zone)


def read_url(url: str) -> Address:
    """Parse a URL or a bare ``host:port``. Raises ``ValueError`` if it is neither.

    User info, query and fragment are ignored. An IPv6 zone follows ``%25`` (RFC 6874) or a plain ``%``.
    """
    scheme, rest = _split_scheme(url)
    if scheme in ("unix", "unixs") and rest:
        parts = urlsplit(url)
        return Address(_SECURE_BY_SCHEME[scheme], host="", port=0, path=parts.netloc + parts.path)
    without_query = rest.partition("?")[0].partition("#")[0]
    _user_info, _, authority = without_query.rpartition("@")
    host, colon, port = authority.rstrip("/").rpartition(":")
    is_host_and_port = colon and port.isdecimal() and "/" not in host
    if scheme not in _SECURE_BY_SCHEME or not is_host_and_port:
        raise ValueError(displayable(f"need http://host:port, got {url!r}"))
    return Address(_SECURE_BY_SCHEME[scheme], host.strip("[]").replace("%25", "%", 1), int(port))


def check_host_and_port(address: Address) -> None:
    """Raise ``ValueError`` if an address that a user has typed is malformed. The host may be empty.

    ``read_url`` lacks these checks, because it also reads the URLs that a cluster has stored.
    """
    if address.port > PORT_MAX:
        raise ValueError(f"a port must be at most {PORT_MAX}")
    host = address.host
    if host and address.ip is None and (_NUMBERS.fullmatch(host) or not _HOST_NAME.fullmatch(host)):
        raise ValueError(f"{host!r} is neither a host name nor an IP address")


def read_endpoint(text: str) -> Address:
    """Parse a URL or a ``host:port`` that a user has typed. Raises ``ValueError``, which shows the text."""
    invalid = displayable(f"invalid address {text!r}")
    is_socket_file = text.startswith(("unix:", "unixs:"))
    if "@" in text and not is_socket_file:
        raise ValueError(f"{invalid}: pass the user and the password as separate settings")
    if len(text.split()) > 1 and not is_socket_file:
        raise ValueError(f"{invalid}: separate addresses with commas")
    address = read_url(text)
    try:
        check_host_and_port(address)
    except ValueError as problem:
        raise ValueError(displayable(f"{invalid}: {problem}")) from None
    return address


def _split_scheme(url: str) -> tuple[str, str]:
    """Return the scheme of a URL, or "" if it has none, and the rest."""
    if "://" in url:
        scheme, _, rest = url.partition("://")
        return scheme.lower(), rest
    if url.startswith(("unix:/", "unixs:/")):  # an absolute path without a host
        scheme, _, rest = url.partition(":")
        return scheme, rest
    return "", url
