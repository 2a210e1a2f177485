"""The turns and the iterations of a feature workload."""

import pytest
import trio

from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.campaign.runner import Summary
from tercet.jepsen_like.history.format import Header
from tercet.jepsen_like.real.load import RealClientContext
from tercet.jepsen_like.workloads.features.base import FeatureClient
from tercet.jepsen_like.workloads.recorder import Recorder


async def test_each_choice_has_its_turn_before_any_is_repeated() -> None:
    context = RealClientContext(lambda: ("http://unused:2379",), 0, 1, trio.Event())
    feature = FeatureClient("client-api", Recorder(Header()), context, context.client())
    for _ in range(3):
        assert sorted(feature.in_turn("numbers", range(10)) for _ in range(10)) == list(range(10))


@pytest.mark.costly
def test_summary_does_not_count_a_workload_that_a_fault_has_kept_from_running() -> None:
    """The workload leases does nothing if clocks may jump."""
    workloads = ("register", "leases", "unusual-requests")
    plan = Plan.of(seed=1, nodes=1, seconds=0.3, workloads=workloads, schedule="clock-leap@100:n1")
    summary = Summary()
    summary.add(run_plan(plan)[0])
    assert (summary.valid, summary.features) == (1, {"leases": 0, "unusual-requests": 1})
