"""Tests of ``assess`` on written reports. tests/net/server/test_health_monitor.py has real faults."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import pytest

from tercet.core.wire.proto.cluster_health_pb2 import MemberReport
from tercet.net.common.cluster_health import Health, State, assess

NAMES = {number: f"n{number}" for number in range(1, 7)}


def report(member: int, size: int = 3, **changes: Any) -> MemberReport:
    """Return the report of a member in a healthy cluster that n1 leads, with some fields changed."""
    voters = range(1, size + 1)
    peers = [peer for peer in voters if peer != member]
    fields: dict[str, Any] = {"term": 2, "leader": 1, "applied_index": 9, "voters": voters, "peers": peers}
    return MemberReport(member_id=member, **fields | changes)


def health_of(*reports: MemberReport, stopped: Collection[int] = ()) -> Health:
    return assess(NAMES, (1, 2, 3), reports, stopped)


@pytest.mark.parametrize(
    ("size", "responding", "tolerated", "summary"),
    [
        (1, 1, 0, "Single-member cluster: data is not replicated."),
        (2, 2, 0, "All voters up, but the next failure loses quorum."),
        (3, 3, 1, "Healthy: 3 of 3 voters up; tolerates 1 failure."),
        (3, 2, 0, "Degraded: 2 of 3 voters up; the next failure loses quorum. n3 does not respond."),
        (4, 4, 1, "Healthy: 4 of 4 voters up; tolerates 1 failure."),
        (5, 5, 2, "Healthy: 5 of 5 voters up; tolerates 2 failures."),
        (5, 4, 1, "Degraded: 4 of 5 voters up; tolerates 1 more failure. n5 does not respond."),
    ],
)
def test_tolerance_is_the_number_of_voters_above_quorum(
    size: int, responding: int, tolerated: int, summary: str
) -> None:
    health = health_of(*(report(member, size) for member in range(1, responding + 1)))
    assert (health.tolerated_failures, health.summary) == (tolerated, summary)


@pytest.mark.parametrize(
    ("leader", "third", "problem"),
    [
        ({}, {"leader": 0}, "is not in contact with the leader"),
        ({}, {"leader": 3, "term": 1}, "is not in contact with the leader"),  # a deposed leader
        ({}, {"leader": 0, "term": 7}, "is not in contact with the leader"),  # campaigns without PreVote
        ({"silent": [3]}, {}, "is not in contact with the leader"),  # it receives, but cannot send
        ({"lagging": [3]}, {}, "does not keep up with the log"),
        ({}, {"problem": "has a stalled disk"}, "has a stalled disk"),
        ({}, {"peers": [1]}, "is not connected to n2"),
    ],
)
def test_responding_voter_with_a_problem_does_not_count(
    leader: dict[str, Any], third: dict[str, Any], problem: str
) -> None:
    health = health_of(report(1, **leader), report(2), report(3, **third))
    assert (health.state, health.tolerated_failures, health.leader) == (State.DEGRADED, 0, 1)
    assert health.summary == f"Degraded: 2 of 3 voters up; the next failure loses quorum. n3 {problem}."


def test_learner_does_not_replace_a_voter() -> None:
    assert health_of(report(1), report(2), report(4)).tolerated_failures == 0
    assert not health_of(report(1), report(4)).accepts_writes


def test_followers_of_a_leader_that_has_stepped_down_have_no_leader() -> None:
    health = health_of(report(1, leader=0), report(2), report(3))
    assert (health.state, health.accepts_writes) == (State.NO_LEADER, False)


def test_quorum_is_certainly_lost_only_if_the_absent_voters_cannot_form_one() -> None:
    survivor = report(1, leader=0, peers=[])
    assert health_of(survivor).state is State.OUT_OF_REACH
    assert health_of(survivor, stopped=[2]).state is State.QUORUM_LOST
    assert health_of(survivor, report(2, leader=0, peers=[])).state is State.QUORUM_LOST


def test_observer_at_the_end_of_a_chain_does_not_deny_a_quorum_at_the_other_end() -> None:
    chain = (
        report(5, 5, leader=0, peers=[4]),
        report(4, 5, leader=0, peers=[3, 5]),
        report(3, 5, peers=[1, 4]),
    )
    assert health_of(*chain).state is State.OUT_OF_REACH


def test_alarms_and_membership_are_those_of_the_newest_state() -> None:
    alarms = ["NOSPACE", "CORRUPT for n3", "NOSPACE"]
    blocked = health_of(*(report(member, alarms=alarms) for member in (1, 2, 3)))
    assert not blocked.accepts_writes
    assert blocked.summary == (
        "Writes are blocked by alarm CORRUPT for n3 and NOSPACE: "
        'follow the runbook "Recover from a CORRUPT alarm".'
    )
    isolated = report(3, leader=0, applied_index=5, alarms=alarms)
    grown = health_of(isolated, *(report(member, size=5) for member in (1, 2, 4, 5)))
    assert grown.summary.startswith("Degraded: 4 of 5 voters up; tolerates 1 more failure.")


def test_reports_without_connections_give_a_qualified_summary() -> None:
    health = health_of(*(MemberReport(member_id=member, term=2, leader=1) for member in (1, 2, 3)))
    assert health.summary == (
        "Healthy: 3 of 3 voters up; tolerates 1 failure. The connections between followers were not checked."
    )


def test_warning_is_shown_for_a_learner_and_without_a_quorum() -> None:
    warning = "has a certificate that expired"
    health = health_of(report(1), report(2), report(3), report(4, warning=warning))
    assert (health.state, health.warnings) == (State.HEALTHY, (f"n4 {warning}.",))
    assert health_of(report(1, leader=0, warning=warning)).summary.endswith(f"n1 {warning}.")


@pytest.mark.parametrize(
    ("size", "damaged", "tolerated", "headline"),
    [
        (1, 1, 0, "Degraded: 1 of 1 voters up, 1 damaged; the next failure may lose quorum."),
        (3, 1, 0, "Degraded: 3 of 3 voters up, 1 damaged; the next failure may lose quorum."),
        (3, 3, 0, "Degraded: 3 of 3 voters up, 3 damaged; the next failure may lose quorum."),
        (5, 1, 1, "Degraded: 5 of 5 voters up, 1 damaged; tolerates 1 more failure."),
    ],
)
def test_damaged_voter_completes_the_quorum_but_does_not_count(
    size: int, damaged: int, tolerated: int, headline: str
) -> None:
    health = health_of(*(report(member, size, is_damaged=member <= damaged) for member in range(1, size + 1)))
    assert (health.state, health.tolerated_failures) == (State.DEGRADED, tolerated)
    assert health.summary.startswith(f"{headline} n1 has a damaged database.")
