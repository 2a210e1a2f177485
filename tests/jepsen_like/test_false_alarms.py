"""Regression tests for runs in which a campaign reported a false alarm."""

from typing import Any, Final

import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.workloads.accepted_errors import ERRORS
from tercet.jepsen_like.workloads.clients.v2 import V2Client
from tercet.jepsen_like.workloads.pacing import Pacing
from tercet.net.request_memory import HOLD_SECONDS
from tercet.net.server.http.uploads import Uploads
from tercet.sim.cluster import Cluster
from tercet.sim.faults import operator
from tercet.sim.faults.catalog import Fault
from tercet.sim.world.world import SimWorld

from ..simulated_cluster import in_cluster

PLANS: Final = {
    "a client's first library watch starts after the last write": Plan(
        seed=1, nodes=1, seconds=2.0, clients=3, workloads=("kubernetes",), knobs={},
        schedule=(Fault(0, "isolate", 2000, ("c2",)),), pacing=Pacing(seconds=0.5),
    ),
    "a client's clock leaps while it waits for a token to expire": Plan(
        seed=1, nodes=1, seconds=1.5, clients=1, workloads=("register", "tokens"), knobs={}, pause_ms=2000,
        schedule=(Fault(0, "auth", 1500), Fault(1000, "clock-leap", 0, ("c1",), 3000)),
    ),
    "startup fsyncs on a slow disk finish long after healing": Plan(
        seed=19_000_023, nodes=5, seconds=5.0, clients=3, workloads=("watch", "signed-tokens"),
        knobs={}, pause_ms=1000,
        schedule=(Fault(3537, "slow-disk", 500, ("n4",), 20_000), Fault(3714, "power-cut", 200, ("n4",))),
    ),
    "a feature workload restarts a compacted watch until it times out": Plan(
        seed=19_000_042, nodes=5, seconds=8.0, clients=2, workloads=("mix", "leases", "auto-compaction"),
        knobs={}, pause_ms=2000, schedule=(),
    ),
    "a member defers a transaction behind the same client's unread range streams": Plan(
        seed=1, seconds=1.0, clients=1, workloads=("register", "large-range"), pause_ms=2000, schedule=(),
        knobs={
            "limits.max_unread_bytes": 200, "net.work_budget.STEPS_MAX": 1,
            "core.mvcc.incremental.FIRST_BATCH": 1, "core.mvcc.incremental.PAGE_KEYS": 3,
            "net.client.rpc.framing.STREAM_WINDOW": 300,
        },
    ),
    "a restarted member leads, and tracks a lease, before the checker observes it": Plan(
        seed=2_614_055, nodes=3, seconds=6.0, clients=5, workloads=("watch", "lock", "upgrades"),
        pause_ms=1000,
        schedule=(
            Fault(259, "black-hole", 2500, ("n3",), 0),
            Fault(259, "disk-errors:snapshot.receive.written", 4000, ("n3",), 1),
            Fault(300, "rolling-restart", 0, (), 0),
            Fault(431, "disk-errors:committer.commit.before", 4000, ("n2",), 1),
            Fault(1385, "black-hole", 2500, ("n3",), 0),
            Fault(1385, "disk-errors:snapshot.receive.written", 4000, ("n3",), 1),
            Fault(1548, "disk-errors:committer.commit.before", 4000, ("n2",), 1),
            Fault(2791, "clock-rate", 2403, ("leader",), -50000),
            Fault(2791, "isolate-leader", 2403, ("leader",), 0),
            Fault(3000, "stalled-readers", 1500, ("leader",), 0),
            Fault(3279, "duplicate", 1736, ("n1",), 29), Fault(4700, "clock-jump", 1300, ("n1",), 29916),
            Fault(5514, "clog", 486, ("leader",), 0),
        ),
        knobs={
            "wal_segment_bytes": 4096, "snapshot_count": 5, "snapshot_catchup_entries": 3,
            "value_cache_bytes": 4096, "compaction_batch_limit": 20, "net.work_budget.STEPS_MAX": 1,
            "net.peers.snapshot_receive.COMMIT_CHUNKS": 1, "net.peers.snapshot_send.CHUNK_BYTES": 500,
            "net.peers.snapshot_send.PROGRESS_SECONDS": 10, "sim.world.connection.CAPACITY": 40000,
            "net.background.v2_expiry._EXPIRED_PER_ENTRY": 1, "limits.apply_gap": 200,
            "net.peers.snapshot_receive.IDLE_SECONDS": 1, "limits.pause_bytes": 2000,
            "net.peers.snapshot_send.ATTEMPTS_MAX": 1, "core.mvcc.incremental.PAGE_BYTES": 500,
            "limits.max_unread_bytes": 4000, "net.response_memory.CONNECTION_BYTES": 12000,
            "net.response_memory.MEMBER_BYTES": 24000, "net.response_memory.MEMBER_BYTES_MAX": 48000,
            "net.response_memory.SMALL_BYTES": 500, "net.server.services.watcher.CHUNK_BYTES": 500,
            "net.server.services.watcher._READ_EVENTS": 1, "core.wire.http2.send._BURST_BYTES": 262144,
        },
    ),
}  # fmt: skip


