"""Per-peer traffic metrics under etcd's names, collected at scrape time."""

from __future__ import annotations

from collections.abc import Iterator

from ..telemetry.metrics import Sample
from .server import PeerServer
from .transport import Peers

__all__ = ["peer_samples"]


def peer_samples(peers: Peers, server: PeerServer) -> Iterator[Sample]:
    """Yield the connection state and byte counters of each peer."""
    for member, peer in peers.peers.items():
        ends = (("Local", f"{peers.own_id:x}"), ("Remote", f"{member:x}"))
        yield Sample("etcd_network_active_peers", float(peer.channel is not None), ends)
        yield Sample("etcd_network_peer_sent_bytes_total", float(peer.sent_bytes), (("To", f"{member:x}"),))
    for member, count in sorted(server.received_bytes.items()):
        yield Sample("etcd_network_peer_received_bytes_total", float(count), (("From", f"{member:x}"),))
