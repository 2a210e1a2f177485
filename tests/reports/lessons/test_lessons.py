"""Run the lessons on the Raft core, and test the lesson format and commands."""

from __future__ import annotations

import re
from pathlib import Path

import click
import msgspec
import pytest
from click.testing import CliRunner

from tercet.core.trace import verify
from tercet.reports.lessons.commands import lesson as command
from tercet.reports.lessons.lesson import Lesson, course, parse_lesson
from tercet.reports.lessons.localized_help import translated
from tercet.reports.lessons.runner import play_lesson
from tercet.reports.lessons.yaml_nodes import BadLesson
from tercet.reports.player.what_if import Branch, what_if
from tercet.reports.trace.view import view_of

COURSE = course()


@pytest.mark.parametrize("lesson", COURSE, ids=[lesson.name for lesson in COURSE])
def test_lesson_meets_its_expectations(lesson: Lesson) -> None:
    played = play_lesson(lesson)
    assert len(played.spans) == len(lesson.stages)
    assert verify(played.trace.records).steps > 0


SMALL = "title: t\nabout: a\nstages:\n  - do: cluster 1 2 3\n"


def test_list_prints_course_in_order() -> None:
    result = CliRunner().invoke(command, ["list"])
    assert result.exit_code == 0
    named = [line.split()[1] for line in result.output.splitlines() if line[:3].strip().isdigit()]
    assert named == [lesson.name for lesson in COURSE]


@pytest.mark.costly
def test_show_prints_lesson_as_text() -> None:
    pages = {
        language: CliRunner().invoke(command, ["show", "election", "--language", language]).output
        for language in ("en", "zh")
    }
    lines = pages["en"].splitlines()
    assert lines[0] == "# Leader election"
    question_line = lines.index("? n1 has its own vote. How many more does it need?")
    elected = next(line for line in lines[question_line:] if "becomes leader" in line)
    answer = next(line for line in lines[question_line:] if "A majority of three is two" in line)
    assert answer[:2] in [
        line.strip()[:2] for line in lines[question_line + 1 : question_line + 4] if line.endswith(" One")
    ]
    assert lines.index(answer) < lines.index(elected)
    assert max(map(len, lines)) <= 80
    assert "领导者选举" in pages["zh"] and "领导者崩溃" in pages["zh"]


def test_show_prints_the_steps_between_a_question_and_its_answer() -> None:
    text = CliRunner().invoke(command, ["show", "replication", "--language", "en"]).output
    step = text.index("- n2: receives from n1: heartbeat")
    assert text.index("? Does n2 already know") < step < text.index("n2 does not know")


@pytest.mark.costly
def test_show_marks_differences_from_the_paper() -> None:
    output = CliRunner(env={"COLUMNS": "500"}).invoke(command, ["show", "membership", "durable"]).output
    assert "! Differs from the paper: Tercet follows etcd, where a configuration takes effect" in output
    assert "! Differs from the paper: The new leader's no-op entry" in output  # derived from a step


def test_what_if_marks_a_commit_index_learned_from_request_vote() -> None:
    commands = "[cluster 1 2 3 pre_vote=no check_quorum=no, campaign 1, settle, propose 1 a, deliver 1->2]"
    trace = play_lesson(parse_lesson(SMALL.replace("cluster 1 2 3", commands))).trace
    branch = ("deliver 1->3", "deliver 2->1", "deliver 1->2", "crash 1", "lose", "campaign 2", "deliver 2->3")
    steps = view_of(what_if(trace, (Branch(len(trace.records) - 1, branch),))).steps
    (step,) = [step for step in steps if "RequestVote" in str(step.title) and "commit" in step.change]
    assert "In figure 2, only AppendEntries does" in step.differences[0]


def test_all_help_texts_are_translated() -> None:
    texts = [command.help]
    for each in command.commands.values():
        texts += [each.help, each.short_help]
        texts += [option.help for option in each.params if isinstance(option, click.Option)]
    assert [text for text in texts if text and translated(text, "zh") == text] == []
    page = CliRunner().invoke(command, ["play", "--language", "zh", "--help"]).output
    assert "用法" in page and "Open" not in page
    assert "Usage" in CliRunner(env={"LC_ALL": "C"}).invoke(command, ["play", "--help"]).output


def test_unknown_lesson_error_lists_valid_names() -> None:
    result = CliRunner().invoke(command, ["play", "nothing"])
    assert result.exit_code == 2
    assert "choices: majority, election" in result.output
    result = CliRunner().invoke(command, ["play", "nothing.yaml"])
    assert "nothing.yaml: no such file" in result.output


def test_example_lesson_in_guide_runs() -> None:
    guide = (Path(__file__).parents[3] / "docs" / "teaching.md").read_text()
    (text,) = re.findall(r"```yaml\n(.*?)```", guide, re.DOTALL)
    played = play_lesson(parse_lesson(text))
    assert verify(played.trace.records).verdict == "valid"


def test_guide_lists_lessons_in_order() -> None:
    guide = (Path(__file__).parents[3] / "docs" / "teaching.md").read_text()
    named = re.findall(r"^\| \d+ \| `([\w-]+)` \|", guide, re.MULTILINE)
    assert named == [lesson.name for lesson in COURSE if not lesson.name.startswith("bug-")]


def test_course_is_bilingual() -> None:
    """The parser requires a translation of every other text if the title has one."""
    for lesson in COURSE:
        choices = [text for stage in lesson.stages for text in (stage.correct, *stage.incorrect) if text]
        assert all(isinstance(text, dict) for text in (lesson.title, *choices)), lesson.name


def test_violation_that_no_stage_expects_is_an_error() -> None:
    lesson = next(one for one in COURSE if one.name == "reads")
    stages = tuple(msgspec.structs.replace(stage, expect=()) for stage in lesson.stages)
    with pytest.raises(BadLesson, match=r"stage \d+: read linearizability.*add `expect"):
        play_lesson(msgspec.structs.replace(lesson, stages=stages))
