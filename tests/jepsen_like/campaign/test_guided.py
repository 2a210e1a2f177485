"""Guided runs repeat and mutate the corpus, ``--changed`` orders it, and the search selects it."""

from __future__ import annotations

import itertools
import json
import subprocess
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from tercet.jepsen_like.campaign.branch_coverage import source_root
from tercet.jepsen_like.campaign.changed import Change, changed_lines
from tercet.jepsen_like.campaign.corpus import Corpus, Reach, functions_of, load_corpus
from tercet.jepsen_like.campaign.corpus_search import TracedRun, build_corpus, select_runs
from tercet.jepsen_like.campaign.guided import UNGUIDED_EVERY, mutated, with_guided_runs
from tercet.jepsen_like.campaign.plan import Plan, resolve_plan, run_plan
from tercet.jepsen_like.campaign.progress import show_failure
from tercet.jepsen_like.campaign.store import load_run
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.workloads.registry import WORKLOADS
from tercet.sim.faults.catalog import Fault
from tercet.sim.faults.knobs import require_knobs

PATH = "core/sample.py"
FIRST = "import os\ndef first():\n" + "    pass\n" * 30
#: Its functions begin in lines 2 and 34.
SAMPLE = FIRST + "class Box:\n  def second(self):\n" + "    pass\n" * 6
KILL = Fault(200, "kill", 300, ("n1",))
SMALL_PLAN = resolve_plan(Plan(seed=5, seconds=2.0, clients=2, workloads=("register",), schedule=(KILL,)))


@pytest.fixture
def sample_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "core").mkdir()
    (tmp_path / PATH).write_text(SAMPLE)
    for module in ("changed", "corpus_search"):
        monkeypatch.setattr(f"tercet.jepsen_like.campaign.{module}.source_root", lambda: tmp_path)


def commit_files(*names: str) -> None:
    """Create a repository in the current directory, with four lines in each of these files."""
    for name in names:
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(f"a\nb\nc\n{name}\n")
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for command in (["init"], ["add", "."], ["commit", "-m", "first"], ["config", "diff.noprefix", "true"]):
        subprocess.run([*git, *command], check=True, capture_output=True)


def first_positions(change: Change, count: int) -> list[int]:
    return list(itertools.islice(change.order(), count))


# -- the stored corpus ----------------------------------------------------------------------------


def test_stored_plans_are_resolved_and_use_every_feature_workload() -> None:
    plans = load_corpus().plans
    for plan in plans:
        require_knobs(plan.knobs or {})  # after a rename, edit corpus.json, or run `make corpus`
        assert resolve_plan(plan) == plan
    features = {name for name, workload in WORKLOADS.items() if workload.is_feature and workload.drawn}
    assert {name for plan in plans for name in plan.features} >= features


@pytest.mark.costly
def test_most_recorded_functions_still_exist() -> None:
    recorded = {(path, name) for path, functions in load_corpus().reach.items() for name in functions}
    files = {path: source_root() / path for path, _ in recorded}
    sources = {path: file.read_text() for path, file in files.items() if file.exists()}
    current = {(path, span.name) for path, source in sources.items() for span in functions_of(source)}
    assert len(recorded & current) > 0.9 * len(recorded), "run `make corpus CORPUS_ARGS='--runs 0'`"


# -- guided runs ----------------------------------------------------------------------------------


def test_campaign_first_repeats_the_corpus_and_then_mutates_it() -> None:
    corpus = [replace(SMALL_PLAN, seed=seed, pause_ms=seed) for seed in range(100, 106)]
    template = Plan(seed=0, mutation="double-vote")
    asked: list[int] = []

    def new_plan(seed: int) -> Plan:
        asked.append(seed)
        return Plan(seed=seed)

    plan_of = with_guided_runs(new_plan, template, corpus, itertools.cycle(range(len(corpus))))
    plans = [plan_of(seed) for seed in range(1, 3 * UNGUIDED_EVERY + 1)]
    assert [plan.seed for plan in plans] == list(range(1, 3 * UNGUIDED_EVERY + 1))
    guided = {plan.seed: plan for plan in plans if plan.workloads}
    assert list(guided) == [1, 2, 3, 5, 6, 7, 9, 10, 11]
    assert sorted([*asked, *guided]) == [plan.seed for plan in plans], "no turn of the design is lost"
    assert [plan.pause_ms for plan in guided.values()] == [*range(100, 106), 100, 101, 102]
    assert [plan.corpus_seed for plan in guided.values()][:6] == list(range(100, 106))
    assert [plan.schedule == SMALL_PLAN.schedule for plan in guided.values()] == [True] * 6 + [False] * 3
    assert {plan.mutation for plan in guided.values()} == {"double-vote"}


