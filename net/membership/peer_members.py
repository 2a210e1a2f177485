"""Query the peer URLs of a running cluster: for etcd's list of members, or for a node's report."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from typing import Final, NamedTuple

import msgspec
import trio

from tercet.core.incarnation import Incarnation
from tercet.core.lifecycle import NodeReport
from tercet.core.members import MemberView
from tercet.core.wire.peer import (
    FORMAT_VERSION,
    MAGIC,
    FrameDecoder,
    HelloReject,
    Inquiry,
    InquiryResponse,
    encode,
)

from ..config.member_config import MemberConfig
from ..connections.channel import read_frames
from ..connections.dial import Dialer
from ..connections.http_client import http_request
from ..world import Connection, World

#: The timeout per peer, including the dial, if the result is required.
#: Fixed: as in etcd. A member uses its request timeout if that is longer; a proxy has no timers.
FETCH_SECONDS: Final = 10.0
_REPORT_BYTES_MAX: Final = 1 << 20


class _MemberRow(msgspec.Struct):
    """One member in a ``/members`` response. A member with client URLs has started before."""

    id: int
    name: str = ""
    peerURLs: tuple[str, ...] = ()
    clientURLs: tuple[str, ...] = ()
    isLearner: bool = False


class ClusterMembers(NamedTuple):
    """A member's response to ``GET /members``."""

    cluster_id: int
    rows: list[MemberView]
    incarnation: Incarnation


async def fetch_members(
    world: World, dialer: Dialer, urls: Iterable[str], seconds: float = FETCH_SECONDS
) -> ClusterMembers | None:
    """Return the cluster ID and members from the first of ``urls`` that responds, or None.

    Args:
        seconds: Timeout per URL.
    """
    for url in urls:
        with world.clock.timeout(seconds):
            try:
                return await _fetch(dialer, url)
            except (OSError, ValueError, trio.ClosedResourceError) as problem:
                world.probe.log("debug", "could not get cluster response", url=url, error=str(problem))
    return None


def empty_report(config: MemberConfig, member_id: int) -> NodeReport:
    url = config.initial_advertise_peer_urls[0]
    return NodeReport(config.name, dict(config.peers), url, member_id, token=config.initial_cluster_token)


async def fetch_report(connection: Connection, sender: int, apply_as: str = "") -> NodeReport | str:
    """Send an ``Inquiry`` on a new connection, and close it. Return the report, or why it was rejected.

    Raises ``OSError``, ``trio.ClosedResourceError``, ``PeerProtocolError`` or ``msgspec.MsgspecError``.
    """
    with closing(connection):
        await connection.send_all(MAGIC + encode(Inquiry(FORMAT_VERSION, sender, apply_as)))
        match await read_frames(connection, FrameDecoder(_REPORT_BYTES_MAX)):
            case [InquiryResponse(report)]:
                return msgspec.msgpack.decode(report, type=NodeReport)
            case [HelloReject(reason)]:
                return reason
    raise ConnectionAbortedError("it has closed the connection")


async def _fetch(dialer: Dialer, url: str) -> ClusterMembers:
    """Request ``/members``. Raises ``OSError``, or ``ValueError`` for an error or a malformed response."""
    response = await http_request(dialer, url, "/members")
    if response.status != 200:
        raise ValueError(f"status {response.status}")
    cluster_id = int(response.headers.get(b"x-etcd-cluster-id", b"0"), 16)
    incarnation = Incarnation.decode(response.headers.get(b"x-tercet-incarnation", b""))
    rows = msgspec.json.decode(response.body, type=list[_MemberRow])
    members = [MemberView(row.id, row.name, row.peerURLs, row.clientURLs, row.isLearner) for row in rows]
    return ClusterMembers(cluster_id, members, incarnation)
