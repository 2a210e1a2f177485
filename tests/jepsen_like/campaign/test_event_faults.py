"""Faults start at the events of a cluster, and a run spends its requests while faults are active."""

from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from tercet.core.mvcc.store import Store
from tercet.jepsen_like.campaign.choices import BLOCK_SEEDS
from tercet.jepsen_like.campaign.event_faults import EVENTS, REACTIONS, faults_at
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.campaign.scenarios import knobs_for_faults
from tercet.jepsen_like.campaign.shrink import shrink_plan
from tercet.jepsen_like.campaign.trust import require_trusted
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.workloads.pacing import Pacing
from tercet.net.server.services.watcher import Watcher
from tercet.sim.faults.catalog import KINDS, Fault, describe_schedule
from tercet.sim.faults.triggers import OTHER, SELF
from tercet.sim.recording.coverage_marks import COVERAGE_MARKS

from tests.support.plugins.tiers import nightly
from tests.tools.default_campaign import default_plans

QUIET = Plan(seed=1, seconds=2.0, clients=3, workloads=("register",), pause_ms=400, schedule=(), knobs={})


def test_tables_name_known_marks_reactions_and_kinds() -> None:
    assert EVENTS.keys() <= COVERAGE_MARKS.keys()
    assert {name for event in EVENTS.values() for name in event.reactions.split()} == set(REACTIONS)
    assert all(step.kind in KINDS for steps in REACTIONS.values() for step in steps)


@pytest.mark.costly
@pytest.mark.parametrize(
    "event", ["log truncated", nightly("learner promoted"), nightly("snapshot.receive.written")]
)
def test_cause_leads_to_the_event_and_its_reaction(
    event: str, scan: Callable[[range], Iterator[int]]
) -> None:
    for seed in scan(range(5)):
        faults = faults_at(Random(seed), event, 100)
        knobs = {**knobs_for_faults(faults), "election_timeout_ms": 500}
        outcome, _ = run_plan(replace(QUIET, seed=seed, seconds=3.0, schedule=tuple(faults), knobs=knobs))
        assert outcome.verdict == "valid", outcome.reason
        if event in outcome.points and faults[-1].kind in outcome.faults_fired:
            return
    pytest.fail(f"no run reacted to {event}")


@pytest.mark.costly
def test_fault_hits_the_member_of_the_event_after_its_lag() -> None:
    moves = tuple(Fault(at, "move-leader", 0, (name,)) for at, name in ((100, "n1"), (600, "n2")))
    triggered = (
        Fault(500, "kill", 50, (SELF,), event="leader elected", lag=7),
        Fault(500, "pause", 50, (OTHER,), event="leader elected"),
        Fault(500, "power-cut", 50, (SELF,), event="leader elected", count=9),
    )
    _, record = run_plan(replace(QUIET, schedule=(*moves, *triggered)))
    pause, kill = (
        event for event in record.result.timeline if event.kind == "fault" and event.fault != "move-leader"
    )
    assert (pause.fault, pause.targets, kill.fault, kill.targets) == ("pause", ("n3",), "kill", ("n2",))
    assert kill.at - pause.at == pytest.approx(0.007)
    assert kill.text == 'fault: kill n2, 7 ms after n2 reaches "leader elected"'
    assert any(0 <= pause.at - time / 1e9 < 0.005 for time in record.result.elections)


@pytest.mark.costly
def test_lost_responses_make_outcomes_unknown() -> None:
    lost = (
        Fault(at, "drop-message", 0, (SELF, "c1"), event="send", peer="c1") for at in range(100, 2000, 300)
    )
    outcome, record = run_plan(replace(QUIET, schedule=tuple(lost)))
    assert outcome.verdict == "valid", outcome.reason
    assert {one.process for one in record.history.operations if one.outcome == "info"} == {0}


def test_triggers_are_stored_described_checked_and_shrunk() -> None:
    needed = Fault(0, "kill", 50, (SELF,), event="vote granted", count=2, lag=5)
    plan = replace(QUIET, schedule=(replace(needed, event="learner"), needed))
    assert msgspec.json.decode(msgspec.json.encode(plan), type=Plan) == plan
    assert describe_schedule((needed,))[0].endswith('5 ms after "vote granted" no. 2 of any member')
    assert shrink_plan(plan, lambda one: needed in one.schedule).plan.schedule == (needed,)
    with pytest.raises(ValueError, match="vote granted"):
        require_trusted(replace(plan, schedule=(replace(needed, event="vote grantd"),)), ())
    for invalid in ({"count": 0}, {"lag": -1}, {"duration": -1}, {"targets": ()}):
        with pytest.raises(ValueError, match=" needs "):
            require_trusted(replace(plan, schedule=(replace(needed, **invalid),)), ())