@pytest.mark.costly
def test_repeated_plan_has_the_digest_of_the_stored_one() -> None:
    stored = replace(SMALL_PLAN, mixed_settings=True)
    plan = with_guided_runs(lambda seed: Plan(seed=seed), Plan(seed=0), [stored], [0])(77)
    outcome, _ = run_plan(plan)
    assert outcome.seed == 77
    assert outcome.digest == run_plan(stored)[0].digest


@pytest.mark.costly
def test_mutation_repeats_the_run_until_its_first_changed_fault() -> None:
    def first_change_ms(plan: Plan) -> int:
        return min((fault.at for fault in set(plan.all_faults) ^ set(SMALL_PLAN.all_faults)), default=0)

    def calls_before(plan: Plan, end_ms: int) -> list[tuple[int, str]]:
        outcome, record = run_plan(plan)
        end_ns = outcome.began_seconds * 1e9 + end_ms * 1e6
        return sorted((call.invoke, call.key) for call in record.history.operations if call.invoke < end_ns)

    children = [mutated(SMALL_PLAN, seed) for seed in range(100, 130)]
    assert {child.corpus_seed for child in children} == {None, SMALL_PLAN.seed}
    child = max((child for child in children if child.corpus_seed is not None), key=first_change_ms)
    calls = calls_before(child, first_change_ms(child))
    assert len(calls) > 3
    assert calls == calls_before(SMALL_PLAN, first_change_ms(child))


def test_mutations_of_stored_plans_can_run_and_differ() -> None:
    for seed, plan in enumerate(load_corpus().plans):
        children = [resolve_plan(mutated(plan, seed + offset)) for offset in (0, 1000)]
        assert len({msgspec.json.encode(replace(child, seed=0)) for child in children}) == 2 or plan.lasting
        assert {child.lasting for child in children} == {plan.lasting}


@pytest.mark.costly
def test_campaign_saves_and_replays_a_guided_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    commit_files("core/edited.py")
    Path("core/edited.py").write_text("")
    options = "--changed HEAD --seeds 9 --mutation ack-before-fsync --shrink 0 --json --folder"
    invoked = CliRunner().invoke(campaign, ["run", *options.split(), str(tmp_path)])
    assert invoked.exit_code == 1, invoked.output
    assert "changed in core and net since HEAD: 1 file, 0 functions" in invoked.stderr
    assert "only if they reach other code in these files" in invoked.stderr
    assert json.loads(invoked.stdout.splitlines()[-1])["summary"]["failing"] == [9]
    stored = tmp_path / "hypothetical" / "seed-9"
    assert load_run(stored).outcome.plan.corpus_seed == load_corpus().plans[0].random_seed
    assert "digest matches" in CliRunner().invoke(campaign, ["replay", str(stored)]).output
    show_failure(load_run(stored).outcome, tmp_path)
    assert "its seed alone does not repeat it" in capsys.readouterr().out


# -- --changed ------------------------------------------------------------------------------------


@pytest.mark.usefixtures("sample_source")
def test_plans_that_take_the_changed_branch_come_first_and_most_often() -> None:
    reach = {
        "first": [Reach("f", (1, 2)), Reach("4", (25,))],
        "Box.second": [Reach("f", (1,)), Reach("2", (5,))],
    }
    corpus = Corpus([SMALL_PLAN] * 4, {PATH: reach})
    change = Change({PATH: [2 + 25]}, corpus)
    positions = first_positions(change, 40)
    assert positions[0] == 2
    assert max(set(positions), key=positions.count) == 2
    assert positions.index(1) < positions.index(3), "it takes a rare branch elsewhere in the file"
    assert first_positions(Change({PATH: [34 + 5]}, corpus), 1) == [1]


