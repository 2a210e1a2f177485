"""The workload ``fixed-rate``: every load recovers, and the properties fail with planted bugs."""

from __future__ import annotations

import pytest

from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.history.load import Sample, last_period, samples_by_load
from tercet.jepsen_like.workloads.fixed_rate.driver import BACKLOG_SECONDS_MAX
from tercet.jepsen_like.workloads.fixed_rate.kinds import LOAD_KINDS
from tercet.sim.faults.knobs import KNOBS

from tests.support.plugins.tiers import nightly, nightly_except

OUTAGE = "kill@1500+3500:n1,kill@1500+3500:n2,kill@1500+3500:n3"


def plan_of(kind: str, *, is_embedded: bool = False, has_auth: bool = False, **fields: object) -> Plan:
    loads = {"kinds": [kind], "is_embedded": is_embedded, "has_auth": has_auth}
    return Plan.of(**{"seed": 1, "seconds": 5, "workloads": ["fixed-rate"], "loads": loads, **fields})


def valid_samples(plan: Plan) -> list[Sample]:
    outcome, record = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason
    [samples] = samples_by_load(record.history).values()
    return samples


@pytest.mark.costly
@pytest.mark.parametrize("kind", nightly_except(LOAD_KINDS, {"commands", "hot-key"}))
def test_load_recovers_from_the_backlog_of_an_outage(kind: str) -> None:
    samples = valid_samples(plan_of(kind, has_auth=True, schedule=OUTAGE))
    assert max(sample.latency for sample in samples) > 2e9
    assert all(sample.requests for sample in last_period(samples))


@pytest.mark.costly
@pytest.mark.parametrize("is_embedded", [False, nightly(True)])
def test_each_response_counts_once_although_a_silent_member_causes_hedges(is_embedded: bool) -> None:
    silent = "n2" if is_embedded else "n1"  # an embedded client has no hedges, and stops with n1
    plan = plan_of("queries", is_embedded=is_embedded, schedule=f"power-cut@1000+4000:{silent}")
    samples = valid_samples(plan)
    offered = sum(sample.offered for sample in samples)
    assert sum(sample.requests for sample in samples) == pytest.approx(offered, abs=10)


@pytest.mark.nightly
def test_polls_of_a_subscription_do_not_count_as_the_cost_of_operations() -> None:
    period = last_period(valid_samples(plan_of("events", seconds=0.1)))
    offered = sum(sample.offered for sample in period)
    assert sum(sample.requests for sample in period) == pytest.approx(offered, rel=0.2)


@pytest.mark.nightly
@pytest.mark.parametrize(("mutation", "kind", "violated"), [
    ("backlog-serializes-commands", "commands", "recovery of goodput"),
    ("every-call-logs-in", "keys", "constant cost"),
])  # fmt: skip
def test_planted_bug_is_found_only_with_a_backlog(mutation: str, kind: str, violated: str) -> None:
    valid_samples(plan_of(kind, has_auth=True, seconds=0.1, mutation=mutation))
    outcome, _ = run_plan(plan_of(kind, has_auth=True, schedule=OUTAGE, mutation=mutation))
    assert [violation.cause() for violation in outcome.violations] == [("load", violated)]


@pytest.mark.costly
@pytest.mark.parametrize(("host", "is_embedded"), [("c1", False), nightly("n1", True)])
def test_pause_of_the_client_counts_as_latency_and_does_not_lower_the_load(
    host: str, is_embedded: bool
) -> None:
    rate = LOAD_KINDS["hot-key"].rate
    samples = valid_samples(
        plan_of("hot-key", is_embedded=is_embedded, seconds=10, schedule=f"pause@1000+9000:{host}")
    )
    [paused] = [sample for sample in samples if sample.seconds > 8]
    assert paused.latency > 8e9
    assert paused.offered == pytest.approx(rate * paused.seconds, abs=1)
    assert max(sample.backlog for sample in samples) == pytest.approx(rate * BACKLOG_SECONDS_MAX, abs=1)


@pytest.mark.costly
@pytest.mark.parametrize(
    "fault", ["power-cut@4500+400:n1", nightly("shutdown@4500:n1"), nightly("replace@4500:n1")]
)
def test_embedded_load_stops_with_its_member_and_starts_again(fault: str) -> None:
    outcome, record = run_plan(plan_of("hot-lock", is_embedded=True, schedule=fault))
    assert outcome.verdict == "valid", outcome.reason
    assert sum((call.f, call.value) == ("hot-lock", 0) for call in record.history.operations) == 2


@pytest.mark.nightly
def test_load_continues_during_a_join_that_outlasts_the_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.sim.run._PAUSE_CLIENTS_SECONDS", 0.0)
    samples = valid_samples(plan_of("hot-key", seconds=1, has_peers=True, schedule="wipe@500+400:n3"))
    assert sum(sample.seconds for sample in samples if not sample.is_healed) > 3
    assert max(sample.seconds for sample in samples) < 1


@pytest.mark.nightly
@pytest.mark.parametrize("kind", LOAD_KINDS)
def test_smallest_knobs_leave_enough_capacity(kind: str) -> None:
    """If a new knob limits the work per round trip, add it to ``THROUGHPUT_KNOBS``."""
    knobs = {name: min(knob.values) for name, knob in KNOBS.items()}
    valid_samples(plan_of(kind, schedule=OUTAGE, knobs=knobs))
