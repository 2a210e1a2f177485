"""The runs of the course show what their captions state: causes, repeated runs, timers and crashes."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.reports.ablations import WITHOUT
from tercet.reports.i18n import LANGUAGES, render_phrase
from tercet.reports.lessons.causes import check_causes
from tercet.reports.lessons.commands import lesson as command
from tercet.reports.lessons.lesson import PARTS, Stage, course, in_language
from tercet.reports.lessons.rule_plays import rule_play
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.lessons.text import paragraphs
from tercet.reports.player.page import Play

COURSE = {lesson.name: lesson for lesson in course()}

each_lesson = pytest.mark.parametrize("name", COURSE)


@cache
def play_of(name: str) -> Play:
    return play_view(play_lesson(COURSE[name]))


def captions_of(stage: Stage) -> str:
    return " ".join(in_language(stage.caption, language) for language in LANGUAGES)


# -- causes ---------------------------------------------------------------------------------------------


@each_lesson
def test_stage_ends_differently_without_the_rule_that_it_credits(name: str) -> None:
    check_causes(COURSE[name])


#: Three of five members store entry 2, but the leader knows of only two copies.
FIGURE_8_WITHOUT_A_MAJORITY = """\
title: t
about: a
stages:
  - do: |
      cluster 1 2 3 4 5 pre_vote=no check_quorum=no max_append_entries=1
      holds 1 1 1 | 2 1 1 | 3 1 | 4 1 | 5 1 2
      campaign 1
      go 8
      deliver 1->3
      deliver 3->1
      deliver 1->3
  - do: deliver 3->1
    expect: ["1: leader commit=0", "2: last=2", "3: last=2"]
    because: current-term commit rule
