"""Tests that the trace of a run with a planted bug is shown and branched with that bug in effect."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from tercet.core.trace import Step, Trace, read_trace
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.explore_command import explore
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.reports.ablations import planted_in_core
from tercet.reports.player.what_if import Branch, WhatIfRequest, handle_request, what_if
from tercet.reports.trace.view import view_of
from tercet.sim.model.transcript import fork


@pytest.fixture(scope="module")
def failed_run() -> Trace:
    plan = Plan(
        seed=1, nodes=3, seconds=0.5, workloads=("register",), mutation="read-without-quorum", schedule=()
    )
    chunks: list[bytes] = []
    outcome, _ = run_plan(plan, chunks.append)
    assert outcome.verdict == "invalid"
    return read_trace(b"".join(chunks))


def test_branch_has_the_bug_before_and_after_it_has_acted(failed_run: Trace) -> None:
    first_effect = next(position for position, step in enumerate(view_of(failed_run).steps) if step.mismatch)
    with planted_in_core(failed_run.header.planted_bug):
        peers = fork(failed_run, first_effect).env.peers
    (leader,) = [node for node, peer in peers.items() if peer.state and peer.state.leadership]
    name = failed_run.name_of(leader)
    for at in (first_effect - 1, len(failed_run.records) - 1):
        branch = what_if(failed_run, (Branch(at, (f"cut {name}", f"read {name} 999999")),))
        last = branch.records[-1]
        assert isinstance(last, Step)
        assert [read.context for read in last.effects.reads] == [999999]


def test_view_names_the_bug_and_marks_only_its_first_effect(failed_run: Trace) -> None:
    view = view_of(failed_run)
    assert dict(view.facts)["planted bug"] == "read-without-quorum"
    assert [step.mismatch for step in view.steps if step.mismatch] == ["planted bug read-without-quorum"]


def test_bug_of_another_build_is_reported_at_the_branch(failed_run: Trace) -> None:
    trace = replace(failed_run, header=replace(failed_run.header, planted_bug="no-such-bug"))
    response = handle_request(trace, WhatIfRequest((Branch(len(trace.records) - 1, ("go 1",)),)))
    assert "does not replay" in response.problem


@pytest.mark.costly
@pytest.mark.parametrize("search", ["--random --seed 0", "--exhaustive --terms 1 --entries 0"])
def test_counterexample_of_the_model_checker_can_be_branched(search: str, tmp_path: Path) -> None:
    path = tmp_path / "run.trace"
    arguments = [*search.split(), "--mutation", "double-vote", "--trace", str(path)]
    assert CliRunner().invoke(explore, arguments).exit_code == 1
    trace = read_trace(path.read_bytes())
    assert handle_request(trace, WhatIfRequest((Branch(len(trace.records) - 1, ("go 5",)),))).problem == ""


def core_attributes() -> dict[tuple[str, str], object]:
    """Return the attributes of the Raft core's modules, with copies of their classes and dispatch tables."""
    attributes: dict[tuple[str, str], object] = {}
    for module in [name for name in sys.modules if name.startswith("tercet.core.raft")]:
        for name, value in vars(sys.modules[module]).items():
            contents = dict(vars(value)) if isinstance(value, type) else value
            attributes[module, name] = dict(contents) if isinstance(contents, dict) else id(contents)
    return attributes


@pytest.mark.costly
def test_player_can_plant_every_bug_that_changes_the_core() -> None:
    original = core_attributes()
    for name, mutation in MUTATIONS.items():
        with mutation.apply():
            changes_core = core_attributes() != original
        with planted_in_core(name):
            assert (core_attributes() != original) == changes_core, name
