"""A run with ``peers`` finds planted bugs in the life cycle."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any

import pytest
from msgspec.structs import replace

from tercet.core import lifecycle
from tercet.jepsen_like.campaign.plan import Plan, RunResult, run_plan
from tercet.net.common.safeguards import Safeguard
from tercet.net.membership.auto_promote import AutoPromoter
from tercet.net.membership.starting import Starter
from tercet.net.replica.incarnation_guard import IncarnationGuard
from tercet.net.startup import revision_raise
from tercet.sim.checkers.membership import MembershipChecker
from tercet.sim.cluster import SimMember

from tests.support.plugins.tiers import nightly


def run(runbook: str, seed: int) -> RunResult:
    plan = Plan(
        seed=seed,
        seconds=0.5,
        clients=1,
        workloads=("register",),
        has_peers=True,
        runbook=runbook,
        fail_fast=True,
    )
    return run_plan(plan)[0]


def found_with_empty_majority(original: Any, own: Any, reports: Any) -> Any:
    peers = {name: url for name, url in own.peers.items() if not isinstance(reports[url], str)}
    if len(peers) != 2:
        return original(own, reports)
    reports = {url: replace(reports[url], peers=peers) for url in peers.values()}
    return original(replace(own, peers=peers), reports)


def leave_in_any_health(original: Any, members: Any, member: Any, _problems: Any) -> Any:
    return original(members, member, {})


def take_all_for_absent(original: Any, members: Any, node: Any, _absent: Any) -> Any:
    return original(members, node, [member.id for member in members])


def without(disabled: str) -> tuple[Any, str, Callable[..., bool]]:
    return Safeguard, "is_enabled", lambda original, safeguard, environment: safeguard != disabled


#: The runbook, the violated property, the owner of a function, its name, and a replacement that also
#: receives the original.
BUGS = [
    ("lost-disks", "one founding", lifecycle, "decide_empty", found_with_empty_majority),
    ("lost-disks", "no founding by a node that has seen a cluster", *without("seen-cluster")),
    ("lost-disks", "a backup waits alongside its cluster", *without("other-history")),
    ("leave-and-join", "a departure keeps the quorum", lifecycle, "decide_leave", leave_in_any_health),
    ("leave-and-join", "only a healthy learner is promoted", AutoPromoter, "_check_lag", lambda *_: None),
    ("stray-nodes", "no voter is evicted", lifecycle, "decide_join", take_all_for_absent),
    ("stray-nodes", "a stray node stays out", lifecycle, "check_lists", lambda *_: None),
    ("stray-nodes", "a stray node stays out", *without("cluster-token")),
    ("stray-nodes", "a stray node stays out", *without("stored-address")),
    ("lost-members-return", "a recovery leaves one cluster", IncarnationGuard, "_abstains", lambda *_: False),
    ("lost-members-return", "a superseded member stays stopped", *without("stored-successor")),
    ("lost-members-return", "tokens rise across a recovery", Starter, "_needs_raise", lambda *_: False),
    ("lost-disks", "tokens rise across a restore", Starter, "_needs_raise", lambda *_: False),
    ("lost-disks", "tokens rise across a restore", revision_raise, "target_at", lambda *_: 10**9),
    ("lost-disks", "each restore has a new incarnation", revision_raise, "new_incarnation_id", lambda *_: 7),
]
#: CI plants a bug in each runbook.
RULES_IN_CI = {
    "one founding",
    "a departure keeps the quorum",
    "no voter is evicted",
    "a recovery leaves one cluster",
}


@pytest.mark.costly
@pytest.mark.parametrize(
    ("runbook", "rule", "owner", "name", "bug"),
    [row if row[1] in RULES_IN_CI else nightly(*row) for row in BUGS],
)
def test_runbook_finds_a_planted_bug(
    runbook: str, rule: str, owner: Any, name: str, bug: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: bug(original, *arguments))
    if bug is take_all_for_absent:  # the leader checks the absence again after it has confirmed its quorum
        monkeypatch.setattr(lifecycle, "ABSENT_TIMEOUTS", 0)
    outcomes = (run(runbook, seed) for seed in range(1, 5))
    assert rule in (violation.property for outcome in outcomes for violation in outcome.violations)


@pytest.mark.costly
def test_node_may_be_restored_twice_with_the_same_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    starts: list[SimMember] = []
    on_start = MembershipChecker.on_start

    def record(checker: MembershipChecker, member: SimMember) -> None:
        starts.append(member)
        on_start(checker, member)

    monkeypatch.setattr(MembershipChecker, "on_start", record)
    outcome = run("lost-disks", 1)
    assert outcome.verdict == "valid", outcome.reason
    first, second = (start for start in starts if start.start_count == 1 and start.state.log.base_index)
    assert first.member_id == second.member_id
    assert first.cluster_id == second.cluster_id == starts[0].cluster_id


@pytest.mark.costly
def test_joining_node_with_an_old_id_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    ids: dict[str, int] = {}
    on_start = MembershipChecker.on_start

    def show_first_id(checker: MembershipChecker, member: SimMember) -> None:
        shown = copy(member)
        shown.member_id = ids.setdefault(member.name, member.member_id)
        on_start(checker, member if shown.member_id == member.member_id else shown)

    monkeypatch.setattr(MembershipChecker, "on_start", show_first_id)
    violations = run("lost-members-return", 1).violations
    assert "an empty node has a new ID" in (violation.property for violation in violations)
