"""The procedures that end a run: each keeps its promises, and detects a bug that breaks one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from tercet.core.etcd.data_dir import restored_buckets
from tercet.core.force_new_cluster import force_new_cluster
from tercet.core.raft.types import Entry, HardState
from tercet.core.wire.peer import Purpose
from tercet.jepsen_like.campaign.choices import OPENING_RUNS
from tercet.jepsen_like.campaign.plan import Plan, RunResult, require_valid_plan, run_plan
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.cluster_connector import ClusterConnector
from tercet.net.client.rpc.connector import Connector
from tercet.net.client.rpc.lease import KeepAlive
from tercet.net.config.member_config import MemberConfig
from tercet.net.membership import auto_promote, starting, survivors
from tercet.net.membership.starting import start_settings
from tercet.net.peers.transport import Peer, Peers, _Route
from tercet.net.startup import restore
from tercet.net.world import World
from tercet.sim.faults.runbooks import PEERS_RUNBOOKS, RUNBOOKS

from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan
from tests.support.plugins.tiers import nightly_except
from tests.tools.default_campaign import default_plans

_serve_reverse = Peers._serve_reverse
_report_restore = RpcClient._report_restore


def run(runbook: str, seed: int, *, has_peers: bool = False) -> RunResult:
    plan = seeded_plan(
        seed=seed,
        pause_ms=1000,
        seconds=0.5,
        clients=1,
        workloads=("register",),
        schedule=(),
        runbook=runbook,
        has_peers=has_peers or runbook in PEERS_RUNBOOKS,
    )
    return run_plan(plan)[0]


@pytest.mark.costly
def test_default_campaign_follows_every_runbook_after_its_opening() -> None:
    runbooks = [plan.runbook for plan in default_plans(range(1, 61))]
    assert set(runbooks[:OPENING_RUNS]) <= {"", *PEERS_RUNBOOKS} <= set(runbooks[:20])
    assert set(runbooks) == {"", *RUNBOOKS}


def test_unknown_runbook_is_rejected() -> None:
    with pytest.raises(ValueError, match="recover"):
        require_valid_plan(Plan(seed=1, runbook="recovre"))


@pytest.mark.costly
@pytest.mark.parametrize("runbook", RUNBOOKS)
def test_runbook_keeps_its_promises(runbook: str) -> None:
    outcome = run(runbook, 1)
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.faults_fired  # the plan has no others


@pytest.mark.costly
def test_restore_runbook_keeps_its_promises_with_peers() -> None:
    outcome = run("restore", 1, has_peers=True)
    assert outcome.verdict == "valid", outcome.reason


def keep_only_committed(own_id: int, state: HardState, entries: tuple[Entry, ...], *others: Any) -> Any:
    """Do as etcd does, and discard the entries that the survivor does not know to be committed."""
    committed = tuple(entry for entry in entries if entry.index <= state.commit_index)
    return force_new_cluster(own_id, state, committed, *others)


def ignore_uncommitted_changes(
    own_id: int, state: HardState, entries: tuple[Entry, ...], *others: Any
) -> Any:
    """Keep the whole log, but remove only the members whose addition is known to be committed."""
    without_changes = tuple(
        entry if entry.index <= state.commit_index else Entry(entry.term, entry.index, b"")
        for entry in entries
    )
    return force_new_cluster(own_id, state, without_changes, *others)


async def dial_in_reverse_once(self: Peers, peer: Peer, route: _Route, purpose: Purpose) -> None:
    await _serve_reverse(self, peer, route, purpose)
    peer.reverse_dials.add(purpose)


async def always_reaches_leader(*_: object) -> bool:
    return True


def move_without_counting(self: RpcClient) -> None:
    _report_restore(self)
    self.restores = 0


def do_nothing(*_: object) -> None:
    pass


def ignore_bump(source: Any, members: Any, _bump: int) -> Any:
    return restored_buckets(source, members, 0)


#: By the promise that it breaks: the runbook, and the attribute that a bug replaces.
def force_every_time(world: World, config: MemberConfig) -> object:
    return msgspec.structs.replace(start_settings(world, config), force_once=False)


BUGS: dict[str, tuple[str, object, str, Callable[..., object]]] = {
    "recovery keeps acknowledged writes": ("recover", survivors, "force_new_cluster", keep_only_committed),
    "recovery leaves one member": ("recover", survivors, "force_new_cluster", ignore_uncommitted_changes),
    "needless recovery is rejected": ("recover", survivors.Survey, "check", do_nothing),
    "a new cluster is forced once": ("recover", starting, "start_settings", force_every_time),
    "a client follows a recovery": ("recover", ClusterConnector, "_reaches_leader", always_reaches_leader),
    "a recovery ends a lease": ("lost-members-return", KeepAlive, "_on_restore", do_nothing),
    "a recovery ends a watch": ("recover", RpcClient, "_report_restore", move_without_counting),
    "only a healthy learner is promoted": ("replace", auto_promote.AutoPromoter, "_check_lag", do_nothing),
    "a healthy learner is promoted": ("replace", Peers, "_serve_reverse", dial_in_reverse_once),
    "a client learns of a new voter": ("replace", Connector, "use_endpoints_of", do_nothing),
    "a restore bumps the revision": ("restore", restore, "restored_buckets", ignore_bump),
}


@pytest.mark.costly
@pytest.mark.parametrize(
    "promise",
    nightly_except(
        BUGS,
        [
            "recovery keeps acknowledged writes",
            "a restore bumps the revision",
            "a healthy learner is promoted",
        ],
    ),
)
def test_runbook_detects_a_broken_promise(promise: str, scan: Scan, monkeypatch: pytest.MonkeyPatch) -> None:
    runbook, owner, attribute, bug = BUGS[promise]
    monkeypatch.setattr(owner, attribute, bug)
    outcomes = (run(runbook, seed) for seed in scan(range(1, 60)))
    causes = (outcome.violations[0].cause() for outcome in outcomes if outcome.violations)
    assert ("runbook", promise) in causes