@pytest.mark.costly
def test_every_plan_of_a_default_campaign_can_be_replayed() -> None:
    for plan in default_plans(range(1, BLOCK_SEEDS + 1)):
        require_trusted(plan, ())


@pytest.mark.costly
def test_replay_names_a_fault_that_did_not_fire(tmp_path: Path) -> None:
    plan = replace(QUIET, seconds=0.5, schedule=(Fault(0, "kill", 50, (SELF,), event="learner"),))
    (tmp_path / "plan.json").write_bytes(msgspec.json.encode(plan))
    assert "not fired kill" in CliRunner().invoke(campaign, ["replay", str(tmp_path)]).output


def test_run_that_fails_fast_stops_at_its_violation() -> None:
    outcome, _ = run_plan(replace(QUIET, mutation="ack-before-fsync", fail_fast=True))
    assert outcome.verdict == "invalid"
    assert outcome.virtual_seconds <= (outcome.violations[0].seconds or 0) + 0.051


@pytest.mark.costly
def test_pacing_limits_the_calls_and_still_checks() -> None:
    plan = replace(QUIET, workloads=("register", "watchers"), pause_ms=50)
    paced, _ = run_plan(replace(plan, pacing=Pacing(5.0, 2.0, ("watchers",))))
    assert paced.verdict == "valid", paced.reason
    assert paced.operations < min(120, run_plan(plan)[0].operations / 2)


@pytest.mark.costly
def test_leader_transfers_leadership_in_a_graceful_shutdown_and_returns() -> None:
    outcome, _ = run_plan(replace(QUIET, schedule=(Fault(200, "shutdown", 0, ("leader",)),)))
    assert outcome.verdict == "valid", outcome.reason
    assert (outcome.points["leadership handed over"] > 0, outcome.points["start.counted"]) == (True, 4)


@pytest.mark.nightly
def test_damaged_snapshot_reveals_a_missing_checksum(
    monkeypatch: pytest.MonkeyPatch, scan: Callable[[range], Iterator[int]]
) -> None:
    schedule = (Fault(100, "damage-snapshot", 3000, ("n3",), 100),)
    base = replace(QUIET, seconds=3.0, schedule=schedule, knobs=knobs_for_faults(schedule), fail_fast=True)
    base = replace(base, knobs={**(base.knobs or {}), "snapshot.chunk_bytes": 500})
    with monkeypatch.context() as patch:
        for side in ("send", "receive"):
            patch.setattr(f"tercet.net.peers.snapshot_{side}.rows_checksum", lambda *_: 0)
        plans = (replace(base, seed=seed) for seed in scan(range(20)))
        plan = next(one for one in plans if run_plan(one)[0].verdict == "invalid")
    assert run_plan(plan)[0].verdict == "valid"


@pytest.mark.nightly
def test_dropped_watch_events_violate_a_watch_guarantee(scan: Callable[[range], Iterator[int]]) -> None:
    """If the planted bug had an outdated signature, a run would find only its ``TypeError``."""
    plan = replace(QUIET, workloads=("watch",), mutation="slow-watch-drops-events")
    assert any(run_plan(replace(plan, seed=seed))[0].checker == "watch" for seed in scan(range(10)))


@pytest.mark.nightly
def test_snapshot_reveals_a_watch_that_overlooks_its_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    def skip_removed_events(watcher: Watcher, store: Store) -> bool:
        if watcher.lagging and watcher.next_revision >= watcher._compacted:
            watcher.next_revision = max(watcher.next_revision, store.intact_from)
        return is_compacted(watcher, store)

    is_compacted = Watcher.is_compacted
    faults = tuple(faults_at(Random(1), "snapshot installed", 100))
    plan = replace(QUIET, seconds=3.0, workloads=("watch",), schedule=faults, knobs=knobs_for_faults(faults))
    assert run_plan(plan)[0].verdict == "valid"
    monkeypatch.setattr(Watcher, "is_compacted", skip_removed_events)
    assert any(run_plan(replace(plan, seed=seed))[0].checker == "watch" for seed in range(3))