"""


@pytest.mark.costly
@pytest.mark.parametrize(
    ("rule", "error"),
    [
        ("current-term commit rule", "the stage ends as expected both with and without"),
        ("check_quorum", "the stage ends as expected both with and without"),
        ("commit rule", "unknown rule"),
    ],
)
def test_check_rejects_a_cause_that_does_not_decide(tmp_path: Path, rule: str, error: str) -> None:
    file = tmp_path / "my.yaml"
    file.write_text(FIGURE_8_WITHOUT_A_MAJORITY.replace("current-term commit rule", rule))
    result = CliRunner().invoke(command, ["check", str(file)])
    assert result.exit_code == 2
    assert f"line 14: stage 2: {error}" in result.output


CAUSAL_WORDS = re.compile(
    r"\b(because|so|since|therefore|thus|hence|thanks to|due to|why|rules?|fix|rejects?|prevents?|ensures?)\b"
    "|因为|所以|因此|因而|由于|于是|规则|拒绝|防止|保证",
    re.IGNORECASE,
)
#: The other names, such as "heartbeats", are also ordinary words of a caption.
RULE_NAMES = [rule for rule in WITHOUT if rule not in ("heartbeats", "election timeout", "no-op entry")]

#: By lesson and stage number, why a caption with such a word or name has no ``because``.
UNTESTED = {
    ("sessions", 6): "the core has no sessions",
    ("snapshots", 1): "a property of the state machine",
    ("snapshots", 3): "the installation of a snapshot has no switch",
    ("snapshots", 4): "no command has compacted this log",
    ("snapshots", 5): "ignoring an old snapshot has no switch",
    ("membership", 2): "arithmetic",
    ("membership", 3): "the definition of a learner",
    ("check-quorum", 1): "announces stage 3",
    ("check-quorum", 4): "announces stages 5 and 7",
    ("check-quorum", 12): "summarizes stages 9 and 10",
    ("fencing", 1): "the core has no locks",
    ("fencing", 2): "the core has no locks",
    ("fencing", 4): "the core has no locks",
    ("two", 4): "arithmetic",
    ("shipped-bugs", 1): "announces stage 4",
    ("shipped-bugs", 5): "announces stage 6",
    ("shipped-bugs", 7): "announces stages 8 and 9",
}


def states_a_cause(stage: Stage) -> bool:
    text = captions_of(stage)
    names_a_rule = any(render_phrase(rule, language) in text for rule in RULE_NAMES for language in LANGUAGES)
    shows_harm = any(line.text.startswith("broken:") for line in stage.expect)
    return names_a_rule or shows_harm or bool(CAUSAL_WORDS.search(text))


def test_caption_that_states_a_cause_names_its_rule() -> None:
    untested = {
        (name, number)
        for name, lesson in COURSE.items()
        for number, stage in enumerate(lesson.stages, 1)
        if states_a_cause(stage) and not stage.because
    }
    assert untested == UNTESTED.keys(), "add `because: RULE` to the stage"


def runs_of(name: str) -> Iterator[tuple[list[str], str]]:
    """Yield the commands and the captions of each cluster that a lesson starts."""
    commands: list[str] = []
    captions = ""
    for stage in COURSE[name].stages:
        for line in stage.do:
            if commands and line.text.startswith("cluster "):
                yield commands, captions
                commands, captions = [], ""
            commands.append(line.text.removeprefix("quietly "))
        captions += captions_of(stage)
    yield commands, captions


def events_of(commands: list[str]) -> list[str]:
    return [text for text in commands if not text.startswith("without ")]


@each_lesson
def test_same_run_repeats_every_event_of_an_earlier_run(name: str) -> None:
    """It may continue after them."""
    earlier: list[list[str]] = []
    for commands, captions in runs_of(name):
        events = events_of(commands)
        if re.search("same (run|scenario)|同样的(运行|场景)|[Ww]ith the fix", captions):
            assert any(events[: len(run)] == run for run in earlier)
        earlier.append(events)


# -- quorums --------------------------------------------------------------------------------------------

CLAIM = "a quorum, which includes the leader, has now confirmed its leadership"
DENIAL = "accepts these responses, although no quorum has confirmed its leadership"


@pytest.mark.costly
def test_step_reports_a_quorum_exactly_if_each_group_of_voters_has_a_majority() -> None:
    plays = [*map(play_of, COURSE)]
    for rule in ("joint quorum", "only voters confirm the leader"):
        plays.append(rule_play(rule, is_enabled=False).play)
    claims = set()
    for step in (step for play in plays for step in play.view.steps):
        text = "\n".join(map(render_phrase, step.details))
        acknowledgments = re.search("acknowledgments of round .*", text)
        if acknowledgments and "can serve" in text:
            shares = re.findall(r"(\d+) of (\d+) \(", acknowledgments[0])
            assert (CLAIM in text) == all(2 * int(count) > int(voters) for count, voters in shares), text
            claims.add(CLAIM in text)
    assert claims == {False, True}
    assert any(DENIAL in step.details for step in play_of("shipped-bugs").view.steps)
    assert render_phrase(DENIAL, "zh") != DENIAL


# -- time -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["election", "split-vote", "pre-vote", "check-quorum"])
def test_all_clocks_run_in_a_lesson_on_elections(name: str) -> None:
    words = {text.split()[0] for commands, _ in runs_of(name) for text in commands}
    assert words.isdisjoint({"tick", "campaign"})


@pytest.mark.parametrize("name", ["election", "split-vote", "log-repair", "durable", "pre-vote"])
def test_member_that_times_out_had_the_fullest_ring_at_the_last_stop(name: str) -> None:
    play = play_of(name)
    stops = {stop for stage in play.stages for stop in stage.stops}
    rings: dict[int, float] = {}
    shown: dict[int, float] = {}
    timeouts = 0
    for at, step in enumerate(play.view.steps):
        if step.kind == "reset":
            shown = {}
        if step.title == "its election timeout expires" and shown:
            assert shown[step.node] == max(shown.values()) > 0.5, at
            timeouts += 1
        if "clock" in step.change:
            elapsed, timeout = step.change["clock"]
            rings[step.node] = elapsed / timeout if timeout else 0
        if at in stops:
            shown = dict(rings)
    assert timeouts


def check_crashes_are_shown(play: Play) -> None:
    """Check that a member is down at some stop between its last stop as a running member and its restart."""
    stops = {stop for stage in play.stages for stop in stage.stops}
    running: set[int] = set()
    shown_running: set[int] = set()
    for at, step in enumerate(play.view.steps):
        running -= set(step.downs)
        if step.kind == "reset":
            shown_running = set()
        if step.kind == "start":
            assert step.node not in shown_running, at
            running.add(step.node)
        if at in stops:
            shown_running = set(running)


@each_lesson
def test_restart_in_a_lesson_shows_its_crash(name: str) -> None:
    check_crashes_are_shown(play_of(name))


@pytest.mark.parametrize("rule", ["persistent term", "persistent log", "fsync before voting"])
def test_restart_in_the_run_of_a_rule_shows_its_crash(rule: str) -> None:
    check_crashes_are_shown(rule_play(rule, is_enabled=False).play)


# -- the introduction -----------------------------------------------------------------------------------


def test_each_lesson_hides_what_the_course_has_not_introduced() -> None:
    assert play_of("majority").stages[0].hidden == PARTS
    for previous, following in pairwise(COURSE):
        assert COURSE[following].hides == play_of(previous).stages[-1].hidden, following


@pytest.mark.parametrize("language", LANGUAGES)
def test_first_lesson_uses_no_word_of_a_later_one(language: str) -> None:
    text = " ".join(text for _, text in paragraphs(play_of("majority"), language))
    later = "term|index|entr[yi]|vote|quorum|partition|no-op|heartbeat|任期|索引|条目|投票|分区|空操作|心跳"
    assert re.findall(later, text, re.IGNORECASE) == []
