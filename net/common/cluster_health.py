"""Decide a cluster's health from its members' reports. ``assess`` is a pure function.

``tercet top``, ``tercet cluster``, the console and the metrics behind the alerts all show its result, and
``sim.faults.health_drill`` compares that result with the truth.

A voter *counts* if it responds, is fit, keeps up with the current leader, is not damaged, and is connected
to all other voters that count. The cluster tolerates as many failures as it has such voters beyond a quorum.
The last condition matters when the leader is among the failures, because the others must then elect a new
one. A damaged voter still completes a quorum, but it cannot restart, and stops if it reads a damaged row.

Learners never count. Members change one voter at a time, so there is no joint configuration to consider.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

from tercet.core.wire.proto.cluster_health_pb2 import MemberReport

from .quorum_advice import LOST_QUORUM_ADVICE

#: The problem of a member that lacks entries, or has not applied them, for too long.
BEHIND = "does not keep up with the log"
#: The problem of a member that works, but has found damage in its backend.
DAMAGED = "has a damaged database"
GATHER_SECONDS = 8.0  # Fixed: the longest that a member waits for the reports of its peers.


class State(StrEnum):
    """The kinds of result. The cluster accepts writes in the first two."""

    HEALTHY = "healthy"  # all voters count
    DEGRADED = "degraded"  # some voters do not count
    SLOW = "slow"  # writes depend on a voter that is unfit or behind, and may or may not succeed
    ALARM = "alarm"  # the cluster commits entries, but an alarm blocks writes
    NO_SPACE = "no_space"  # members reject the writes that need disk space
    STALLED = "stalled"  # the leader is in contact with a quorum, but commits nothing
    NO_LEADER = "no_leader"  # a quorum may be connected, but follows no leader
    QUORUM_LOST = "quorum_lost"  # no quorum is connected
    SPLIT = "split"  # the members belong to several incarnations, each of which may accept writes
    OUT_OF_REACH = "out_of_reach"  # writes are unavailable, unless voters that did not respond form a quorum


@dataclass(frozen=True, slots=True)
class Health:
    """A cluster's health at one moment.

    Example::

        health = await db.health()
        assert health.accepts_writes, health.summary

    Attributes:
        state (str): "healthy", "degraded", or the reason why writes may fail, such as "no_leader".
        tolerated_failures: Of any voters, including the leader; -1 unless the cluster accepts writes.
        summary: A text for people. It names each voter with a problem, if the cluster has a leader.
        leader: The ID of the leader that a quorum follows; 0 if there is none.
        problems: For each voter's ID, why it does not count, such as "does not respond"; "" if it counts.
        warnings: A text for each member that needs attention: for its TLS files, a repair that waits, damaged
            data that it has kept, or an overdue scrub. They also end the summary, but do not affect the
            state.
    """

    state: State
    tolerated_failures: int
    summary: str
    leader: int
    problems: Mapping[int, str]
    warnings: tuple[str, ...] = ()

    @property
    def accepts_writes(self) -> bool:
        """Whether the cluster is known to accept writes."""
        return self.tolerated_failures >= 0


def describe_alarm(kind: str, member_id: int, member_name: str = "") -> str:
    """Return an alarm as a report lists it. Only the remedy for CORRUPT depends on the member."""
    if kind != "CORRUPT":
        return kind
    member = member_name or f"member {member_id:x}"
    return f"{kind} for {member}"


def assess(
    names: Mapping[int, str],
    voters: Collection[int],
    reports: Iterable[MemberReport],
    stopped: Collection[int] = (),
    advice: str = LOST_QUORUM_ADVICE,
) -> Health:
    """Return the health of a cluster.

    Args:
        names: The members' names by ID. A member without one is shown by its ID.
        voters: The IDs of the voters, as far as the observer knows. A report's list takes precedence.
        reports: Those that the observer has just fetched. If a member has several, the last one is used.
        stopped: The members that the observer knows not to be running.
        advice: The clause that ends the summary if the quorum is lost.
    """
    reports = list(reports)
    # A recovered copy of a member has that member's ID, so no report may replace another one here.
    by_incarnation: dict[int, set[str]] = {}
    for report in reports:
        if report.incarnation:
            name = names.get(report.member_id) or f"{report.member_id:x}"
            by_incarnation.setdefault(report.incarnation, set()).add(name)
    if len(by_incarnation) > 1 or any(report.is_split for report in reports):
        groups = "; ".join(sorted(", ".join(sorted(group)) for group in by_incarnation.values()))
        if len(by_incarnation) < 2:
            groups += "; the peers that their logs name"
        summary = (
            f"Split: the members belong to several incarnations of the cluster ({groups}). "
            "Decide which incarnation to keep, and stop the other members."
        )
        return Health(State.SPLIT, -1, summary, 0, dict.fromkeys(voters, "is in a split cluster"))
    assessment = _Assessment(names, voters, reports, stopped, advice)
    health = assessment.health()
    warnings = tuple(assessment.warnings)
    return replace(health, summary=" ".join([health.summary, *warnings]), warnings=warnings)


class _Assessment:
    """The inputs of ``assess``, and the steps that derive its result."""

    def __init__(
        self,
        names: Mapping[int, str],
        voters: Collection[int],
        reports: Iterable[MemberReport],
        stopped: Collection[int],
        advice: str,
    ) -> None:
        """Determine the voters from the most up-to-date report, and keep only their reports."""
        self._names = names
        self._stopped = stopped
        self._advice = advice
        by_member = {report.member_id: report for report in reports}
        self.warnings = sorted(
            f"{self._name(member)} {report.warning}."
            for member, report in by_member.items()
            if report.warning
        )
        # An isolated member has an old membership and old alarms.
        self._newest = max(
            by_member.values(), key=lambda report: report.applied_index, default=MemberReport()
        )
        self._voters = sorted(self._newest.voters or voters, key=self._name)
        self._quorum = len(self._voters) // 2 + 1
        #: The reports of the voters that have responded, in the order of their names.
        self._reports = {voter: by_member[voter] for voter in self._voters if voter in by_member}

    def health(self) -> Health:
        """Find the leader that a quorum follows, and count the voters that could elect another one."""
        # Take the leader of the highest term. An isolated leader of an earlier term may still believe that it
        # leads.
        with_leader = [report for report in self._reports.values() if report.leader]
        newest_leader_view = max(with_leader, key=lambda report: report.term, default=MemberReport())
        in_contact = [voter for voter in self._reports if self._is_in_contact(voter, newest_leader_view)]
        if len(in_contact) < self._quorum:
            return self._without_leader(newest_leader_view.leader)
        leader = newest_leader_view.leader
        leader_report = self._reports.get(leader, MemberReport())
        problems = {voter: self._problem(voter, in_contact, leader_report) for voter in self._voters}
        keeping_up = sum(not problem for problem in problems.values())
        for voter, report in self._reports.items():
            if report.is_damaged and not problems[voter]:
                problems[voter] = DAMAGED
        self._exclude_disconnected(problems)
        if self._newest.alarms:
            alarms = " and ".join(sorted(set(self._newest.alarms)))
            state = State.ALARM
            tolerated = -1
            headline = f"Writes are blocked by alarm {alarms}: fix the cause and disarm it."
            if any(alarm.startswith("CORRUPT") for alarm in self._newest.alarms):
                advice = 'follow the runbook "Recover from a CORRUPT alarm"'
                headline = f"Writes are blocked by alarm {alarms}: {advice}."
            elif alarms == "NOSPACE":
                headline = (
                    "Writes are blocked by alarm NOSPACE: delete data and compact, or raise the quota. "
                    "No task can start until then. With etcd's flags, also disarm the alarm."
                )
        elif leader_report.is_cluster_full:
            state = State.NO_SPACE
            tolerated = -1
            headline = "Writes are blocked: no quorum has disk space. Free some, or delete keys and compact."
        elif leader_report.is_commit_stalled:
            state = State.STALLED
            tolerated = -1
            headline = f"Writes are stalled: the leader {self._name(leader)} cannot commit its entries."
        elif keeping_up < self._quorum:
            state = State.SLOW
            tolerated = -1
            headline = f"Writes are slow or stalled: {keeping_up} of {len(self._voters)} voters keep up."
        else:
            counted = sum(not problem for problem in problems.values())
            state = State.HEALTHY if counted == len(self._voters) else State.DEGRADED
            # A voter that reaches only the leader does not count, but still completes the quorum.
            tolerated = max(0, counted - self._quorum)
            damaged = sum(problem == DAMAGED for problem in problems.values())
            headline = _describe_tolerance(len(self._voters), counted, damaged, tolerated)
        sentences = [f"{self._name(voter)} {problem}." for voter, problem in problems.items() if problem]
        # A report without voters comes from etcd, which does not report its connections either.
        if tolerated > 0 and not all(report.voters for report in self._reports.values()):
            sentences.append("The connections between followers were not checked.")
        return Health(state, tolerated, " ".join([headline, *sentences]), leader, problems)

    def _name(self, member_id: int) -> str:
        return self._names.get(member_id) or f"{member_id:x}"

    def _is_in_contact(self, voter: int, current: MemberReport) -> bool:
        """Return whether a voter follows the leader that ``current`` names, and gets through to it."""
        report = self._reports[voter]
        if not report.leader or (report.leader, report.term) != (current.leader, current.term):
            return False
        leader_report = self._reports.get(report.leader)
        if leader_report is None:
            return True  # the leader has not responded, so only the voter's own report counts
        # Followers name a leader for one more election timeout after it has stepped down.
        return leader_report.leader == report.leader and voter not in leader_report.silent

    def _problem(self, voter: int, in_contact: Collection[int], leader_report: MemberReport) -> str:
        """Return why a voter does not count, apart from its connections to other followers, or ""."""
        report = self._reports.get(voter)
        if report is None:
            return "does not respond"
        if report.problem:  # first, because a member that cannot save a new term reports no leader
            return report.problem
        if voter not in in_contact:
            return "is not in contact with the leader"
        if voter in leader_report.lagging:
            return BEHIND
        return ""

    def _are_connected(self, first: int, second: int) -> bool:
        """Return whether two voters are connected, unless the report of either one contradicts that."""
        for reporter, other in ((first, second), (second, first)):
            report = self._reports.get(reporter)
            # etcd reports neither voters nor connections.
            if report is not None and report.voters and reporter != other and other not in report.peers:
                return False
        return True

    def _exclude_disconnected(self, problems: dict[int, str]) -> None:
        """Give voters a problem, the least connected first, until the rest are all connected to each other.

        One voter that reaches a quorum is not enough for an election. If its log is the shortest, it gets no
        votes, and the others reach too few voters.
        """
        while counted := [voter for voter, problem in problems.items() if not problem]:
            missing = {
                voter: [other for other in counted if not self._are_connected(voter, other)]
                for voter in counted
            }
            # Of equally connected voters, the last by name is excluded.
            worst = max(reversed(counted), key=lambda voter: len(missing[voter]))
            if not missing[worst]:
                return
            problems[worst] = f"is not connected to {self._enumerate(missing[worst])}"

    def _without_leader(self, named_leader: int) -> Health:
        """Return the health if no quorum is known to follow a leader. A minority may name one (0: none)."""
        responding = list(self._reports)
        absent = [voter for voter in self._voters if voter not in self._reports]
        problems = dict.fromkeys(responding, "has no leader") | dict.fromkeys(absent, "does not respond")
        count_text = f"{len(responding)} of {len(self._voters)} voters up"
        may_have_quorum = self._may_elect(responding)
        if may_have_quorum:
            state = State.NO_LEADER
            summary = f"No leader: {count_text}. Writes are unavailable until they elect one."
            # In a chain of five voters, an observer at one end does not reach the quorum at the other.
            if named_leader and absent:
                state = State.OUT_OF_REACH
                summary = f"No leader: {count_text}. Writes are unavailable, unless a quorum is out of reach."
        else:
            shortage = f"{count_text}, {self._quorum} needed"
            if len(responding) >= self._quorum:
                shortage = f"{count_text}, but no {self._quorum} of them are connected"
            # An observer that is cut off from a working majority sees the same as the last survivor.
            if self._may_elect([voter for voter in self._voters if voter not in self._stopped]):
                state = State.OUT_OF_REACH
                summary = f"Quorum lost: {shortage}. Writes are unavailable, unless a quorum is out of reach."
            else:
                state = State.QUORUM_LOST
                summary = f"Quorum lost: {shortage}. Writes are unavailable."
        if absent:
            summary += f" {self._enumerate(absent)} {'does' if len(absent) == 1 else 'do'} not respond."
        if not may_have_quorum:
            summary += f" Restart or reconnect the voters; {self._advice}."
        return Health(state, -1, summary, 0, problems)

    def _may_elect(self, voters: Collection[int]) -> bool:
        """Return whether one of these voters may be connected to a quorum of them."""
        return any(
            sum(self._are_connected(candidate, voter) for voter in voters) >= self._quorum
            for candidate in voters
        )

    def _enumerate(self, members: Iterable[int]) -> str:
        """Return the names of one or more members, such as "n1, n2 and n3"."""
        *others, last = map(self._name, members)
        return f"{', '.join(others)} and {last}" if others else last


def _describe_tolerance(voters: int, counted: int, damaged: int, tolerated: int) -> str:
    """Return the first sentence of the summary of a cluster that accepts writes."""
    failures = "failure" if tolerated == 1 else "failures"
    if counted < voters:
        outlook = f"tolerates {tolerated} more {failures}" if tolerated else "the next failure loses quorum"
        if damaged:
            if not tolerated:
                outlook = "the next failure may lose quorum"
            return f"Degraded: {counted + damaged} of {voters} voters up, {damaged} damaged; {outlook}."
        return f"Degraded: {counted} of {voters} voters up; {outlook}."
    if voters == 1:
        return "Single-member cluster: data is not replicated."
    if not tolerated:
        return "All voters up, but the next failure loses quorum."
    return f"Healthy: {voters} of {voters} voters up; tolerates {tolerated} {failures}."
