"""When the leader dispatches a job table. ``test_model`` checks that it misses no reason to do so."""

from __future__ import annotations

import pytest

import tercet
from tercet.net.statemachine.calls.transaction import Outcome
from tercet.net.statemachine.evaluator.job_runner import Dispatch

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.job_leader import advance, join, lose, stored
from tests.support.net.statemachine.jobs import Queue


class Twins(Queue, name="queue"):
    others: tercet.JobTable[int, str]

    @tercet.command
    def add_other(self, key: int, delay: float) -> None:
        self.others.add(key, "", delay=delay)

    @tercet.command
    def remind(self) -> None:
        self.set_timer("reminder", 1000, self.give_up, 0)


def test_entry_dispatches_only_the_tables_that_have_changed_or_are_due(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leader = Harness(Twins)
    assert not any(rows for name, rows in leader.state().items() if name.startswith("queue."))
    execute = Dispatch.execute
    dispatched = []

    def recording(dispatch: Dispatch) -> Outcome:
        dispatched.append((leader.time, dispatch.field))
        return execute(dispatch)

    monkeypatch.setattr(Dispatch, "execute", recording)
    leader.call("add", [1], "", 0, 20)
    leader.call("add_other", 1, 10)
    leader.time += 1
    leader.call("remind")
    for due in (1010, 1020):
        assert leader.evaluator.next_due == due
        advance(leader, due - leader.time)
    assert dispatched == [(1000, "jobs"), (1000, "others"), (1010, "others"), (1020, "jobs")]


def test_failed_dispatch_is_repeated_after_a_second(monkeypatch: pytest.MonkeyPatch) -> None:
    def failing(_: Dispatch) -> Outcome:
        raise MemoryError

    leader = Harness(Twins)
    join(leader)
    with monkeypatch.context() as patch:
        patch.setattr(Dispatch, "execute", failing)
        assert leader.call("add", [1]) is None
    assert (stored(leader).counts()["running"], leader.evaluator.next_due) == (0, leader.time + 1)
    advance(leader, 1)
    assert stored(leader).counts()["running"] == 1


def test_lost_worker_of_a_table_that_has_had_no_job_is_removed() -> None:
    leader = Harness(Twins)
    join(leader)
    lose(leader, 1)
    assert not stored(leader).workers
