"""Parse ``--peers``, and derive the URL flags from the node's own address."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping
from typing import Final

from tercet.core.lifecycle import PEERS_MAX

from .goflags.parser import FlagError, Value

_ITEM: Final = re.compile(r"(?P<name>[^=\s]+)=(?P<host>[\w.-]{1,253}|\[[\w:.%]+\])(?::(?P<port>[0-9]{1,5}))?")
_REPLACED_FLAGS: Final = (
    "initial-cluster", "initial-advertise-peer-urls",
    "discovery", "discovery-srv", "discovery-token",
)  # fmt: skip
_WILDCARD: Final = re.compile(r"(?<=//)(0\.0\.0\.0|\[::\])(?=:)")


def expand_peers(given: Mapping[str, Value], *, has_secret: bool) -> tuple[dict[str, str], dict[str, Value]]:
    """Return the peer URLs by name, and the flags with those that ``--peers`` implies.

    The flags lack ``listen-client-urls`` if the node has no client port. Raises ``FlagError``.
    """
    for flag in _REPLACED_FLAGS:
        if given.get(flag):
            raise FlagError(f"--peers replaces --{flag}: omit one of them")
    scheme = "https" if has_secret or given.get("peer-cert-file") or given.get("peer-auto-tls") else "http"
    own_name = given.get("name", "default")
    own = None
    urls: dict[str, str] = {}
    for text in str(given["peers"]).split(","):
        item = _ITEM.fullmatch(text.strip())
        if item is None or not 0 < int(item["port"] or 2380) < 65536:
            raise FlagError(f"peers has {text!r}: write name=host[:port] without a scheme, and IPv6 as [::1]")
        name = item["name"]
        url = f"{scheme}://{item['host'].lower()}:{int(item['port'] or 2380)}"
        if _WILDCARD.search(url):
            raise FlagError(f"peers has {text!r}: write the address at which the other nodes reach {name}")
        if name in urls:
            raise FlagError(f"peers has the name {name} twice")
        for other in urls:
            if urls[other] == url:
                raise FlagError(f"peers has the address {url} for both {other} and {name}")
        if len(urls) == PEERS_MAX:
            raise FlagError(f"peers has more than {PEERS_MAX} nodes: connect the others as clients")
        urls[name] = url
        if name == own_name:
            own = item
    if own is None:
        raise FlagError(f"peers must include this node's name {own_name!r}, but has only {', '.join(urls)}")

    bind_host = _bind_host(own["host"])
    flags: dict[str, Value] = {
        "listen-peer-urls": (f"{scheme}://{bind_host}:{own['port'] or 2380}",),
        **given,
        "initial-advertise-peer-urls": (urls[own["name"]],),
        "initial-cluster": ",".join(f"{name}={url}" for name, url in urls.items()),
    }
    if not own["port"]:
        client_scheme = "https" if given.get("cert-file") or given.get("auto-tls") else "http"
        flags.setdefault("listen-client-urls", (f"{client_scheme}://{bind_host}:2379",))
    client_urls = flags.get("listen-client-urls", ())
    assert isinstance(client_urls, tuple)
    flags.setdefault("advertise-client-urls", tuple(_WILDCARD.sub(own["host"], url) for url in client_urls))
    return urls, flags


def _bind_host(host: str) -> str:
    """Return where to listen. A host name may have no DNS record yet, so it means all interfaces."""
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return "localhost" if host.lower() == "localhost" else "0.0.0.0"
    return host
