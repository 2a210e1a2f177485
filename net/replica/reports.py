"""Gather the reports in which members describe themselves. ``net.server.reporter`` writes them."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec
import trio
from google.protobuf.message import DecodeError

from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto.cluster_health_pb2 import MemberReport, ReportsResponse

from .peer_calls import PeerCalls

REPORT_METHOD: Final = "report"


class ReportQuery(msgspec.Struct, frozen=True, omit_defaults=True):
    """The optional parts of a ``MemberReport`` that the caller needs. A member ignores unknown fields."""

    with_details: bool = False
    with_internals: bool = False
    with_load: bool = False
    #: The members for ``internals.connections``. A voter that lags may not list a new learner yet.
    connections_to: tuple[int, ...] = ()
    #: The members whose basic reports the receiver should fetch and relay.
    relayed: tuple[int, ...] | None = None


BASIC: Final = ReportQuery()
INTERNALS: Final = ReportQuery(with_internals=True)


async def gather_reports(
    peer_calls: PeerCalls, peers: Iterable[int], query: ReportQuery, timeout: float
) -> dict[int, MemberReport]:
    """Return new reports by member ID, omitting peers without a valid response in ``timeout`` seconds."""
    request = msgspec.msgpack.encode(query)
    reports: dict[int, MemberReport] = {}

    async def fetch(peer: int) -> None:
        with suppress(RpcError, DecodeError):
            response = await peer_calls.call_member(peer, REPORT_METHOD, request, timeout)
            for report in ReportsResponse.FromString(response).reports:
                reports[report.member_id] = report

    async with trio.open_nursery() as nursery:
        for peer in peers:
            nursery.start_soon(fetch, peer)
    return reports