@pytest.mark.parametrize("what", PLANS)
def test_former_false_alarm_is_valid(what: str) -> None:
    outcome, _ = run_plan(PLANS[what])
    assert outcome.verdict == "valid", outcome.reason


def test_full_database_excuses_a_v2_workload_after_healing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def stay_full(*_: object) -> None:
        pass

    monkeypatch.setattr("tercet.jepsen_like.workloads.kv.recover_from_quota", stay_full)
    workloads = ("quota", "v2-keys")
    outcome, record = run_plan(
        Plan(
            seed=1, nodes=1, seconds=3.0, clients=3, workloads=workloads, pause_ms=100, schedule=(), knobs={}
        )
    )
    assert any("space exceeded" in one.error for one in record.history.operations)
    assert outcome.verdict == "valid", outcome.reason


def test_every_definite_error_has_one_cause() -> None:
    definite = [one for one in vars(rpc_errors).values() if isinstance(one, rpc_errors.RpcRejected)]
    assert sorted(str(one) for listed in ERRORS.values() for one in listed) == sorted(map(str, definite))


def test_learner_may_reject_a_feature_workload(monkeypatch: pytest.MonkeyPatch) -> None:
    call_unary = operator.call_unary

    async def promote_late(client: Any, method: str, request: Any) -> Any:
        if method.endswith("MemberPromote"):
            await trio.sleep(2)
        return await call_unary(client, method, request)

    monkeypatch.setattr(operator, "call_unary", promote_late)
    plan = Plan(
        seed=1, nodes=1, seconds=2.0, clients=1, pause_ms=2000, knobs={},
        workloads=("register", "stale-read"), schedule=(Fault(0, "grow", 2000, (), 1),),
    )  # fmt: skip
    outcome, record = run_plan(plan)
    errors = {one.error for one in record.history.operations if one.f.startswith("stale-read.")}
    assert rpc_errors.NOT_SUPPORTED_FOR_LEARNER.message in errors
    assert outcome.verdict == "valid", outcome.reason


def test_feature_workload_outlasts_requests_that_hold_admission(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write that was lost with a leader counts until it times out, and others may wait behind it."""
    charge = Uploads.charge

    async def charge_late(self: Uploads, received: int, headers: dict[str, str]) -> None:
        if received > 10:
            await trio.sleep_until(HOLD_SECONDS)
        await charge(self, received, headers)

    monkeypatch.setattr(Uploads, "charge", charge_late)
    monkeypatch.setattr("tercet.jepsen_like.workloads.features.base._GATEWAY_FRACTION", 1.0)
    plan = Plan(
        seed=1, nodes=1, seconds=0.5, clients=2, workloads=("register", "monotonic-reads"), schedule=(),
        knobs={"net.server.http.uploads.SMALL_BODY_BYTES": 10},
    )  # fmt: skip
    outcome, _ = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason


def test_v2_read_that_times_out_on_the_member_has_an_unknown_outcome() -> None:
    """A workload once took such a quorum read as proof that the member had caught up."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(1)
        sim.kill("n2")
        async with V2Client(sim.world_for("c1"), "n1") as client:
            with pytest.raises(OutcomeUnknown, match="Raft Internal Error"):
                await client.request("GET", "/", quorum="true")

    in_cluster(test, members=2, enable_v2=True)
