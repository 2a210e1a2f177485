"""Campaigns run the hooks of a user's workload file, and report their failures."""

import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from tercet.jepsen_like.campaign.constraints import parse_constraints
from tercet.jepsen_like.campaign.plan import run_plan
from tercet.jepsen_like.campaign.planner import campaign_plans
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.workloads.user import neighbor_sources
from tercet.net.common.python_command import python_command
from tercet.sim.faults.kind import Fault

from tests.support.paths import ROOT
from tests.support.plans import seeded_plan
from tests.support.plugins.tiers import nightly

BANK = ROOT / "examples" / "bank.py"
WITHOUT_TRANSACTION = """

async def client(db, rng):
    giver, taker = rng.sample(ACCOUNTS, 2)
    has, gets = int(await db.get(giver)), int(await db.get(taker))
    await db.put(giver, str(has - 1))
    await db.put(taker, str(gets + 1))
"""


@pytest.mark.costly
@pytest.mark.parametrize("seed", [1, nightly(2)])
def test_no_money_is_lost(seed: int) -> None:
    # These faults leave a leader for the power cut of the file.
    constraints = parse_constraints("latency,reset", str(BANK), sizes=(3,), seconds=4.0)
    [plan] = campaign_plans([seed], replace(constraints, clients=3, pause_ms=100))
    outcome, record = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.operations > 10
    calls = [operation.f for operation in record.history.operations]
    assert [call for call in calls if call != "client"] == ["check", "check_operations"]
    custom = [fault for fault in outcome.plan.schedule if (fault.kind, fault.duration) == ("power-cut", 800)]
    assert custom and outcome.faults_fired["power-cut"]


@pytest.mark.costly
def test_transfer_without_a_transaction_is_detected(tmp_path: Path) -> None:
    file = tmp_path / "careless.py"
    file.write_text(BANK.read_text() + WITHOUT_TRANSACTION)
    plan = seeded_plan(
        seed=2, nodes=1, seconds=0.5, clients=3, pause_ms=50, workloads=(str(file),), schedule=()
    )
    outcome, record = run_plan(plan)
    assert (outcome.verdict, outcome.checker) == ("invalid", "user")
    assert "found: AssertionError: the total balance is" in outcome.reason
    assert "careless.py:" in outcome.reason
    assert [operation.f for operation in record.verdict.core] == ["check"]
    assert run_plan(plan)[0].digest == outcome.digest


@pytest.mark.costly
def test_custom_checker_decides_the_verdict(tmp_path: Path) -> None:
    file = tmp_path / "strict.py"
    file.write_text(
        BANK.read_text() + "\ndef check_operations(calls):\n    return f'{len(calls)} calls are too many'\n"
    )
    outcome, _ = run_plan(
        seeded_plan(
            seed=1, nodes=1, seconds=0.2, clients=2, pause_ms=100, workloads=(str(file),), schedule=()
        )
    )
    assert (outcome.verdict, outcome.checker) == ("invalid", "user")
    assert "calls are too many" in outcome.reason


KILLED_SETUP = """
import trio
setups = 0
async def setup(db):
    global setups
    setups += 1
    await trio.sleep(0.3)
async def client(db, rng): await db.get("key")
async def check(db): assert setups == 2
"""


@pytest.mark.costly
def test_setup_is_repeated_if_its_client_is_killed(tmp_path: Path) -> None:
    file = tmp_path / "killed.py"
    file.write_text(KILLED_SETUP)
    during_setup = Fault(100, "kill", 100, ("c1",))
    after_setup = Fault(800, "kill", 100, ("c1",))
    plan = seeded_plan(
        seed=1,
        pause_ms=2000,
        seconds=1.2,
        clients=2,
        workloads=(str(file),),
        schedule=(during_setup, after_setup),
    )
    outcome, _ = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.faults_fired["kill"] == 2


SPINNING_COMMAND = """
class Wheel(tercet.StateMachine):
    @tercet.command
    def spin(self) -> None:
        while True: pass
machines = (Wheel,)
async def client(db, rng): await db.call(Wheel.spin)
"""


