"""``check`` rejects a hand-written plan with a fault that has not fired."""

from __future__ import annotations

import re

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

import tercet
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.jepsen_like.testing import strategies as implementation
from tercet.sim.faults.schedules import read_faults
from tercet.strategies import Plan, check, plans

pytestmark = pytest.mark.costly

NEVER = "kill@0+50:self~learner1"


def short_plan(schedule: str, **fields: object) -> Plan:
    defaults = {"seed": 1, "nodes": 1, "clients": 1, "seconds": 0.4, "workloads": ["register"]}
    return Plan.of(schedule=schedule, **defaults | fields)


@pytest.mark.parametrize(("schedule", "message"), [
    (NEVER, f'{NEVER} never fired: the run had no occurrence 1 of the event "learner". Change'),
    ("kill@0+50:n1,kill@10+50:n1", "fault kill@10+50:n1 never fired: it found nothing to act on"),
    ("kill@0+50:n1,kill@0+50:n1", "fault kill@0+50:n1 never fired"),
    ("kill@300+50:n1~leader-elected1", '"leader elected" between 0.3 s and 0.4 s'),
    ("crash-at-point:wal.rotate.renamed@0+10:n1=9", "never fired"),
])  # fmt: skip
def test_unfired_fault_of_a_hand_written_plan_is_named(schedule: str, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)) as caught:
        check(short_plan(schedule))
    assert str(caught.value).count("never fired") == 1


@pytest.mark.parametrize("schedule", ["grow@100+300", "replace@100+300:n2"])
def test_change_of_the_membership_that_the_cluster_rejects_has_not_fired(schedule: str) -> None:
    with pytest.raises(ValueError, match="never fired: the cluster has rejected the change"):
        check(short_plan(schedule, nodes=3))  # the seed enables --strict-reconfig-check


@pytest.mark.parametrize("fields", [{"optional_faults": True}, {"until": 0.2}])
def test_optional_faults_and_those_of_a_shrunk_plan_need_not_fire(fields: dict[str, object]) -> None:
    assert not check(short_plan(NEVER, **fields)).faults_fired


def test_faults_of_a_generated_plan_and_of_its_example_need_not_fire() -> None:
    @settings(max_examples=1, database=None, phases=[Phase.generate])
    @given(plans(members=[1], seconds=0.2, faults="none", workloads="register"))
    def test(plan: Plan) -> None:
        example = eval(repr(replace(plan, schedule=read_faults(NEVER))))
        assert "kill" not in check(example).faults_fired

    test()


def test_violation_precedes_an_unfired_fault_and_its_example_passes_after_the_fix(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(implementation, "_SHRINK_RUNS", 0)

    @settings(max_examples=1, database=None)
    @given(st.integers(1, 9).map(lambda seed: short_plan(NEVER, seed=seed, pause_ms=50)))
    def test(plan: Plan) -> None:
        check(plan)

    with MUTATIONS["single-node-skips-fsync"].apply(), pytest.raises(tercet.PropertyViolation) as found:
        test()
    [source] = re.findall(r"@example\((.*)\)", str(found.value))
    assert check(replace(eval(source), schedule=read_faults(NEVER))).operations


def test_faults_start_at_each_change_of_the_membership() -> None:
    changes = [f"latency@0+10:self=1~entry-MEMBER_{name}1" for name in ("ADD", "PROMOTE", "REMOVE")]
    schedule = ",".join(["grow@100+1200=1", *changes])
    assert check(short_plan(schedule, seconds=7.0)).faults_fired["grow"] == 1


def test_event_of_clients_needs_no_host() -> None:
    schedule = "client-retry@0+900,drop-message@0:n1/c1~send3:n1/c1,pause@0+10:self~tried-again1"
    assert check(short_plan(schedule, seconds=1.0, pause_ms=20)).faults_fired["pause"] == 1
