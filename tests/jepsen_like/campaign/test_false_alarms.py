"""Correct behavior that a campaign must not report as a violation."""

from typing import Any, Final

import msgspec
import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.campaign.constraints import parse_constraints
from tercet.jepsen_like.campaign.plan import Plan, Record, run_plan
from tercet.jepsen_like.campaign.planner import campaign_plans
from tercet.jepsen_like.history.format import Operation
from tercet.jepsen_like.workloads.accepted_errors import ERRORS
from tercet.jepsen_like.workloads.clients.v2 import V2Client
from tercet.jepsen_like.workloads.features.concurrency.lock_waiters import _WaitQueueModel
from tercet.jepsen_like.workloads.pacing import Pacing
from tercet.net.client.recipes.spread.participant import Participant
from tercet.net.client.rpc.client import RpcClient
from tercet.net.common.fairness import Shares
from tercet.net.common.request_memory import HOLD_SECONDS
from tercet.net.server.http.uploads import Uploads
from tercet.sim.checkers.lease_timing import LeaseTimingChecker
from tercet.sim.cluster import Cluster
from tercet.sim.faults import mixed_settings, operator
from tercet.sim.faults.catalog import Fault
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster

pytestmark = pytest.mark.costly

PLANS: Final = {
    "late watch": Plan(
        seed=1, pause_ms=2000, nodes=1, seconds=2.0, clients=3, workloads=("kubernetes",), knobs={},
        schedule=(Fault(0, "isolate", 2000, ("c2",)),), pacing=Pacing(seconds=0.5),
    ),
    "clock leap": Plan(
        seed=1, nodes=1, seconds=1.5, clients=1, workloads=("register", "tokens"), knobs={}, pause_ms=2000,
        schedule=(Fault(0, "auth", 1500), Fault(1000, "clock-leap", 0, ("c1",), 3000)),
    ),
    "slow startup": Plan(
        seed=19_000_023, nodes=5, seconds=5.0, clients=3, workloads=("watch", "signed-tokens"),
        knobs={}, pause_ms=1000,
        schedule=(Fault(3537, "slow-disk", 500, ("n4",), 24_000), Fault(3714, "power-cut", 200, ("n4",))),
    ),
    "compacted watch": Plan(
        seed=19_000_042, nodes=5, seconds=8.0, clients=2, workloads=("mix", "leases", "auto-compaction"),
        knobs={}, pause_ms=2000, schedule=(),
    ),
    "unread streams": Plan(
        seed=1, seconds=1.0, clients=1, workloads=("register", "large-range"), pause_ms=2000, schedule=(),
        knobs={
            "limits.max_unread_bytes": 200, "work_budget.steps_max": 1,
            "range.first_batch": 1, "range.page_keys": 3,
            "client.stream_window": 300,
        },
    ),
}  # fmt: skip


def run_valid(what: str) -> Record:
    outcome, record = run_plan(PLANS[what])
    assert outcome.verdict == "valid", outcome.reason
    return record


def successful(record: Record, function: str) -> list[Operation]:
    return [call for call in record.history.operations if call.f == function and call.outcome == "ok"]


def test_first_library_watch_may_start_after_the_last_write() -> None:
    record = run_valid("late watch")
    (watch,) = (watch for watch in record.history.watches if watch.process == 1)
    assert watch.start_revision > 1 and not watch.batches


def test_clock_of_a_client_may_leap_while_it_waits_for_a_token_to_expire() -> None:
    record = run_valid("clock leap")
    leap_ns = record.result.began + 10**9
    logins = [call.invoke for call in successful(record, "tokens.log-in")]
    assert record.result.faults_fired["clock-leap"] == 1
    assert min(logins) < leap_ns < max(logins)


def test_startup_fsyncs_on_a_slow_disk_may_finish_long_after_healing() -> None:
    record = run_valid("slow startup")
    (restart,) = (event for event in record.result.timeline if event.text.startswith("restarts"))
    assert restart.at > 36  # over 30 s after healing


def test_lease_workload_watches_for_an_expiry_during_automatic_compaction() -> None:
    points = run_valid("compacted watch").result.points
    assert points["entry COMPACTION"] and points["entry LEASE_EXPIRE"]


def test_client_may_send_a_transaction_while_it_has_unread_range_streams() -> None:
    record = run_valid("unread streams")
    first = successful(record, "large-range.begin")[0]
    rest = successful(record, "large-range.rest")[0]
    assert any(first.invoke < call.invoke < rest.invoke for call in successful(record, "large-range.change"))


