"""Campaigns on real processes, with the same clients, checkers and reports as simulated ones."""

from __future__ import annotations

import random
import re
import sys
from collections import Counter
from collections.abc import Mapping
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
import trio
from click.testing import CliRunner

import tercet
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.jepsen_like.campaign.constraints import Constraints, parse_constraints
from tercet.jepsen_like.campaign.journal import load_campaign
from tercet.jepsen_like.campaign.member_flags import flags_of_fields, generate_flags
from tercet.jepsen_like.campaign.plan import Plan, RunResult, run_plan
from tercet.jepsen_like.campaign.store import load_run
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.real import runner
from tercet.jepsen_like.real.processes import NeverStarted
from tercet.jepsen_like.real.runner import RealRun, require_supported, run_against
from tercet.jepsen_like.real.shrink import shrink_on_processes
from tercet.jepsen_like.real.world import Members, Processes
from tercet.jepsen_like.testing.local_cluster import LocalCluster
from tercet.jepsen_like.workloads.registry import WORKLOADS
from tercet.net.client.rpc.client import RpcClient
from tercet.net.config.command_line import parse
from tercet.reports.run.report import write_report
from tercet.sim.common.violation import Checker, Violation
from tercet.sim.faults.catalog import KINDS, LEADER, Fault, generate_fault
from tercet.sim.faults.nemesis import Nemesis
from tercet.sim.faults.operator import CONFIGURATIONS

from tests.support.plans import seeded_plan

SCHEDULE = (
    Fault(600, "isolate-leader", 1500, (LEADER,)),  # first, while there is certainly a leader
    Fault(1500, "compact", 500, ("n2",), 5),
    Fault(2200, "kill", 500, ("n1",)),
    Fault(2300, "one-way", 1700, ("n2", "n3")),  # long enough for a heartbeat between two followers
    Fault(3200, "pause", 300, ("n3",)),
    Fault(3500, "move-leader", 0, ("n2",)),
    Fault(3600, "rot", 0, ("n1",)),
)
GREEDY = """
async def client(db, rng):
    await db.put("a", "b")

async def check(db):
    assert await db.get("a") is None, "the key exists"
"""


@pytest.mark.parametrize("kind", runner.SUPPORTED_FAULTS[: runner.SUPPORTED_FAULTS.index("kill")])
async def test_network_fault_is_injected_into_the_relays_and_healed(kind: str, nursery: trio.Nursery) -> None:
    world, names = Processes(cast(Any, None), nursery, seed=1), ("n1", "n2", "n3", "n4", "n5")
    for name in names:
        world.host(name)
    nemesis = Nemesis(world, names, lambda: "n1")
    number = nemesis.begin(generate_fault(random.Random(1), kind, names, 1000))
    if kind not in ("reset", "half-open"):  # these apply only if there is a connection
        assert number is not None and nemesis.end(number) and nemesis.fired == {kind: 1}
    assert not nemesis.overrides


def test_injector_of_every_real_fault_is_typed_for_real_hosts() -> None:
    """mypy checks an injector against its annotation, but cannot relate that to ``Trait.REAL``."""
    contexts = {kind: KINDS[kind].inject.__annotations__["context"] for kind in runner.SUPPORTED_FAULTS}
    assert contexts == dict.fromkeys(runner.SUPPORTED_FAULTS, "FaultContext[Hosts]")


def run_until_complete(plan: Plan, directory: Path, operations_min: int = 1) -> RunResult:
    """Repeat a real run until it is valid, all its faults have fired, and it has enough operations.

    The schedule follows real time, so a pause of the host can cut a run short. No run may be invalid.
    """
    faults = Counter(fault.kind for fault in plan.schedule)
    for _ in range(5):
        (outcome,) = run_against([plan], directory)
        assert outcome.verdict != "invalid", outcome.reason
        is_complete = outcome.faults_fired.items() >= faults.items() and outcome.operations >= operations_min
        if is_complete and outcome.verdict == "valid":
            return outcome
    pytest.fail(f"{outcome.operations} operations, faults {outcome.faults_fired}: {outcome.reason}")


@pytest.mark.costly
def test_member_recovers_from_a_full_disk(tmp_path: Path) -> None:
    """On a busy host, the member is still exiting when the fault ends. Some calls must succeed before it."""
    schedule, program = (Fault(1100, "disk-full", 300, ("n1",)),), f"{sys.executable} -m tercet"
    plan = Plan(
        seed=1,
        clients=4,
        pause_ms=200,
        nodes=1,
        seconds=1.5,
        schedule=schedule,
        against=program,
        workloads=("register",),
    )
    run_until_complete(msgspec.structs.replace(plan, pause_ms=20), tmp_path)