@pytest.mark.costly
@pytest.mark.parametrize(("source", "verdict", "reason"), [
    ("async def check(db): return False", "unknown", "check returned False"),
    ("async def check(db): await db.call('no.such')", "unknown", "unknown state machine"),
    ("def check_operations(calls): assert not calls", "invalid", "AssertionError at wrong.py:"),
    ("async def client(db, rng):\n    while True: pass", "unknown", "while True"),
    ("async def check(db): raise SystemExit(0)", "unknown", "SystemExit: 0 at wrong.py:"),
    (SPINNING_COMMAND, "invalid", "wheel.spin has not returned"),
    ("async def setup(db): 1 / 0", "unknown", "setup() raised ZeroDivisionError"),
    ("import trio\nasync def check(db): await trio.sleep_forever()", "unknown", "did not finish"),
], ids=["result", "error", "assertion", "endless client", "exit", "command", "setup", "wait"])  # fmt: skip
def test_mistake_in_a_hook_is_named(
    source: str, verdict: str, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.sim.host_os.isolation.watchdog.CPU_SECONDS", 1.5)
    monkeypatch.setattr("tercet.sim.world.user_code.CPU_SECONDS", 0.3)
    file = tmp_path / "wrong.py"
    file.write_text(f"{BANK.read_text()}\n{source}\n")
    outcome, _ = run_plan(
        seeded_plan(
            seed=1, pause_ms=2000, nodes=1, seconds=0.5, clients=1, workloads=(str(file),), schedule=()
        )
    )
    assert outcome.verdict == verdict and outcome.reason.count(reason) == 1, outcome.reason


COMMAND_WITH_A_TYPO = """
class Counter(tercet.StateMachine):
    @tercet.command
    def add(self) -> None:
        totl += 1
machines = (Counter,)
transfer = client
del check_operations
async def client(db, rng):
    await (db.call(Counter.add) if rng.random() < 0.5 else transfer(db, rng))
"""


def test_bug_in_a_command_is_a_mistake_although_other_calls_succeed(tmp_path: Path) -> None:
    file = tmp_path / "wrong.py"
    file.write_text(f"{BANK.read_text()}\n{COMMAND_WITH_A_TYPO}")
    plan = seeded_plan(
        seed=1, pause_ms=50, nodes=1, seconds=0.5, clients=1, workloads=(str(file),), schedule=()
    )
    outcome, _ = run_plan(plan)
    assert outcome.verdict == "unknown", outcome.reason
    assert "client() raised StateMachineError" in outcome.reason


@pytest.mark.parametrize(("result", "message"), [
    ("[tercet.Fault(1, 'kill', 1, ('n9',))]", "unknown host 'n9'"),
    ("[tercet.Fault(1, 'kill', 1, ('Leader',))]", "did you mean leader"),
    ("[tercet.Fault(1, 'kill', 1, 'n1')]", "such as ('n1',), not a string"),
    ("[tercet.Fault(1, 'kill', 1)]", "needs 1 target"),
    ("[tercet.Fault(1, 'one-way', 1, ('n1',))]", "it needs 2 targets"),
    ("[tercet.Fault(1, 'kil', 1, ('n1',))]", "'kil'"),
    ("[tercet.Fault(0.5, 'kill', 1, ('n1',))]", "Expected `int`"),
    ("None", "must return a list"),
    ("1 / 0", "division by zero at typo.py:"),
])  # fmt: skip
def test_mistake_in_the_faults_is_a_usage_error(result: str, message: str, tmp_path: Path) -> None:
    file = tmp_path / "typo.py"
    file.write_text(f"{BANK.read_text()}\ndef faults(rng, members): return {result}\n")
    options = ["--workload", str(file), "--seeds", "1..1", "--folder", str(tmp_path / "runs")]
    found = CliRunner().invoke(campaign, ["run", *options])
    assert found.exit_code == 2 and message in found.output


@pytest.mark.parametrize(("machines", "message"), [
    ("(int,)", "expected a subclass of tercet.StateMachine"),
    ("tercet.StateMachine", "not iterable"),
])  # fmt: skip
def test_mistake_in_the_machines_is_a_usage_error(machines: str, message: str, tmp_path: Path) -> None:
    file = tmp_path / "typo.py"
    file.write_text(f"{BANK.read_text()}\nmachines = {machines}\n")
    options = ["--workload", str(file), "--seeds", "1..1", "--jobs", "1", "--folder", str(tmp_path / "runs")]
    found = CliRunner().invoke(campaign, ["run", *options])
    assert found.exit_code == 2 and message in found.output


ORDINARY_PROGRAM = """
import asyncio, logging, random, time, uuid
import tercet, trio
from shop import stock

async def setup(db):
    stock.setups += 1

async def client(db, rng):
    logging.getLogger("shop").warning("stock is low")
    print("ordering")
    await trio.to_thread.run_sync(asyncio.run, asyncio.sleep(0.01))
    await db.put("order", "1")
    return f"{uuid.uuid4()} {random.random()} {time.time()}"

async def check(db):
    async with tercet.connect() as other:
        assert (await other.get("order"), stock.setups) == ("1", 1)
"""


@pytest.mark.costly
def test_file_uses_its_neighbors_and_the_standard_library_deterministically(tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "stock.py").write_text("setups = 0")
    file = tmp_path / "orders.py"
    file.write_text(ORDINARY_PROGRAM)
    plan = seeded_plan(seed=1, nodes=1, seconds=0.2, clients=1, workloads=(str(file),), schedule=())
    outcome, record = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.outcomes["check"].ok == 1
    assert run_plan(plan)[1].history == record.history
    assert neighbor_sources(str(file)) == {"shop/stock.py": b"setups = 0"}


@pytest.mark.costly
@pytest.mark.parametrize("arguments", [
    ("campaign", "run", "--workload", str(BANK), "--seeds", "1..1", "--nodes", "1", "--seconds", "0.1"),
    nightly(("check", "--model", "lock.py:Lock", "lock.jsonl")),
], ids=["workload", "model"])  # fmt: skip
def test_file_is_rejected_if_python_skips_assertions(
    arguments: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")
    (tmp_path / "lock.py").write_text("class Lock: pass")
    command = python_command("-m", "tercet", *arguments)
    found = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert found.returncode == 2 and "PYTHONOPTIMIZE" in found.stderr


PRINTING_WORKLOAD = """
print("loaded")

async def client(db, rng):
    print("client")
    await db.put("order", "1")

async def check(db):
    print("check")

def faults(rng, members):
    print("faults")
    return []

def check_operations(calls):
    print("check_operations")
    return "a violation, so that the campaign saves the run"
"""


@pytest.mark.costly
def test_what_a_file_prints_is_not_in_the_json_output(tmp_path: Path) -> None:
    (tmp_path / "printing.py").write_text(PRINTING_WORKLOAD)
    run = "run --workload printing.py --seeds 1..1 --nodes 1 --seconds 0.1 --folder runs --shrink 0"
    for arguments in (run, "replay runs/seed-1 --trust printing.py"):
        command = python_command("-m", "tercet", "campaign", *arguments.split(), "--json")
        found = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert found.returncode == 1, found.stderr
        assert [line for line in found.stdout.splitlines() if not line.startswith("{")] == []
        assert "loaded" in found.stderr