def test_restarted_member_may_track_a_lease_before_the_checker_observes_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    observe = LeaseTimingChecker.__call__

    def observe_only_starts(checker: LeaseTimingChecker, name: str, event: object, *step: Any) -> None:
        if event is None:
            observe(checker, name, event, *step)

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            lease = await operator.call_unary(client, "Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=10))
        with monkeypatch.context() as patch:
            patch.setattr(LeaseTimingChecker, "__call__", observe_only_starts)
            sim.kill("n1")
            await sim.sleep(0.1)
            sim.restart("n1")
            await sim.sleep(6)
        request = rpc.LeaseTimeToLiveRequest(ID=lease.ID)
        async with cluster.client("c1") as client:
            assert (await operator.call_unary(client, "Lease/LeaseTimeToLive", request)).TTL > 0
            await sim.sleep(8)
            assert (await operator.call_unary(client, "Lease/LeaseTimeToLive", request)).TTL == -1

    in_cluster(test, members=1)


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


def test_failing_task_of_spread_may_stay_in_a_full_database(monkeypatch: pytest.MonkeyPatch) -> None:
    is_database_full = Participant.is_database_full
    answers = []

    async def record_answer(participant: Participant) -> bool:
        answers.append(await is_database_full(participant))
        return answers[-1]

    monkeypatch.setattr(Participant, "is_database_full", record_answer)
    [plan] = campaign_plans([918_155], parse_constraints(workloads="spread,spread-table"))
    outcome, _ = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason
    assert any(answers)


TRANSACTIONS: Final = Plan(
    seed=1, nodes=1, seconds=0.5, clients=1, pause_ms=2000, workloads=("register", "transactions")
)


def test_limit_of_mixed_settings_may_reject_requests_after_healing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(mixed_settings.SHARED_LIMITS, "waiting_bytes", (5000,))
    monkeypatch.setattr(mixed_settings, "_SMALL_LIMIT_PROBABILITY", 1.0)
    outcome, record = run_plan(msgspec.structs.replace(TRANSACTIONS, mixed_settings=True))
    assert outcome.verdict == "valid", outcome.reason
    assert rpc_errors.TOO_MANY_REQUESTS.message in {call.error for call in record.history.operations}
    assert not outcome.features


def test_only_a_lowered_limit_may_reject_requests_after_healing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Shares, "admits", lambda shares, party, limit, amount=1: shares.total + amount < 5000)
    outcome, _ = run_plan(TRANSACTIONS)
    assert [violation.property for violation in outcome.violations] == ["progress"]
    outcome, _ = run_plan(msgspec.structs.replace(TRANSACTIONS, knobs={"max_uncommitted_bytes": 20_000}))
    assert outcome.verdict == "valid", outcome.reason


def test_final_iteration_completes_although_few_events_are_retained(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every iteration of the full size emits more events than the cluster retains."""
    monkeypatch.setattr("tercet.jepsen_like.workloads.features.machines.exactly_once._CALLS_PER_CALLER", 16)
    plan = Plan(
        seed=1, nodes=1, seconds=0.1, clients=1, pause_ms=2000, knobs={"machines.events_max": 24},
        workloads=("register", "exactly-once"), schedule=(),
    )  # fmt: skip
    outcome, _ = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason
    assert "exactly-once" in outcome.features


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
    held_seconds = []

    async def charge_late(self: Uploads, received: int, headers: dict[str, str]) -> None:
        if received > 10:
            held_seconds.append(HOLD_SECONDS - trio.current_time())
            await trio.sleep_until(HOLD_SECONDS)
        await charge(self, received, headers)

    monkeypatch.setattr(Uploads, "charge", charge_late)
    monkeypatch.setattr("tercet.jepsen_like.workloads.features.base._GATEWAY_FRACTION", 1.0)
    plan = Plan(
        seed=1, pause_ms=2000, nodes=1, seconds=0.5, clients=2,
        workloads=("register", "monotonic-reads"), schedule=(),
        knobs={"http.small_body_bytes": 10},
    )  # fmt: skip
    outcome, _ = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason
    assert max(held_seconds) > HOLD_SECONDS / 2


def test_v2_read_that_times_out_on_the_member_has_an_unknown_outcome() -> None:
    """A workload must not take such a quorum read as proof that the member has caught up."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(1)
        sim.kill("n2")
        async with V2Client(sim.world_for("c1"), "n1") as client:
            with pytest.raises(OutcomeUnknown, match="Raft Internal Error"):
                await client.request("GET", "/", quorum="true")

    in_cluster(test, members=2, enable_v2=True)


def test_holder_may_lose_its_lock_while_the_workload_delays_the_watch_of_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    queue_up = _WaitQueueModel._queue_up
    losses = []

    async def queue_up_and_lose_the_lock(model: _WaitQueueModel) -> None:
        await queue_up(model)
        if model.group.participants[model.size].proxy._delays_watches:
            holder = model.contenders[0]
            await holder.evict()
            await model.group.until("the loss of the lock", lambda: holder.has_ended)
            losses.append(holder)

    monkeypatch.setattr(_WaitQueueModel, "_queue_up", queue_up_and_lose_the_lock)
    workloads = ("register", "lock")
    outcome, _ = run_plan(
        Plan(
            seed=1, nodes=1, seconds=3.0, clients=3, workloads=workloads, knobs={}, pause_ms=500, schedule=()
        )
    )
    assert outcome.verdict == "valid", outcome.reason
    assert losses


def test_replaced_member_may_publish_its_client_urls_after_healing(monkeypatch: pytest.MonkeyPatch) -> None:
    members = RpcClient.members
    unpublished = []

    async def list_before_the_publication(client: RpcClient, *, linearizable: bool = False) -> Any:
        listed = list(await members(client, linearizable=linearizable))
        if linearizable and not unpublished:
            listed[0] = msgspec.structs.replace(listed[0], name="", client_urls=())
            unpublished.append(listed[0])
        return listed

    monkeypatch.setattr(RpcClient, "members", list_before_the_publication)
    workloads = ("register", "members")
    outcome, _ = run_plan(
        Plan(seed=1, seconds=1.0, clients=1, workloads=workloads, knobs={}, pause_ms=2000, schedule=())
    )
    assert outcome.verdict == "valid", outcome.reason
    assert unpublished
