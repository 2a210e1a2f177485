"""Compare the narration of every step with the difference between the states before and after it.

The details of a step are phrases: a template and its values. ``Member.follow`` changes a copy of the earlier
state as each phrase says, and rejects a phrase that changes nothing. The result must equal the later state,
which comes from a separate replay through the core.
"""

from __future__ import annotations

import random
import re
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any

import pytest
from msgspec.structs import replace

from tercet.core import raft
from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    RaftState,
    Receive,
    Role,
    VoteReply,
    VoteRequest,
    election,
)
from tercet.core.trace import Conditions, Start, Step, Trace
from tercet.reports.ablations import WITHOUT, without
from tercet.reports.i18n import Phrase, render_phrase
from tercet.reports.lessons.lesson import Lesson, course, load_lesson
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.lessons.text import paragraphs
from tercet.reports.trace.text import lines_of, step_phrases
from tercet.reports.trace.view import STATE_CHANGE, StepView, view_of
from tercet.sim.model.transcript import BadCommand, Transcript, fork

from tests.support.plugins.tiers import nightly_except
from tests.support.reports.player.transcripts import ELECTED, played
from tests.support.reports.trace.translations import untranslated

ROLES = {
    "follower": Role.FOLLOWER,
    "pre-candidate": Role.PRE_CANDIDATE,
    "candidate": Role.CANDIDATE,
    "leader": Role.LEADER,
}
#: An entry of a log, as its term and its data. It is None if a snapshot covers the entry.
Cell = tuple[int, bytes] | None


def node_of(name: str) -> int:
    return int(name.removeprefix("n"))


def indexes_of(phrase: tuple[Any, ...]) -> range:
    """Return the indexes in the phrase "entry {0}" or "entries {0}-{1}"."""
    return range(phrase[1], phrase[-1] + 1)


@dataclass
class Member:
    """The part of a member's state of which every change must be narrated."""

    role: int
    term: int
    vote: int
    leader: int
    commit: int
    released: int
    log: list[Cell]

    @classmethod
    def of(cls, state: RaftState) -> Member:
        base = state.log.base_index
        log: list[Cell] = [None] * base
        log += [(entry.term, entry.data) for entry in state.log.entries(base + 1, state.log.last_index)]
        return cls(
            state.role, state.current_term, state.voted_for, state.leader_id, state.commit_index,
            state.released_index, log,
        )  # fmt: skip

    def follow(self, phrase: Phrase, after: Member) -> None:
        """Make the change that a phrase states. Only the contents of new entries come from ``after``."""
        match phrase:
            case ("enters term {0}", int(term)):
                assert term != self.term
                self._enter(term)
            case ("becomes {0} in term {1}", str(role), int(term)):
                assert ROLES[role] != self.role
                self._enter(term)
                self.role = ROLES[role]
                self.leader = after.leader if role == "leader" else 0
            case ("votes for {0}", str(name)):
                assert node_of(name) != self.vote
                self.vote = node_of(name)
            case ("follows {0}", str(name)):
                assert node_of(name) != self.leader
                self.leader = node_of(name)
            case "has no known leader":
                assert self.leader
                self.leader = 0
            case ("deletes {0}", tuple(entries)):
                assert indexes_of(entries)[-1] == len(self.log)
                del self.log[indexes_of(entries)[0] - 1 :]
            case ("appends {0}", tuple(entries)):
                assert indexes_of(entries)[0] == len(self.log) + 1
                self.log += [after.log[index - 1] for index in indexes_of(entries)]
            case ("advances commitIndex to {0}", int(index)):
                assert index > self.commit
                self.commit = index
            case ("applies {0}" | "queues {0} for its stalled state machine", tuple(entries)):
                assert indexes_of(entries)[0] == self.released + 1
                self.released = indexes_of(entries)[-1]
            case ("compacts its log up to index {0}", int(index)):
                assert self.log[index - 1] is not None
                self.log[:index] = [None] * index
            case ("replaces its log with {0}", (_, int(index), _)):
                self.log = [None] * index
            case ("installed the snapshot at index {0}", int(index)):
                self.released = index

    def _enter(self, term: int) -> None:
        if term != self.term:
            self.vote = 0
        self.term = term


def template_of(phrase: Phrase) -> str:
    return str(phrase[0] if isinstance(phrase, tuple) else phrase)


def check_changes(step: StepView, before: RaftState, after: RaftState) -> None:
    narrated = Member.of(before)
    expected = Member.of(after)
    for phrase in (step.title, *step.details):
        narrated.follow(phrase, expected)
    assert narrated == expected
    assert step.weight >= STATE_CHANGE or expected == Member.of(before), "the player skips the step"
    if after.configuration != before.configuration:
        voters = ", ".join(f"n{voter}" for voter in after.configuration.voters)
        assert any(render_phrase(phrase).startswith(f"voters: {voters}") for phrase in step.details)