@pytest.mark.usefixtures("sample_source")
def test_nearer_branch_of_a_changed_function_comes_first() -> None:
    corpus = Corpus([SMALL_PLAN] * 2, {PATH: {"first": [Reach("1", (3,)), Reach("2", (25,))]}})
    assert first_positions(Change({PATH: [2 + 4]}, corpus), 1) == [0]
    assert first_positions(Change({PATH: [2 + 24]}, corpus), 1) == [1]


@pytest.mark.usefixtures("sample_source")
def test_change_that_no_plan_reaches_keeps_the_order_of_the_corpus() -> None:
    change = Change({PATH: [1, 40], "net/gone.py": [3]}, Corpus([SMALL_PLAN] * 3, {}))
    assert (change.reached, change.unreached) == ([], [f"{PATH}:Box.second"])
    assert first_positions(change, 5) == [0, 1, 2, 0, 1]


def test_changed_lines_come_from_git(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    commit_files("core/edited.py", "net/shortened.py", "net/deleted.py", "net/same.py", "sim/other.py")
    Path("core/edited.py").write_text("A\nb\nc\nd\ne\ncore/edited.py\n")
    Path("net/shortened.py").write_text("a\nb\nnet/shortened.py\n")
    Path("net/deleted.py").unlink()
    Path("sim/other.py").write_text("")
    assert changed_lines("HEAD") == {"core/edited.py": [1, 4, 5], "net/shortened.py": [2]}

    unknown = CliRunner().invoke(campaign, ["run", "--changed", "no-such-branch"])
    assert unknown.exit_code == 2
    assert "git cannot compare with 'no-such-branch'" in unknown.output


def test_changed_needs_a_checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    invoked = CliRunner().invoke(campaign, ["run", "--changed", "HEAD"])
    assert invoked.exit_code == 2
    assert "in a Git checkout of Tercet" in invoked.output


@pytest.mark.parametrize("option", ["--faults crash", "--nodes 3", "--workload txn", "--seconds 3"])
def test_changed_needs_the_corpus(option: str) -> None:
    invoked = CliRunner().invoke(campaign, ["run", "--changed", "HEAD", *option.split()])
    assert invoked.exit_code == 2
    assert "--changed selects stored plans" in invoked.output


# -- the search -----------------------------------------------------------------------------------


def traced(seed: int, cpu_seconds: float, *offsets: int) -> TracedRun:
    branches = tuple((PATH, 2 + offset, -1, -1) for offset in offsets)
    return TracedRun(replace(SMALL_PLAN, seed=seed), cpu_seconds, branches)


@pytest.mark.usefixtures("sample_source")
def test_search_keeps_the_cheapest_runs_that_take_all_branches() -> None:
    runs = [traced(1, 9.0, 1, 2, 3, 4), traced(3, 1.0, 1, 2), traced(4, 2.0, 1, 3, 4)]
    corpus = build_corpus(select_runs(runs))
    assert [plan.seed for plan in corpus.plans] == [3, 4]
    assert corpus.reach == {PATH: {"first": [Reach("1", (2,)), Reach("2", (3, 4)), Reach("3", (1,))]}}
    assert msgspec.json.decode(corpus.encode(), type=Corpus) == corpus


def test_small_cluster_counts_only_for_branches_that_need_it() -> None:
    single_member = replace(SMALL_PLAN, seed=1, nodes=1)
    cheap = traced(1, 0.1, 1, 2)._replace(plan=single_member)
    assert [run.plan.seed for run in select_runs([cheap, traced(2, 5.0, 1, 2)])] == [2]
    assert [run.plan.seed for run in select_runs([cheap, traced(2, 5.0, 1)])] == [1, 2]
