"""Simulated cluster runs are valid and reproducible, and they detect planted bugs."""

import json
import re
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from tercet.core.rpc_errors import NO_SPACE
from tercet.core.trace import read_trace
from tercet.jepsen_like.campaign.constraints import Constraints, parse_constraints
from tercet.jepsen_like.campaign.journal import load_campaign
from tercet.jepsen_like.campaign.plan import Plan, RunResult, run_plan
from tercet.jepsen_like.campaign.planner import campaign_plans
from tercet.jepsen_like.campaign.runner import CampaignListener, Summary, run_campaign
from tercet.jepsen_like.campaign.store import load_plan
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.checkers.errors import KEY_ERRORS
from tercet.jepsen_like.checkers.linearizable import check_linearizable
from tercet.jepsen_like.checkers.models import MODELS
from tercet.jepsen_like.history.format import Response
from tercet.jepsen_like.history.readers import read_history
from tercet.jepsen_like.workloads.kv import KvClient, Requests
from tercet.jepsen_like.workloads.registry import WORKLOADS, parse_workloads, workload_names
from tercet.sim.faults.catalog import LEADER, Fault

from tests.support.plans import seeded_plan
from tests.support.plugins.tiers import nightly, nightly_except

pytestmark = pytest.mark.costly

#: A planted bug that a watch soon reveals. Bugs that break the cluster make a run 20 times slower.
PLANTED = "premature-progress"


def test_workload_with_an_unknown_request_kind_is_rejected_when_it_is_defined() -> None:
    with pytest.raises(ValueError, match=r"unknown request kind .delte.*delete"):
        Requests({"put": 1, "delte": 1})


@pytest.mark.parametrize("workload", nightly_except(workload_names(features=False), {"kubernetes"}))
def test_every_workload_is_valid_without_faults(workload: str) -> None:
    outcome, record = run_plan(
        seeded_plan(seed=5, seconds=2.0, workloads=(workload,), clients=3, pause_ms=400, schedule=())
    )
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.operations > 10
    assert outcome.faults_fired == {}
    assert {operation.process for operation in record.history.operations} == {0, 1, 2}
    may_fail = ("cas", "delete", "refresh") if workload == "v2" else ("revoke", "expire")
    failed = [o for o in record.history.operations if o.outcome != "ok" and o.f not in may_fail]
    allowed = KEY_ERRORS | ({NO_SPACE.message} if workload == "quota" else set())
    assert {o.error for o in failed} <= allowed, "no other error is allowed without faults"
    client = WORKLOADS[workload].client
    if workload == "v2" or (isinstance(client, KvClient) and client.watchers):
        assert any(batch.events for watch in record.history.watches for batch in watch.batches)


@pytest.mark.parametrize(("text", "expected"), [
    ("any", ("watch",)),
    ("txn", ("txn",)),
    ("lock", ("watch", "lock")),
    ("lock, txn,leases,lock", ("txn", "lock", "leases")),
    ("txn,all", ("txn", *workload_names(features=True))),
])  # fmt: skip
def test_seed_selects_only_the_workloads_that_are_left_open(text: str, expected: tuple[str, ...]) -> None:
    [plan] = campaign_plans([1], parse_constraints(workloads=text))
    assert plan.workloads == expected


def test_name_of_a_workload_file_is_not_split() -> None:
    assert parse_workloads("a,b.py") == ("a,b.py",)


@pytest.mark.parametrize(
    ("seed", "constraints"),
    [
        (11, parse_constraints("kill,isolate", "txn,lock", sizes=(3,), seconds=0.5)),
        nightly(11, parse_constraints(seconds=1.5)),
        nightly(12, parse_constraints(seconds=1.5)),
    ],
)
def test_run_is_identical_across_hash_seeds_and_processes(seed: int, constraints: Constraints) -> None:
    [plan] = campaign_plans([seed], constraints)
    [outcome] = run_campaign([plan], jobs=1, check_determinism=True)
    assert outcome.verdict == "valid"
    again, _ = run_plan(plan)
    assert again.digest == outcome.digest, "the digest must also match in this process"
    assert again.operations == outcome.operations


