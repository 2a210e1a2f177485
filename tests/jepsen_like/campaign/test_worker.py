"""A campaign's worker keeps nothing of a finished run."""

import gc

import pytest

from tercet.jepsen_like.campaign.worker import Job, run_job
from tercet.net.replica.replica import Replica

from tests.support.plans import seeded_plan


def count_members() -> int:
    return sum(type(instance) is Replica for instance in gc.get_objects())


@pytest.mark.costly
def test_members_are_freed_after_a_run_with_many_kinds_of_errors() -> None:
    gc.collect()
    before = count_members()
    plan = seeded_plan(
        seed=1,
        nodes=1,
        clients=4,
        pause_ms=2000,
        seconds=2.0,
        workloads=("txn", "unusual-requests", "permissions"),
    )
    outcome = run_job(Job(plan)).outcome
    assert outcome is not None and outcome.verdict == "valid"
    assert count_members() <= before
