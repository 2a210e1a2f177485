"""Tests that each limit strikes every workload, ends, and justifies its error only while it lasts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from tercet.core import rpc_errors
from tercet.core.alarms import Alarms
from tercet.core.auth.tokens import SimpleTokens
from tercet.core.command import Command
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.campaign.plan import Plan, Record, run_plan
from tercet.net.background.lease_expiry import LeaseExpirer
from tercet.net.replica.proposal_queue import ProposalQueue
from tercet.net.storage.quota import Quota
from tercet.sim.faults.schedules import read_faults

from tests.support.plugins.tiers import nightly
from tests.tools.default_campaign import default_plans

#: The least share of each workload's runs that has the fault.
SHARES_MIN = {
    "database-full": 0.1,
    "compact": 0.1,
    "overload": 0.05,
    "reject-own-work": 0.2,
    "expire-tokens": 0.1,
    "revoke-permission": 0.05,
}
_PLAN = Plan(
    seed=1, nodes=1, seconds=2.0, clients=2, workloads=("register",), pause_ms=200, schedule=(), knobs={}
)
_FULL = replace(_PLAN, schedule=read_faults("database-full@500+700"))


def outcomes_of_puts(record: Record) -> list[str]:
    """Return the error of each put in order, or "" for a success."""
    return [call.error for call in record.history.operations if call.f == "put"]


@pytest.mark.nightly
def test_every_limit_meets_every_workload() -> None:
    kinds_by_workload: dict[str, list[set[str]]] = {}
    for plan in default_plans(range(1, 1001)):
        if plan.lasting:
            continue
        for name in plan.workloads:
            kinds_by_workload.setdefault(name, []).append({fault.kind for fault in plan.schedule})

    too_rare = [
        (name, kind)
        for name, runs in kinds_by_workload.items()
        for kind, share_min in SHARES_MIN.items()
        # A rare workload has too few runs for a share.
        if len(runs) >= 50 and sum(kind in kinds for kinds in runs) < share_min * len(runs)
    ]
    assert too_rare == []


@pytest.mark.costly
@pytest.mark.parametrize(("faults", "error"), [
    ("database-full@500+700", rpc_errors.NO_SPACE),
    ("auth@0+2000,revoke-permission@1000+500", rpc_errors.PERMISSION_DENIED),
])  # fmt: skip
def test_limit_rejects_writes_until_it_ends(faults: str, error: rpc_errors.RpcError) -> None:
    outcome, record = run_plan(replace(_PLAN, schedule=read_faults(faults)))
    assert outcome.verdict == "valid", outcome.reason
    puts = outcomes_of_puts(record)
    assert error.message in puts
    assert puts[-1] == ""


@pytest.mark.costly
def test_clients_replace_expired_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    use = SimpleTokens.use
    expired: list[int] = []

    def use_and_record(self: SimpleTokens, secret: str, index: int, now: float) -> str | None:
        is_known = bool(self.owner(secret, index))
        user = use(self, secret, index, now)
        if is_known and user is None:
            expired.append(index)
        return user

    monkeypatch.setattr(SimpleTokens, "use", use_and_record)
    outcome, record = run_plan(replace(_PLAN, schedule=read_faults("auth@0+2000,expire-tokens@500+500")))
    assert outcome.verdict == "valid", outcome.reason
    assert expired
    assert rpc_errors.INVALID_AUTH_TOKEN.message not in outcomes_of_puts(record)


@pytest.mark.costly
def test_no_space_without_a_full_database_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(self: Quota, cost: int, on_rejected: Callable[[rpc_errors.RpcError], None]) -> bool:
        on_rejected(rpc_errors.NO_SPACE)
        return True

    monkeypatch.setattr(Quota, "near_limit", property(lambda _: True, lambda *_: None), raising=False)
    monkeypatch.setattr(Quota, "reject_if_full", reject)
    outcome, _ = run_plan(replace(_PLAN, seconds=0.5))
    assert [violation.cause() for violation in outcome.violations] == [("errors", "justified rejection")]


@pytest.mark.costly
def test_alarm_that_outlasts_the_fault_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    handle = Alarms.handle

    def ignore_disarming(self: Alarms, payload: bytes) -> Any:
        if rpc.AlarmRequest.FromString(payload).action == rpc.AlarmRequest.DEACTIVATE:
            payload = rpc.AlarmRequest().SerializeToString()
        return handle(self, payload)

    monkeypatch.setattr(Alarms, "handle", ignore_disarming)
    outcome, _ = run_plan(replace(_FULL, workloads=("register", "transactions")))
    assert [violation.cause() for violation in outcome.violations] == [("errors", "justified rejection")]


@pytest.mark.costly
@pytest.mark.parametrize(("workloads", "faults", "command"), [
    (("lease-expiry",), "", Command.LEASE_EXPIRE),
    nightly(("register", "auto-compaction"), "", Command.COMPACTION),
    (("register", "machines"), "", Command.MACHINE_WRITES),
    nightly(("register",), ",grow@100+4000=1", Command.MEMBER_PROMOTE),
])  # fmt: skip
def test_cluster_recovers_from_the_rejection_of_its_own_work(
    workloads: tuple[str, ...], faults: str, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    reject = ProposalQueue.reject
    rejected: list[int] = []

    def record_and_reject(self: ProposalQueue, entries: list[bytes], error: rpc_errors.RpcError) -> int:
        rejected.extend(data[0] for data in entries)
        return reject(self, entries, error)

    monkeypatch.setattr(ProposalQueue, "reject", record_and_reject)
    schedule = read_faults(f"reject-own-work@0+8000{faults}")
    outcome, _ = run_plan(replace(_PLAN, seconds=8.0, pause_ms=1000, workloads=workloads, schedule=schedule))
    assert outcome.verdict == "valid", outcome.reason
    assert command in rejected


@pytest.mark.nightly
def test_rejection_reveals_an_expiry_that_is_never_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    callback = LeaseExpirer._expiry_callback

    def ignore_errors(self: LeaseExpirer, lease_id: int, term: int) -> Callable[[Any], None]:
        done = callback(self, lease_id, term)
        return lambda outcome: None if isinstance(outcome, rpc_errors.RpcError) else done(outcome)

    monkeypatch.setattr(LeaseExpirer, "_expiry_callback", ignore_errors)
    plan = replace(_PLAN, seconds=8.0, pause_ms=1000, workloads=("lease-expiry",), fail_fast=True)
    assert run_plan(plan)[0].verdict == "valid"
    assert run_plan(replace(plan, schedule=read_faults("reject-own-work@0+8000")))[0].verdict == "invalid"