def test_tracing_keeps_the_digest_and_writes_a_readable_trace() -> None:
    plan = seeded_plan(
        seed=11, clients=2, pause_ms=2000, workloads=("register", "tokens"), seconds=1.0, knobs={}
    )
    parts: list[bytes] = []
    traced, _ = run_plan(plan, parts.append)
    plain, _ = run_plan(plan)
    assert traced.digest == plain.digest
    assert len(read_trace(b"".join(parts)).records) > 100


def test_retried_indeterminate_call_is_recorded_as_two_operations() -> None:
    faults = (Fault(0, "client-retry", 6000), Fault(500, "power-cut", 1500, (LEADER,)))
    outcome, record = run_plan(
        seeded_plan(seed=1, pause_ms=2000, workloads=("append",), seconds=6.0, clients=5, schedule=faults)
    )
    assert (outcome.verdict, outcome.reason) == ("valid", "")
    requests = [(one.process, one.f, one.key, one.value) for one in record.history.operations]
    assert 0 < outcome.points["tried again"] <= len(requests) - len({str(one) for one in requests})


def parts_of(plan: Plan) -> int:
    """Return the number of elements that shrinking can remove from a plan."""
    final_phases = 1 if plan.until is None else 0
    return len(plan.schedule) + plan.clients + len(plan.knobs) + final_phases - len(plan.idle)


def test_planted_bug_is_found_stored_shrunk_replayed_and_reported(tmp_path: Path) -> None:
    invoked = CliRunner().invoke(
        campaign,
        ["run", "--seeds", "1..60", "--faults", "scenarios:slow-watchers,compacting", "--seconds", "2",
         "--workload", "watch", "--mutation", PLANTED, "--fail-fast", "--shrink", "0", "--nodes", "1",
         "--jobs", "1", "--folder", str(tmp_path)],
    )  # fmt: skip
    assert invoked.exit_code == 1, invoked.output
    outcome = load_campaign(tmp_path).outcomes[-1]
    assert outcome.verdict == "invalid"
    kept = tmp_path / f"seed-{outcome.seed}"
    assert f"tercet campaign replay {kept}" in invoked.output
    assert load_plan(kept) == outcome.plan
    assert len(read_history((kept / "history.cbor").read_bytes())) >= outcome.operations
    assert read_trace((kept / "run.trace").read_bytes()).records

    shrunk = CliRunner().invoke(campaign, ["shrink", str(kept / "plan.json"), "--runs", "4", "--jobs", "1"])
    assert shrunk.exit_code == 1, shrunk.output
    short = load_plan(kept / "shrunk")
    assert parts_of(short) < parts_of(outcome.plan)
    for line in (
        "Watch guarantee violated",
        r">[ +\d.]+  c\d +the watch delivers",
        # The notification may skip a deletion at the start revision, which has a property of its own.
        "VIOLATION: (bookmarkable|reliable start) on c",
    ):
        assert re.search(line, shrunk.stdout), shrunk.stdout
    assert "after 0 runs: " in shrunk.stderr

    again = CliRunner().invoke(campaign, ["replay", str(kept / "shrunk")])
    assert again.exit_code == 1
    assert "digest matches the original run" in again.output
    shipped, _ = run_plan(msgspec.structs.replace(short, mutation=""))
    assert shipped.verdict == "valid", "the plan must pass without the planted bug"

    report = CliRunner().invoke(campaign, ["report", str(tmp_path)])
    assert report.exit_code == 1
    assert "1 invalid" in report.output and f"seed {outcome.seed}" in report.output
    listed = CliRunner().invoke(campaign, ["list", str(tmp_path.parent), "--json"])
    failing = {one["campaign"]: one["failing"] for one in map(json.loads, listed.output.splitlines())}
    assert outcome.seed in failing[str(tmp_path)]  # the others belong to other tests