@pytest.mark.costly
@pytest.mark.needs("etcd")
def test_etcd_passes_under_a_fault_schedule(tmp_path: Path) -> None:
    # No watches, because etcd 3.4 is known to miss events after a compaction.
    plan = Plan(
        seed=3,
        clients=6,
        pause_ms=200,
        nodes=3,
        seconds=4.0,
        schedule=SCHEDULE,
        against="etcd",
        workloads=("register",),
    )
    run_until_complete(plan, tmp_path, operations_min=21)


@pytest.mark.nightly
@pytest.mark.needs("etcd")
def test_rolling_restart_moves_each_member_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    moved: list[str] = []
    move = Members.move

    def spy(self: Members, name: str) -> None:
        moved.append(name)
        move(self, name)

    monkeypatch.setattr(Members, "move", spy)
    schedule = (Fault(300, "rolling-restart", 0, (), 1),)
    plan = Plan(
        seed=3,
        clients=6,
        pause_ms=200,
        nodes=3,
        seconds=1.0,
        schedule=schedule,
        against="etcd",
        workloads=("register",),
    )
    run_until_complete(plan, tmp_path)
    assert moved == ["n1", "n2", "n3"]


@pytest.mark.nightly
def test_members_get_the_flags_that_features_need(tmp_path: Path) -> None:
    """Without the retention flag nothing is compacted, which the auto-compaction workload reports."""
    plan = Plan(
        seed=3, clients=6, pause_ms=200, nodes=1, seconds=2.0, schedule=(),
        against=f"{sys.executable} -m tercet",
        workloads=("register", "auto-compaction"),
    )  # fmt: skip
    (outcome,) = run_against([plan], tmp_path)
    assert outcome.verdict == "valid", outcome.reason


@pytest.mark.costly
@pytest.mark.parametrize(
    "fields", [*CONFIGURATIONS, WORKLOADS["auto-compaction"].options, WORKLOADS["tokens"].options]
)
def test_restart_flags_parse_to_the_requested_fields(fields: Mapping[str, Any]) -> None:
    flags = flags_of_fields(fields, (sys.executable, "-m", "tercet"))
    config = parse(flags, {}).config
    assert flags
    changed = {name: value for name, value in fields.items() if getattr(config, name) == value}
    assert len(changed) == len(flags)


def test_flag_is_not_passed_under_both_its_old_and_new_name(tmp_path: Path) -> None:
    """etcd 3.6 supports both names and fails to start if it gets both."""
    program = tmp_path / "etcd-3.6"
    program.write_text("#!/bin/sh\necho ' --compaction-batch-limit --experimental-compaction-batch-limit'\n")
    program.chmod(0o755)
    drawn = {name for seed in range(20) for name in generate_flags(seed, (str(program),))}
    assert drawn == {"compaction-batch-limit"}


@pytest.mark.costly
def test_feature_is_skipped_if_members_lack_its_flag(tmp_path: Path) -> None:
    """Such members would never compact, which would be a false alarm."""
    program = tmp_path / "speechless"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    plans = runner.process_plans(range(1, 41), Constraints(), str(program))
    selected = {name for plan in plans for name in plan.features}
    assert "leases" in selected and "auto-compaction" not in selected
    with pytest.raises(
        ValueError, match="--workload mix,auto-compaction needs members with --auto-compaction-retention"
    ):
        require_supported(Plan(seed=1, against=str(program), workloads=("mix", "auto-compaction")))


@pytest.mark.costly
@pytest.mark.parametrize("command", ["run", "replay"])
def test_program_that_fails_to_start_is_a_usage_error(command: str, tmp_path: Path) -> None:
    if command == "run":
        arguments = ["--against", "sleep", "--seeds", "1..1", "--nodes", "1", "--folder", str(tmp_path)]
    else:
        (tmp_path / "plan.json").write_bytes(msgspec.json.encode(Plan(seed=1, nodes=1, against="sleep")))
        arguments = [str(tmp_path), "--trust", "sleep"]
    shown = CliRunner().invoke(campaign, [command, *arguments])
    assert shown.exit_code == 2, shown.output
    assert "sleep failed to serve in a cluster of 1 before any fault" in shown.output
    assert "unrecognized option" in shown.output
    assert not list(tmp_path.glob("seed-*"))


