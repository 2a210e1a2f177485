"""Warnings about slow requests in a simulated cluster."""

from __future__ import annotations

from collections.abc import Mapping
from unittest.mock import Mock

import pytest

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.warning_limiter import INTERVAL_SECONDS, LINES_MAX, SUMMARY
from tercet.net.server.diagnostics import recorder
from tercet.sim.cluster import Cluster
from tercet.sim.faults.operator import call_unary
from tercet.sim.world.world import SimWorld

from tests.support.sim.users import make_users, user
from tests.support.simulated_cluster import in_cluster


def warnings(sim: SimWorld, message: str) -> list[Mapping[str, object]]:
    return [fields for _, level, text, fields in sim.host("n1").lines if (level, text) == ("warn", message)]


def test_slow_request_is_logged_with_its_key_and_user_but_no_secret() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("app") as client:
            await make_users(client)
            await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
        await sim.sleep(INTERVAL_SECONDS)
        async with user(sim, "app", "alice", *cluster.endpoints) as alice:
            await alice.put(b"a/1", b"hunter2")
        call = warnings(sim, "request stats")[-1]
        assert (call["response type"], call["user"]) == ("/etcdserverpb.KV/Put", "alice")
        assert call["request content"] == 'key:"a/1"'
        assert str(call["remote"]).startswith("10.")
        entry = warnings(sim, "apply request took too long")[-1]
        assert (entry["operation"], entry["user"], entry["request"]) == ("Put", "alice", 'key:"a/1"')
        assert not any(secret in str(sim.host("n1").lines) for secret in ("hunter2", "alice's"))

    in_cluster(
        test, members=1, bcrypt_cost=4, warning_unary_request_duration=1e-9, warning_apply_duration=-1.0
    )


@pytest.mark.costly
def test_suppressed_slow_requests_are_counted_and_audited_but_not_parsed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    summarize = Mock(wraps=recorder.summarize)
    monkeypatch.setattr(recorder, "summarize", summarize)

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("app") as client:
            for number in range(LINES_MAX + 15):
                await client.put(b"key/%d" % number, b"v")
                await sim.sleep(0.2)
        await sim.sleep(INTERVAL_SECONDS)
        assert len(warnings(sim, "request stats")) == summarize.call_count == LINES_MAX
        assert warnings(sim, SUMMARY) == [{"message": "request stats", "suppressed": 15}]
        assert sim.world_for("n1").disk.read("/audit.log").count(b"key/") == LINES_MAX + 15

    in_cluster(test, members=1, warning_unary_request_duration=1e-9, audit_log="/audit.log")
