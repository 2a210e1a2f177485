"""The steps of a lab report say what the servers did."""

from __future__ import annotations

import re
from functools import cache

import pytest

from tercet.core.trace import read_trace
from tercet.lab import Configuration, Entry, RequestVote, Role, Server
from tercet.reports.i18n import render_phrase
from tercet.reports.lab.explain import failure_play
from tercet.reports.lab.parts import PARTS, find_failure, trace_run
from tercet.reports.trace.view import STATE_CHANGE
from tercet.sim.model.lab.validation import check_entry

from tests.support.reports.lab.catalog import CATALOG, OTHER_NAME

STALE_READ = "stale rejection confirms a read"


@cache
def report(name: str) -> list[str]:
    """Return the visible steps of the first failure of a mistake. ``on_apply`` prints its index."""
    mistake = CATALOG[name]
    apply = "if isinstance(command, Request):"
    printing = mistake._replace(edits=(*mistake.edits, apply, f"print('on_apply', index)\n        {apply}"))
    server_class = printing.server_class(pre_vote=True)
    (part,) = [each for each in PARTS if each.name == mistake.part]
    failure = find_failure(part, server_class)
    assert failure is not None
    trace = read_trace(trace_run(part, server_class, failure.schedule, ""))
    steps = failure_play(trace, failure.rule, failure.text).view.steps
    return [
        " · ".join(map(render_phrase, (step.title, *step.details)))
        for step in steps
        if step.weight >= STATE_CHANGE
    ]


@pytest.mark.costly
def test_server_applies_an_entry_only_when_on_apply_runs() -> None:
    steps = report(STALE_READ)
    applied = [(step, steps[at + 1]) for at, step in enumerate(steps) if "applies" in step]
    assert len(applied) == sum("on_apply" in step for step in steps) > 0
    for step, printed in applied:
        assert step.startswith(f"applies entry {printed.removeprefix('prints: on_apply ')}: ")
    assert any("advances commitIndex" in step for step in steps)


def test_part_without_a_state_machine_applies_nothing() -> None:
    text = "\n".join(report("commit limited by the end of the log"))
    assert "advances commitIndex" in text and "applies" not in text


@pytest.mark.parametrize(
    "pattern",
    [
        r"receives from n\d: empty AppendEntries \(.*\), round=2",
        r"receives from n\d: AppendEntries rejected, round=\d",
        r"its election timeout expires · sends PreVote\(term=1, .*\) to n\d, n\d",
        r"receives from n\d: PreVoteReply\(term=1, current_term=0, granted=True\)$",
        r".*AppendEntries.* · stale message from term 1",
        r".* · enters term 2 · votes for n\d",  # for the same candidate as in term 1
        r"receives from n\d: vote granted · sent before the link was cut",
    ],
)
def test_step_is_shown(pattern: str) -> None:
    assert any(re.match(pattern, step) for step in report(STALE_READ))


def test_own_messages_are_never_stale_and_servers_have_one_name() -> None:
    for step in report(STALE_READ):
        assert not ("PreVote" in step and "stale" in step)
        assert not OTHER_NAME.search(step)


@pytest.mark.parametrize("name", ["commit limited by the end of the log", STALE_READ])
def test_link_works_while_the_lab_delivers_a_message(name: str) -> None:
    steps = report(name)
    notes = [at for at, step in enumerate(steps) if re.match("the lab sends|the network delivers", step)]
    assert any(steps[at - 1].startswith("links restored") for at in notes)
    assert not any("link was cut" in steps[at + 1] for at in notes)


def test_restoring_a_snapshot_is_not_called_an_installation() -> None:
    text = "\n".join(report("sessions not in the snapshot"))
    assert "restores its state machine" in text and "installed" not in text


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("commit limited by the end of the log", r"n2 commits entry 3 of term 1 \('2'\), but n3 committed"),
        ("duplicate put executed again", r'client 1 gets "1;3;" .* client 2 got "1;2;"'),
    ],
)
def test_failure_names_both_sides_of_the_conflict(name: str, pattern: str) -> None:
    (part,) = [each for each in PARTS if each.name == CATALOG[name].part]
    failure = find_failure(part, CATALOG[name].server_class())
    assert failure is not None and re.match(pattern, failure.text)


def test_duplicate_member_has_a_hint() -> None:
    with pytest.raises(TypeError, match="If you cache the configuration"):
        check_entry(Entry(1, Configuration((3, 1, 2, 3))), (1, 2, 3))


def test_read_step_names_the_handler() -> None:
    assert any(step.startswith("runs on_read") for step in report("read through the log"))


class FailsInThirdTimeout(Server):
    def on_start(self) -> None:
        self.current_term = 1

    def on_election_timeout(self) -> None:
        if self.current_term == 3:
            raise ValueError("mine")
        self.current_term += 1
        self.role = Role.CANDIDATE
        self.voted_for = self.me
        for other in self.others:
            self.send(other, RequestVote(self.current_term, 0, 0))


def test_steps_name_the_timer_or_the_start_that_caused_them() -> None:
    assert not any(step.startswith("tick") for step in report(STALE_READ))
    failure = find_failure(PARTS[0], FailsInThirdTimeout)
    assert failure is not None
    trace = read_trace(trace_run(PARTS[0], FailsInThirdTimeout, failure.schedule, ""))
    steps = failure_play(trace, failure.rule, failure.text).view.steps
    last = [step for step in steps if step.kind == "tick"][-1]
    titles = [step.title for step in steps if step.kind == "tick" and step.node == last.node]
    assert titles == ["runs on_start", *["its election timeout expires"] * 3]
