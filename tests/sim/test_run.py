"""Full-cluster simulation runs and the commands that start one."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from tercet.core.trace import read_trace, verify
from tercet.jepsen_like.campaign import plan as plans
from tercet.jepsen_like.campaign.choices import block_start
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.workloads import registers
from tercet.jepsen_like.workloads.registry import WORKLOADS
from tercet.net.replica.loop import RaftLoop
from tercet.sim.faults.catalog import Fault
from tercet.sim.faults.options import parse_seeds
from tercet.sim.run import Setup, run_simulation
from tercet.sim.simulation import Simulation
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import nightly, nightly_except
from tests.support.sim import load
from tests.support.simulated_cluster import run_checked


@pytest.mark.nightly
def test_three_members_serve_and_converge_without_faults() -> None:
    result, clients = load.run(1, schedule=())
    assert result.violations == []
    assert result.operations == clients.completed > 300
    assert result.faults_fired == {}


@pytest.mark.costly
@pytest.mark.parametrize("nodes", [1, nightly(5)])
def test_other_cluster_sizes_survive_a_power_cut(nodes: int) -> None:
    schedule = (Fault(1000, "power-cut", 1000, ("n1",)),)
    result, clients = load.run(2, nodes=nodes, schedule=schedule)
    assert result.violations == []
    assert result.faults_fired == {"power-cut": 1}
    assert clients.completed > 100


@pytest.mark.nightly
def test_runs_with_random_faults_pass_and_reproduce_across_processes() -> None:
    seeds = (11, 12)
    here = []
    for seed in seeds:
        result, _ = load.run(seed)
        assert result.violations == []
        assert result.faults_fired
        here.append(result.digest)
    command = [sys.executable, str(Path(load.__file__)), *map(str, reversed(seeds))]
    environment = {**os.environ, "PYTHONHASHSEED": "99"}
    there = subprocess.run(command, env=environment, check=True, capture_output=True, text=True, timeout=120)
    assert there.stdout.split()[::-1] == here


@pytest.mark.costly
def test_acknowledged_writes_survive_power_loss_on_all_members() -> None:
    schedule = (Fault(2000, "power-cut-all", 1000), Fault(4000, "power-cut-all", 500))
    result, clients = load.run(3, schedule=schedule)
    assert result.violations == []
    assert result.faults_fired == {"power-cut-all": 2}
    assert clients.completed > 100


@pytest.mark.nightly
def test_recorded_trace_verifies() -> None:
    parts: list[bytes] = []
    schedule = (Fault(1500, "kill", 500, ("leader",)), Fault(3000, "isolate-leader", 1500, ("leader",)))
    plain, _ = load.run(4, schedule=schedule)
    traced, _ = load.run(4, schedule=schedule, trace=parts.append)
    assert traced.digest == plain.digest
    trace = read_trace(b"".join(parts))
    found = verify(trace.records)
    assert found.mismatches == ()
    assert len(found.nodes) == 3
    assert found.steps > 1000
    kinds = {record.kind for record in trace.records if hasattr(record, "kind")}
    assert kinds == {"fault", "heal"}


@pytest.mark.costly
def test_member_exception_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    original: Callable[..., Any] = RaftLoop._iterate

    def turn(self: Any) -> None:
        if self._replica.applied_index > 50 and self._replica.is_leader:
            raise ZeroDivisionError("planted")
        original(self)

    monkeypatch.setattr(RaftLoop, "_iterate", turn)
    result, _ = load.run(5, schedule=())
    assert result.violations[0].cause() == ("crash", "uncaught ZeroDivisionError")
    assert result.violations[0].host.startswith("n") and result.violations[0].seconds


@pytest.mark.costly
def test_unavailability_after_healing_is_reported() -> None:
    class Sabotage(load.Load):
        def cut(self, sim: SimWorld) -> bool:
            for link in sim.network.links(["n2"], ["n1", "n3"]):
                link.cut += 1
            return False

        async def client(self, context: Any) -> None:
            if context.number == 0:
                engine = context._sim.engine
                engine.after(2_000_000_001, self.cut, context._sim)  # just after everything has healed
            await super().client(context)

    result = run_simulation(Setup(6, Sabotage(), seconds=2.0, schedule=()))
    assert [(one.cause(), one.host) for one in result.violations] == [(("liveness", "availability"), "n2")]


def _invoke(*arguments: str) -> Any:
    with tempfile.TemporaryDirectory() as folder:
        return CliRunner().invoke(
            campaign, ["run", "--seconds=1", "--shrink=0", f"--folder={folder}", *arguments]
        )


@pytest.mark.costly
def test_command_prints_one_json_object_per_seed() -> None:
    found = _invoke("--seeds", "1..2", "--faults", "none", "--nodes", "1", "--json")
    assert found.exit_code == 0, found.output
    rows = [msgspec.json.decode(line) for line in found.stdout.splitlines()[:-1]]
    assert [row["seed"] for row in rows] == [1, 2]
    needed = {"seed", "digest", "verdict", "virtual_seconds", "cpu_seconds", "faults_fired", "operations"}
    assert needed <= set(rows[0])


@pytest.mark.nightly
def test_members_get_the_options_of_the_workload() -> None:
    outcome, _ = plans.run_plan(plans.Plan(seed=1, seconds=1.0, workloads=("v2",)))
    assert outcome.verdict == "valid", outcome.reason


@pytest.mark.costly
def test_run_in_which_every_operation_fails_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    without_machine = msgspec.structs.replace(WORKLOADS["machine-register"], options={})
    monkeypatch.setattr(plans, "WORKLOADS", {**WORKLOADS, "machine-register": without_machine})
    monkeypatch.setattr(registers, "_KEYS", registers._MACHINE)  # calls on keys would succeed
    outcome, _ = plans.run_plan(plans.Plan(seed=1, seconds=1.0, workloads=("machine-register",)))
    assert outcome.verdict == "unknown"
    assert "no operation of the workload machine-register succeeded" in outcome.reason


@pytest.mark.costly
def test_workload_file_whose_operations_all_fail_is_unknown(tmp_path: Path) -> None:
    file = tmp_path / "rejected.py"
    file.write_text("async def client(db, rng): await db.put('', 'no key')\nasync def check(db): pass\n")
    found = _invoke("--seeds", "1", "--faults", "none", "--nodes", "1", "--workload", str(file))
    assert found.exit_code == 2
    assert "rejected.py succeeded" in " ".join(found.stdout.split())


def test_workload_file_with_async_check_operations_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "mistaken.py"
    names = ("client(db, rng)", "check(db)", "check_operations(calls)")
    file.write_text("".join(f"async def {name}: pass\n" for name in names))
    found = _invoke("--seeds", "1", "--workload", str(file))
    assert found.exit_code == 2
    assert "check_operations must not be async" in found.output


@pytest.mark.costly
def test_default_seeds_begin_a_random_block() -> None:
    options = ("--faults=none", "--nodes=1", "--workload=register", "--minutes=0")
    first, second = (parse_seeds(_invoke(*options).stderr.split()[1].rstrip(";")).start for _ in range(2))
    assert first == block_start(first) != second


@pytest.mark.costly
def test_a_schedule_can_be_given_and_a_trace_written(tmp_path: Path) -> None:
    plan = tmp_path / "plan.json"
    plan.write_bytes(
        msgspec.json.encode({"seed": 1, "seconds": 1, "schedule": [Fault(100, "kill", 300, ("n1",))]})
    )
    trace = tmp_path / "run.trace"
    found = CliRunner().invoke(campaign, ["replay", str(plan), "--json", "--trace", str(trace)])
    assert found.exit_code == 0, found.output
    assert msgspec.json.decode(found.stdout)["faults_fired"] == {"kill": 1}
    assert verify(read_trace(trace.read_bytes()).records).mismatches == ()


def test_a_question_mark_lists_the_faults() -> None:
    found = _invoke("--faults", "?")
    assert found.exit_code == 0
    assert "\n  kill " in found.stdout


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("--seeds", "2..1"), "need N <= M"),
        (("--seeds", "1-3"), "expected N..M or a single number, got '1-3'"),
        (("--faults", "rain"), "unknown fault 'rain'"),
        (("--faults", "crahs"), "did you mean crash?"),
        (("--faults", "kil"), "did you mean kill?"),
        (("--mutation", "B99"), "B99"),
    ],
)
def test_invalid_options_are_explained(arguments: tuple[str, ...], text: str) -> None:
    found = _invoke(*arguments)
    assert found.exit_code == 2
    assert text in found.output


def test_seed_ranges_include_both_ends() -> None:
    assert list(parse_seeds("3..5")) == [3, 4, 5]
    assert list(parse_seeds("7")) == [7]


@pytest.mark.costly
@pytest.mark.parametrize("seed", nightly_except(range(6), [0, 1]))
def test_crashed_leader_records_no_further_step(seed: int) -> None:
    steps = []
    simulation = Simulation(seed, members=3, listeners=(lambda name, event, *_: steps.append((name, event)),))
    sim = simulation.sim

    async def main() -> None:
        leader = simulation.cluster.leader()
        assert leader is not None and sim.crash(leader)
        steps.clear()
        await sim.sleep(5)
        assert steps and [event for name, event in steps if name == leader] == []

    run_checked(simulation, main)


@pytest.mark.costly
def test_check_operations_that_returns_a_boolean_does_not_pass(tmp_path: Path) -> None:
    source = "async def client(db, rng): await db.put('a', 'b')\nasync def check(db): ...\n"
    (tmp_path / "own.py").write_text(f"{source}def check_operations(calls): return False\n")
    found = _invoke(
        "--seeds", "1", "--faults", "none", "--nodes", "1", "--workload", str(tmp_path / "own.py")
    )
    assert found.exit_code == 2 and "check_operations returned False" in " ".join(found.stdout.split())