def check_reason(reason: Any, request: Any, state: RaftState) -> None:
    """Check that the values in a reason are the member's and the request's, and that they justify it."""
    log = state.log
    match reason:
        case ("the message has term {0}, but its currentTerm is {1}", term, current_term):
            assert request.term == term < current_term == state.current_term
        case (str(text), index, term, own_index, own_term) if text.startswith("the candidate's log ends"):
            assert (index, term) == (request.last_log_index, request.last_log_term)
            assert (own_index, own_term) == (log.last_index, log.last_term)
            assert not election.log_up_to_date(log, index, term)  # which a disabled rule replaces
        case ("it has voted for {0} in term {1}", name, term):
            assert request.sender != node_of(name) == state.voted_for
            assert term == state.current_term
        case ("it knows {0} as the leader of term {1}", name, term):
            assert (node_of(name), term) == (state.leader_id, state.current_term)
        case ("prevLogIndex is {0}, but its log ends at index {1}", index, last_index):
            assert request.prev_log_index == index > last_index == log.last_index
        case ("prevLogTerm is {0}, but its entry {1} has term {2}", term, index, own_term):
            assert (index, term) == (request.prev_log_index, request.prev_log_term)
            assert term != own_term == log.term_at(index)
        case "it is installing a snapshot":
            assert state.installing is not None
        case _:
            assert reason == "a leader's lease may not have expired yet"
            assert state.lease_guard > 0


def check_rejection(step: StepView, record: Step, before: RaftState) -> None:
    """Check that every reason is true, and that a request for a vote or an append has one unless accepted."""
    verbs = "rejects the", "ignores the"
    reasons = [phrase[1] for phrase in step.details if template_of(phrase).startswith(verbs)]
    request = record.event.message if isinstance(record.event, Receive) else None
    for reason in reasons:
        check_reason(reason, request, before)
    if not isinstance(request, VoteRequest | AppendRequest):
        return
    sent = record.effects.send + record.effects.send_after_persist
    is_accepted = any(
        (isinstance(reply, VoteReply) and reply.vote_granted)
        or (isinstance(reply, AppendReply) and reply.success)
        for reply in sent
    )
    is_ignored = record.effects == raft.Effects()  # only if a rule is disabled
    assert len(reasons) == (0 if is_accepted or is_ignored else 1)


def check_restart(step: StepView, before: RaftState, after: RaftState) -> None:
    old = Member.of(before)
    new = Member.of(after)
    expected: list[Phrase] = []
    if new.term < old.term:
        expected.append(("has forgotten term {0}", old.term))
    if old.vote and (new.term < old.term or (new.term == old.term and new.vote != old.vote)):
        expected.append(("has forgotten its vote for {0} in term {1}", f"n{old.vote}", old.term))
    lost = []
    for index, cell in enumerate(old.log, 1):
        kept = new.log[index - 1] if index <= len(new.log) else None
        if index > len(new.log) or (cell and kept and cell[0] != kept[0]):
            lost.append(index)
    if len(lost) == 1:
        expected.append(("has lost {0}", ("entry {0}", lost[0])))
    elif lost:
        expected.append(("has lost {0}", ("entries {0}-{1}", lost[0], lost[-1])))
    if new.commit < old.commit:
        is_safe = not lost or lost[0] > old.commit
        remark = ", which is safe: a leader will raise it again" if is_safe else ""
        expected.append(("its commitIndex falls from {0} to {1}" + remark, old.commit, new.commit))
    assert list(step.details[1:]) == expected


def check_narration(trace: Trace) -> Counter[str]:
    """Check every step of a transcript's trace. Return how often each template of a detail occurs."""
    view = view_of(trace)
    states: dict[int, RaftState] = {}
    conditions = Conditions()
    templates: Counter[str] = Counter()
    with ExitStack() as rules:
        for record, step in zip(trace.records, view.steps, strict=True):
            previous = conditions
            conditions = conditions.after(record)
            if conditions.disabled_rules != previous.disabled_rules:
                rules.close()
                for rule in conditions.disabled_rules:
                    rules.enter_context(without(rule))
            templates.update(map(template_of, step.details))
            assert step.mismatch == ""
            assert [text for phrase in step_phrases(step) for text in untranslated(phrase)] == []
            if isinstance(record, Start):
                if record.node in states:
                    check_restart(step, states[record.node], record.state())
                states[record.node] = record.state()
            elif isinstance(record, Step):
                states[record.node] = check_step(step, record, states[record.node])
                if isinstance(record.event, Receive):
                    assert view.flights[step.flight].lost == -1
            elif record.kind == "reset":
                states.clear()
    return templates


def check_step(step: StepView, record: Step, before: RaftState) -> RaftState:
    """Check the narration of one step of the core, and return the state after it."""
    try:
        after = raft.step(before, record.event).state
    except Exception as error:
        (stop,) = map(render_phrase, step.details)
        assert stop.startswith(f"n{record.node} stops: ")
        assert str(error) in re.sub(r"\bn(\d)", r"\1", stop)
        assert step.downs == (step.node,)
        return before
    check_changes(step, before, after)
    check_rejection(step, record, before)
    return after


# -- lessons and random branches ----------------------------------------------------------------------


@pytest.mark.costly
@pytest.mark.parametrize("lesson", course(), ids=lambda lesson: lesson.name)
def test_narration_of_a_lesson_matches_its_states(lesson: Lesson) -> None:
    check_narration(play_lesson(lesson).trace)


