"""The report of a member: its optional parts, access to them, and reports of other builds."""

from __future__ import annotations

import json

import msgspec
import pytest

from tercet.core.apply_version import SUPPORTED
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto.cluster_health_pb2 import (
    MemberDetails,
    MemberReport,
    ReportsRequest,
    ReportsResponse,
)
from tercet.net.connections.dial import Dialer
from tercet.net.connections.http_client import http_request
from tercet.net.replica.reports import BASIC, INTERNALS, REPORT_METHOD, ReportQuery, gather_reports
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.server.console_requests import request
from tests.support.simulated_cluster import in_cluster

pytestmark = pytest.mark.costly

OPTIONAL_PARTS = {"details", "internals", "load"}


def parts_of(report: MemberReport) -> set[str]:
    return {field.name for field, _ in report.ListFields()} & OPTIONAL_PARTS


async def report_of_n2(cluster: Cluster, query: ReportQuery) -> MemberReport:
    peer = cluster.replicas["n2"].member_id
    return (await gather_reports(cluster.parts["n1"].peer_calls, [peer], query, 1))[peer]


def test_report_is_new_and_has_only_the_requested_parts() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(1)
        assert parts_of(await report_of_n2(cluster, BASIC)) == set()
        for part in sorted(OPTIONAL_PARTS):
            assert parts_of(await report_of_n2(cluster, ReportQuery(**{f"with_{part}": True}))) == {part}
        first = await report_of_n2(cluster, INTERNALS)
        second = await report_of_n2(cluster, INTERNALS)
        assert first.internals.wall_time_ns < second.internals.wall_time_ns
        assert first.internals.apply_versions == list(SUPPORTED)
        assert first.etcd_version == "3.6.1"

    in_cluster(test, reported_version="3.6.1")


def test_clients_can_request_only_details_and_the_peer_port_shows_no_optional_part() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(1)
        async with cluster.client("app", (cluster.client_url("n1"),)) as client:
            for with_details, expected in ((False, set()), (True, {"details"})):
                query = ReportsRequest(with_details=with_details)
                response = await client.call(
                    "/tercetpb.ClusterHealth/Reports", query, ReportsResponse.FromString
                )
                assert [parts_of(report) for report in response.reports] == [expected] * 3
        peer_url = cluster.replicas["n1"].members()[0].peer_urls[0]
        shown = json.loads((await http_request(Dialer(sim.world_for("app")), peer_url, "/report")).body)
        assert "term" in shown
        assert not OPTIONAL_PARTS & set(shown)

    in_cluster(test)


def test_member_ignores_unknown_fields_of_a_query_and_rejects_a_malformed_one() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        calls = cluster.parts["n1"].peer_calls
        query = msgspec.msgpack.encode({"with_details": True, "with_temperature": True})
        (report,) = ReportsResponse.FromString(await calls.serve(REPORT_METHOD, query)).reports
        assert report.details.version == "0+sim"
        with pytest.raises(RpcError, match="request for a report"):
            await calls.serve(REPORT_METHOD, b"")

    in_cluster(test, members=1)


def test_console_accepts_unknown_and_missing_fields_and_omits_a_malformed_report() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async def respond_as_another_build(_: bytes) -> bytes:
            report = MemberReport(member_id=cluster.replicas["n2"].member_id, details=MemberDetails(quota=7))
            field_1000 = b"\xc0\x3e\x01"
            report.MergeFromString(field_1000)
            report.details.MergeFromString(field_1000)
            return ReportsResponse(reports=[report]).SerializeToString()

        async def respond_with_garbage(_: bytes) -> bytes:
            return b"\xff"

        await sim.sleep(1)
        cluster.parts["n2"].peer_calls.register(REPORT_METHOD, respond_as_another_build)
        cluster.parts["n3"].peer_calls.register(REPORT_METHOD, respond_with_garbage)
        _, _, body = await request(sim, "n1", "GET", "/ui/cluster", b"")
        own, other_build, malformed = (member["state"] for member in json.loads(body)["members"])
        assert {"version", "db_size", "db_in_use", "quota"} <= set(own)
        assert set(own["load"]) == {"time", "requests", "fsync", "lag"}
        assert other_build["quota"] == 7
        assert "load" not in other_build
        assert malformed is None

    in_cluster(test, enable_ui=True)