def test_unknown_names_are_rejected_before_running() -> None:
    for wrong in (["--mutation", "B99"], ["--faults", "meteor"], ["--nodes", "three"], ["--seeds", "9..1"]):
        invoked = CliRunner().invoke(campaign, ["run", *wrong])
        assert invoked.exit_code == 2, wrong
    assert CliRunner().invoke(campaign, ["replay", "no-such-folder"]).exit_code == 2


def test_summary_aggregates_results() -> None:
    def outcome(seed: int, verdict: str, checker: str = "") -> RunResult:
        return RunResult(
            seed=seed, digest="", verdict=verdict, checker=checker, virtual_seconds=1, cpu_seconds=2,
            check_seconds=0, faults_fired={"kill": 2}, operations=10, unknown_operations=0,
            plan=Plan(seed=seed),
        )  # type: ignore[arg-type]  # fmt: skip

    summary = Summary()
    assert summary.verdict == "unknown"
    summary.add(outcome(1, "valid"))
    assert summary.verdict == "valid"
    summary.add(outcome(2, "unknown"))
    assert summary.verdict == "unknown"
    summary.add(outcome(3, "invalid", "determinism"))
    assert (summary.verdict, summary.mismatches, summary.failing) == ("invalid", 1, [2, 3])
    assert (summary.operations, summary.faults_fired) == (30, {"kill": 6})


def test_the_search_agrees_with_the_revisions() -> None:
    """Compare two independent checkers: the revision-guided one and a search that ignores revisions."""
    _, record = run_plan(
        seeded_plan(seed=21, nodes=1, seconds=6.0, workloads=("register",), clients=4, pause_ms=150)
    )
    registers = []
    for operation in record.history.operations:
        if operation.keep in ("value", "both"):  # such a put leaves the register as it is
            continue
        response = operation.result
        operation = msgspec.structs.replace(operation, keep="", prev_kv=False, view=None)  # etcd options
        if operation.f == "put":
            registers.append(msgspec.structs.replace(operation, f="write", result=None))
        else:
            seen = response.kvs[0].value if isinstance(response, Response) and response.kvs else None
            registers.append(msgspec.structs.replace(operation, f="read", result=seen))
    assert len(registers) > 50
    found = check_linearizable(registers, MODELS["register"])
    assert found.verdict == record.verdict.verdict == "valid", found.reason


@pytest.mark.parametrize("seed", [3, nightly(4)])
def test_removed_member_stuck_at_startup_is_not_a_stalled_watch(seed: int) -> None:
    """A watch client that connects to that member at the end must move to another one."""
    schedule = (
        Fault(500, "replace", 0, ("n1",)), Fault(900, "slow-disk", 3000, ("n1",), 20000),
        Fault(1000, "kill", 100, ("n1",)), Fault(1500, "kill", 100, ("n1",)),
    )  # fmt: skip
    plan = Plan(
        seed=seed, seconds=4.0, clients=3, workloads=("watch",), pause_ms=500, knobs={},
        schedule=schedule,
    )  # fmt: skip
    outcome, record = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.faults_fired == {"replace": 1, "slow-disk": 1, "kill": 2}
    events = [event.text for event in record.result.timeline if event.host == "n1"]
    assert events[-1] == "is killed", "n1 has completed its restart"


def test_campaign_that_is_interrupted_at_a_failure_has_saved_its_plan(tmp_path: Path) -> None:
    class Interrupter(CampaignListener):
        def on_failure(self, outcome: RunResult) -> None:
            raise KeyboardInterrupt

    plan = Plan(seed=1, seconds=1.0, mutation="ack-before-fsync", fail_fast=True)
    with pytest.raises(KeyboardInterrupt):
        next(run_campaign([plan], folder=tmp_path, listener=Interrupter()))
    assert load_plan(tmp_path / "seed-1") == plan