#: The events of a random branch. {0} and {1} are members, and {2} is a number that no event has used.
RANDOM_EVENTS = (
    *["campaign {0}", "propose {0} v{2}", "go 3", "go 8", "deliver {0}->{1}", "restart {0}"] * 3,
    "crash {0}", "wipe {0}", "read {0} {2}", "cut {0}", "cut {0}->{1}", "heal", "heal", "tick {0} 10",
    "drop {0}->{1}", "late {0}->{1}", "duplicate {0}->{1}", "disk hold {0}", "disk release {0}",
    "apply hold {0}", "apply release {0}", "install hold {0}", "install release {0}", "compact {0}",
    "transfer {0} {1}", "change {0} -{1}", "change {0} +{1}", "change {0} explicit ~{1}", "change {0} leave",
)  # fmt: skip


def act_randomly(transcript: Transcript, rng: random.Random, count: int) -> None:
    for number in range(1000, 1000 + count):
        first, second = rng.sample(sorted(transcript.env.peers), 2)
        with suppress(BadCommand):  # the member is down, or the link is empty
            transcript.run([rng.choice(RANDOM_EVENTS).format(first, second, number)])


def random_branch(trace: Trace, rule: str, rng: random.Random) -> Trace:
    """Return a branch at a random step of ``trace``. Unless ``rule`` is "", the branch disables it."""
    at = rng.choice([at for at, record in enumerate(trace.records) if isinstance(record, Step)])
    transcript = fork(trace, at, without)
    if rule:
        transcript.run([f"without {rule}"])
    act_randomly(transcript, rng, 60)
    return replace(trace, records=(*trace.records[: at + 1], *transcript.env.records))


@pytest.fixture(scope="module")
def lesson_traces() -> list[Trace]:
    names = ("log-repair", "old-terms", "snapshots", "membership", "pre-vote", "leases")
    return [play_lesson(load_lesson(name)).trace for name in names]


@pytest.mark.costly
@pytest.mark.parametrize("rule", nightly_except(WITHOUT, list(WITHOUT)[::10]))
def test_narration_of_random_branches_without_a_rule(rule: str, lesson_traces: list[Trace]) -> None:
    rng = random.Random(rule)
    for trace in rng.sample(lesson_traces, 2):
        check_narration(random_branch(trace, rule, rng))


@pytest.mark.costly
def test_narration_of_random_branches_with_all_rules(lesson_traces: list[Trace]) -> None:
    rng = random.Random(0)
    templates: Counter[str] = Counter()
    for trace in lesson_traces * 5:
        templates += check_narration(random_branch(trace, "", rng))
    decisive = {"deletes {0}", "rejects the vote: {0}", "rejects the AppendEntries: {0}", "has lost {0}"}
    assert decisive <= templates.keys()


# -- single steps, as a terminal shows them -------------------------------------------------------------

DIVERGED = f"{ELECTED}, cut 1, propose 1 a b c, campaign 2, settle, crash 2, heal, tick 1 1, settle"


@pytest.mark.parametrize(
    ("commands", "text"),
    [
        (
            f"{DIVERGED}, campaign 1, settle",
            "rejects the vote: the candidate's log ends at index 4 in term 1",
        ),
        (f"{DIVERGED}, campaign 3, settle", "deletes entries 2-4 · appends entries 2-3"),
        (f"{DIVERGED}, without election restriction, campaign 1, settle", "n3 stops: leader n1 of term 3"),
        (
            f"{DIVERGED}, without election restriction, campaign 1, settle",
            "Raft safety violation: leader com",
        ),
        (f"{ELECTED}, cut 2, campaign 2, campaign 2", "its election timeout expires · enters term 3"),
        (f"{ELECTED}, disk hold 2, propose 1 a, settle, crash 2, restart 2", "has lost entry 2"),
        ("cluster 1 2 pre_vote=no, disk hold 2, campaign 1, settle, restart 2", "forgotten its vote for n1"),
        (
            f"{ELECTED}, without truncation only on conflict, "
            "propose 1 a, duplicate 1->2, late 1->2, propose 1 b, deliver 1->2, deliver 1->2#2, deliver 1->2",
            "deletes entries 2-3 · appends entry 2",
        ),
    ],
)
def test_decisive_step_is_narrated(commands: str, text: str) -> None:
    trace = played(commands)
    check_narration(trace)
    assert any(text in line for line in lines_of(trace))


@pytest.mark.costly
@pytest.mark.parametrize(
    ("language", "texts"),
    [
        ("en", ("deletes entries", "rejects the vote: ", "[Raft 5.4.1]")),
        ("zh", ("删除条目", "拒绝投票：", "5.4.1")),
    ],
)
def test_printed_lesson_has_deletions_and_reasons(language: str, texts: tuple[str, ...]) -> None:
    play = play_view(play_lesson(load_lesson("log-repair")))
    steps = "\n".join(text for prefix, text in paragraphs(play, language) if prefix == "    - ")
    assert [text for text in texts if text not in steps] == []
