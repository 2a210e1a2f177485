"""Parse ``--peers``, and derive the URL flags from the node's own address."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from tercet.core.lifecycle import PEERS_MAX

from ..common.address import Address, check_host_and_port, read_url
from .goflags.parser import FlagError, Value

_PEER_PORT: Final = 2380
_ITEM: Final = re.compile(
    r"(?P<name>[^=\s]+)\s*=\s*(?P<host>[\w.-]{1,253}|\[[\w:.%-]+\])(?::(?P<port>[0-9]{1,5}))?"
)
_REPLACED_FLAGS: Final = (
    "initial-cluster", "initial-advertise-peer-urls",
    "discovery", "discovery-srv", "discovery-token",
)  # fmt: skip
_WILDCARD: Final = re.compile(r"(?<=//)(0\.0\.0\.0|\[::\])(?=:)")


class _Peer(NamedTuple):
    host: str  # as in a URL, with brackets around an IPv6 address
    address: Address
    has_port: bool


def expand_peers(given: Mapping[str, Value], *, has_secret: bool) -> tuple[dict[str, str], dict[str, Value]]:
    """Return the peer URLs by name, and the flags with those that ``--peers`` implies.

    The flags lack ``listen-client-urls`` if the node has no client port. Raises ``FlagError``.
    """
    for flag in _REPLACED_FLAGS:
        if given.get(flag):
            raise FlagError(f"--peers replaces --{flag}: omit one of them")
    scheme = "https" if has_secret or given.get("peer-cert-file") or given.get("peer-auto-tls") else "http"
    items = given["peers"]
    assert isinstance(items, tuple)
    peers = _read_peers(items)
    own_name = str(given.get("name", "default"))
    if own_name not in peers:
        raise FlagError(f"peers must include this node's name {own_name!r}, but has only {', '.join(peers)}")
    own = peers[own_name]

    urls = {name: f"{scheme}://{peer.host.lower()}:{peer.address.port}" for name, peer in peers.items()}
    bind_host = _bind_host(own)
    flags: dict[str, Value] = {
        "listen-peer-urls": (f"{scheme}://{bind_host}:{own.address.port}",),
        **given,
        "initial-advertise-peer-urls": (urls[own_name],),
        "initial-cluster": tuple(f"{name}={url}" for name, url in urls.items()),
    }
    if not own.has_port:
        client_scheme = "https" if given.get("cert-file") or given.get("auto-tls") else "http"
        flags.setdefault("listen-client-urls", (f"{client_scheme}://{bind_host}:2379",))
    client_urls = flags.get("listen-client-urls", ())
    assert isinstance(client_urls, tuple)
    flags.setdefault("advertise-client-urls", tuple(_WILDCARD.sub(own.host, url) for url in client_urls))
    return urls, flags


def _read_peers(items: tuple[str, ...]) -> dict[str, _Peer]:
    """Return the nodes by name. Raises ``FlagError``, also if two have the same name or address."""
    if len(items) > PEERS_MAX:
        raise FlagError(f"peers has more than {PEERS_MAX} nodes: connect the others as clients")
    peers: dict[str, _Peer] = {}
    names: dict[tuple[object, int], str] = {}  # by host and port
    for text in items:
        name, peer = _read_peer(text)
        if name in peers:
            raise FlagError(f"peers has the name {name} twice")
        address = peer.address
        other = names.setdefault((address.ip or address.host.lower(), address.port), name)
        if other != name:
            raise FlagError(f"peers has the address {address.authority.lower()} for both {other} and {name}")
        peers[name] = peer
    return peers


def _read_peer(text: str) -> tuple[str, _Peer]:
    """Parse ``name=host[:port]``. Raises ``FlagError`` unless the other nodes could dial that address."""
    item = _ITEM.fullmatch(text)
    if item is None or not item["name"].isprintable():
        raise FlagError(
            f"peers has {text!r}: write name=host[:port] without a scheme, IPv6 as [::1], and commas between "
            "the nodes"
        )
    name = item["name"]
    host = item["host"] if ":" in item["host"] else item["host"].strip("[]")  # only IPv6 needs brackets
    try:
        address = read_url(f"{host}:{item['port'] or _PEER_PORT}")
        check_host_and_port(address)
    except ValueError as problem:
        raise FlagError(f"peers has {text!r}: {problem}") from None
    if not address.is_dialable:
        raise FlagError(f"peers has {text!r}: write the address at which the other nodes reach {name}")
    return name, _Peer(host, address, has_port=bool(item["port"]))


def _bind_host(peer: _Peer) -> str:
    """Return where to listen. A host name may have no DNS record yet, so it means all interfaces."""
    if peer.address.ip is not None:
        return peer.host
    return "localhost" if peer.address.is_local else "0.0.0.0"
