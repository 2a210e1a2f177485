"""The meters of a member's work and delay, without a member."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tercet.net.replica.meters import DelayMeter, Operations, Work, WorkMeters
from tercet.net.replica.verdict import Delay, Grade, Problem, Quorum, Timing

TIMING = Timing(timeout_ms=1000, stall_ms=3000)
LED = Work(term=1, leader_id=1)
FINE_QUORUM = Quorum()


def changes(
    kind: str,
    work_at: Callable[[int], Work],
    quorum: Quorum = FINE_QUORUM,
    *,
    is_transferring: bool = False,
    is_committing: bool = False,
) -> list[tuple[int, str]]:
    """Tick once a second for 30 s. Return each new grade of one kind of work, with its second."""
    meters = WorkMeters(TIMING)
    meters.tick(LED, 0, quorum, is_transferring=False, is_committing=False)
    grades = [(0, "FINE")]
    for second in range(1, 31):
        work = work_at(second)
        meters.tick(work, 1000 * second, quorum, is_transferring=is_transferring, is_committing=is_committing)
        grade: Grade = getattr(meters.grades, kind)
        if grade.name != grades[-1][1]:
            grades.append((second, grade.name))
    return grades[1:]


def stuck(kind: str) -> Callable[[int], Work]:
    """Return counters in which work of this kind begins every second, and never finishes."""
    return lambda second: LED._replace(**{kind: (second, 0)})


@pytest.mark.parametrize("kind", ["entries", "reads", "writes"])
def test_work_that_finishes_within_the_allowance_is_fine(kind: str) -> None:
    assert changes(kind, lambda second: LED._replace(**{kind: (second + 2, second)})) == []


def test_stuck_work_fails_early() -> None:
    assert changes("entries", stuck("entries")) == [(4, "LATE"), (7, "FAILING")]
    assert changes("reads", stuck("reads")) == [(4, "FAILING")]
    assert changes("writes", stuck("writes")) == [(4, "LATE"), (8, "FAILING")]


@pytest.mark.parametrize("kind", ["entries", "reads", "writes"])
def test_work_that_moves_fails_late(kind: str) -> None:
    assert changes(kind, stuck(kind), is_transferring=True) == [(4, "LATE"), (16, "FAILING")]


def test_commits_excuse_a_request_only_if_the_log_is_late() -> None:
    assert changes("reads", stuck("reads"), is_committing=True) == [(4, "FAILING")]
    assert changes("reads", stuck("reads"), Quorum(is_late=True), is_committing=True)[-1] == (16, "FAILING")


def test_slow_quorum_extends_the_allowance() -> None:
    assert changes("reads", stuck("reads"), Quorum(delay_ms=2000)) == [(10, "FAILING")]


def test_one_lost_write_is_forgotten_but_one_missing_entry_is_not() -> None:
    assert changes("writes", lambda _: LED._replace(writes=(1, 0))) == [(4, "LATE"), (17, "FINE")]
    assert changes("entries", lambda _: LED._replace(entries=(1, 0))) == [(4, "LATE"), (7, "FAILING")]


def test_entries_that_are_no_longer_due_count_as_finished() -> None:
    assert changes("entries", lambda second: LED._replace(entries=(5 + (second < 3), 5))) == []


def test_write_that_meets_its_deadline_clears_the_grade() -> None:
    def work_at(second: int) -> Work:
        return LED._replace(writes=(second, 0), timely_writes=second // 10)

    assert changes("writes", work_at)[:3] == [(4, "LATE"), (8, "FAILING"), (10, "FINE")]


@pytest.mark.parametrize(("finished", "outcome"), [(0, (13, "FAILING")), (100, (11, "FINE"))])
def test_new_leader_gets_one_more_sample(finished: int, outcome: tuple[int, str]) -> None:
    def work_at(second: int) -> Work:
        if second < 10:
            return LED._replace(entries=(5, 0))
        return Work(term=2, leader_id=2, entries=(5, finished))

    assert changes("entries", work_at)[2:] == [(10, "LATE"), outcome]


def test_nothing_fails_without_a_leader() -> None:
    assert changes("reads", lambda second: Work(term=1, reads=(second, 0))) == []


@pytest.mark.parametrize(("interval", "fails"), [(5, True), (14, False)])
def test_connections_fail_if_they_block_repeatedly(interval: int, fails: bool) -> None:
    grades = changes("connections", lambda second: LED._replace(blocked_connections=second // interval))
    assert any(grade == "FAILING" for _, grade in grades) == fails


@pytest.mark.parametrize(
    ("snapshots", "entries_from", "expected"),
    [
        (1, 99, []),
        (9, 0, []),
        (9, 15, [(7, "FAILING"), (15, "FINE")]),
        (2, 99, [(7, "FAILING"), (20, "FINE")]),
    ],
)
def test_entries_fail_if_only_snapshots_arrive(
    snapshots: int, entries_from: int, expected: list[tuple[int, str]]
) -> None:
    def work_at(second: int) -> Work:
        has_entries = second >= entries_from
        return LED._replace(snapshots=min(snapshots, second // 3), has_committed_entries=has_entries)

    assert changes("entries", work_at) == expected


def test_operation_ages_until_another_replaces_it_and_is_then_remembered() -> None:
    meter = DelayMeter(TIMING)
    write = object()
    for second in range(5):
        meter.tick(Operations(wal_write=write), 0, 0, 1000 * second)
    assert meter.delay == Delay(4000, Problem.WAL)
    meter.tick(Operations(wal_write=object()), 0, 0, 13_900)
    assert meter.delay.ms == 0
    assert meter.recent == Delay(4000, Problem.WAL)
    meter.tick(Operations(), 0, 0, 14_000)
    assert meter.is_idle


def test_delay_is_that_of_the_oldest_unapplied_entry_but_names_the_stalled_disk() -> None:
    meter = DelayMeter(TIMING)
    meter.tick(Operations(), 1, 0, 0)
    meter.tick(Operations(backend_commit=True), 2, 0, 1000)
    assert meter.delay.ms == 0  # too short to matter
    meter.tick(Operations(backend_commit=True), 2, 0, 3000)
    assert meter.delay == Delay(3000, Problem.BEHIND)
    meter.tick(Operations(backend_commit=True), 2, 0, 4000)
    assert meter.delay == Delay(4000, Problem.BACKEND)
    meter.tick(Operations(), 2, 1, 5000)
    assert meter.delay == Delay(4000, Problem.BEHIND)