@pytest.mark.costly
@pytest.mark.needs("etcd")
def test_real_failure_is_stored_reported_and_replayed(tmp_path: Path) -> None:
    file = tmp_path / "greedy.py"
    file.write_text(GREEDY)
    options = ["--against", "etcd", "--workload", str(file), "--faults", "none", "--nodes", "1"]
    shown = CliRunner().invoke(
        campaign, ["run", *options, "--seeds", "5..5", "--seconds", "0.5", "--folder", str(tmp_path)]
    )
    assert shown.exit_code == 1, shown.output
    assert "the key exists" in shown.output
    assert shown.output.index("1 run: 0 valid") < shown.output.index("shrinking 0 faults")
    kept = tmp_path / "seed-5"
    assert load_run(kept).trace == b""
    page = write_report(kept).read_text()
    replay = ["replay", str(kept), "--trust", "etcd", "--trust", str(file)]
    assert f"tercet campaign {' '.join(replay)}" in shown.output
    for text in (page, (kept / "replay.txt").read_text()):
        assert " ".join(replay[2:]) in text
    assert " on real processes in " in shown.output and "virtual" not in shown.output
    again = CliRunner().invoke(campaign, replay)
    assert again.exit_code == 1, again.output
    assert load_run(kept / "again" / "seed-5").outcome.plan == load_run(kept).outcome.plan


@pytest.mark.parametrize(
    ("options", "response"),
    [
        (["no-such-etcd"], "program 'no-such-etcd' not found"),
        (["true", "--faults", "slow-disk"], "real processes support partition"),
        (["true", "--workload", "quota"], "--workload quota needs member options"),
    ],
)
def test_unsupported_options_are_rejected_before_running(options: list[str], response: str) -> None:
    shown = CliRunner().invoke(campaign, ["run", "--against", *options])
    assert shown.exit_code == 2
    assert response in shown.output


@pytest.mark.costly
@pytest.mark.needs("etcd")
def test_existing_cluster_keeps_its_own_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    deleted: set[bytes] = set()
    delete = RpcClient.delete

    async def spy(self: RpcClient, key: bytes, **options: Any) -> Any:
        deleted.add(key)
        return await delete(self, key, **options)

    monkeypatch.setattr(RpcClient, "delete", spy)
    with LocalCluster(1, program=["etcd"]) as cluster:
        trio.run(_put_and_list, cluster.endpoints, "written")
        options = ["--endpoints", cluster.endpoints.removeprefix("http://"), "--folder", str(tmp_path)]
        options += ["--workload", "register"]  # its clients delete nothing
        shown = CliRunner().invoke(campaign, ["run", *options, "--seeds", "7..7", "--seconds", "1"])
        assert shown.exit_code == 0, shown.output
        (outcome,) = load_campaign(tmp_path).outcomes
        assert outcome.operations > 0
        assert trio.run(_put_and_list, cluster.endpoints, "") == {"mine": "written"}
    assert all(re.match(rb"tercet/[0-9a-f]{16}/", key) for key in deleted), (
        "only keys under the run's own prefix may be deleted"
    )
    refused = CliRunner().invoke(campaign, ["run", *options, "--faults", "kill"])
    assert "faults cannot be injected" in refused.output


@pytest.mark.nightly
@pytest.mark.needs("etcd")
def test_kubernetes_workload_runs_on_a_server_with_a_partial_api(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Make etcd behave like kine, which supports only conditional deletes."""

    async def reject(*_: object, **__: object) -> None:
        raise RpcRejected(Status.UNIMPLEMENTED, "delete is not implemented")

    monkeypatch.setattr(RpcClient, "delete", reject)
    with LocalCluster(1, program=["etcd"]) as cluster:
        options = ["--endpoints", cluster.endpoints, "--seeds", "7..7", "--seconds", "1"]
        lacking = CliRunner().invoke(campaign, ["run", *options, "--folder", str(tmp_path / "one")])
        assert lacking.exit_code == 2, lacking.output
        assert "part of etcd's API (delete is not implemented); use --workload kubernetes" in lacking.output
        options += ["--workload", "kubernetes", "--folder", str(tmp_path / "other")]
        shown = CliRunner().invoke(campaign, ["run", *options])
        assert shown.exit_code == 0, shown.output
        assert trio.run(_put_and_list, cluster.endpoints, "") == {}
    (outcome,) = load_campaign(tmp_path / "other").outcomes
    assert outcome.operations > 10


async def _put_and_list(endpoints: str, value: str) -> dict[str, str]:
    """Put one key if ``value`` is not empty, then return all keys."""
    async with tercet.connect(endpoints) as db:
        if value:
            await db.put("mine", value)
        return {one.key: one.value for one in await db.range(prefix="")}


@pytest.mark.costly
def test_summary_is_printed_if_a_later_run_fails_to_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calm, record = run_plan(
        seeded_plan(
            seed=1, clients=4, pause_ms=2000, nodes=1, seconds=0.2, workloads=("register",), schedule=()
        )
    )
    kept = iter([RealRun(msgspec.structs.replace(calm, plan=Plan(seed=1, against="true")), record, {})])

    def run_once(plan: Plan, tell: Any) -> RealRun:
        found = next(kept, None)
        if found is None:
            raise NeverStarted("n1 does not serve")
        return found

    monkeypatch.setattr(runner, "run_plan_on_processes", run_once)
    options = ["--against", "true", "--seeds", "1..3", "--folder", str(tmp_path)]
    shown = CliRunner().invoke(campaign, ["run", *options])
    assert shown.exit_code == 2, shown.output
    assert "1 run: 1 valid" in shown.output
    assert "n1 does not serve" in shown.output


DIVERGED = [Violation(Checker.DIVERGENCE, "convergence", "data differ")]


def test_shrinking_continues_if_a_candidate_fails_to_start(tmp_path: Path) -> None:
    calm, record = run_plan(
        seeded_plan(
            seed=1, clients=4, pause_ms=2000, nodes=1, seconds=0.2, workloads=("register",), schedule=()
        )
    )
    plan = Plan(seed=1, schedule=SCHEDULE, against="etcd", workloads=("register",), clients=1)
    failure = msgspec.structs.replace(calm, verdict="invalid", violations=DIVERGED, plan=plan)

    def fail_if_large(candidate: Plan) -> RealRun:
        if len(candidate.schedule or ()) < 3:
            raise NeverStarted("n1 does not serve\nits log")
        return RealRun(msgspec.structs.replace(failure, plan=candidate), record, {})

    messages: list[str] = []
    short = shrink_on_processes(
        plan, failure, tmp_path, plans=200, seconds=60, progress=messages.append, run_plan=fail_if_large
    )
    assert short is not None
    assert len(short.outcome.plan.schedule) == 3
    assert messages[0] == "no fault in 8 s, 1 clients, 0 flags: n1 does not serve"


def test_intermittent_failure_is_shrunk(tmp_path: Path) -> None:
    calm, record = run_plan(
        seeded_plan(
            seed=1, clients=4, pause_ms=2000, nodes=1, seconds=0.2, workloads=("register",), schedule=()
        )
    )
    plan = Plan(seed=1, schedule=SCHEDULE, against="etcd", workloads=("register",), clients=1)
    failure = msgspec.structs.replace(calm, verdict="invalid", violations=DIVERGED, plan=plan)
    runs = count()

    def fail_sometimes(candidate: Plan) -> RealRun:
        fails = any(fault.kind == "kill" for fault in candidate.schedule or ()) and next(runs) % 2
        found = msgspec.structs.replace(failure if fails else calm, plan=candidate)
        return RealRun(found, record, {"n1": b"said"})

    messages: list[str] = []
    shrink = partial(shrink_on_processes, plan, failure, tmp_path, progress=messages.append)
    short = shrink(plans=200, seconds=60, run_plan=fail_sometimes)
    assert short is not None
    assert [fault.kind for fault in short.outcome.plan.schedule] == ["kill"]
    assert load_run(tmp_path).outcome == short.outcome
    assert messages[0] == "no fault in 8 s, 1 clients, 0 flags: passed 3 runs"
    assert any(line.startswith("kill in ") and line.endswith("still fails") for line in messages)
    assert (tmp_path / "n1.log").read_bytes() == b"said"
    assert shrink(plans=200, seconds=0, run_plan=fail_sometimes) is None
    messages.clear()
    shrink(plans=2, seconds=60, run_plan=fail_sometimes)
    assert len(messages) == 2


def test_generated_plans_of_a_single_member_have_no_fault_of_a_link() -> None:
    plans = runner.process_plans(range(1, 21), parse_constraints("one-way,kill", sizes=(1,)), "sleep")
    assert {fault.kind for plan in plans for fault in plan.schedule} == {"kill"}
