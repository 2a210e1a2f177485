"""Run a lesson on the production Raft core, recording a trace and the steps that each stage shows."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b

import msgspec

from tercet.core.trace import Header, Note, Trace
from tercet.reports.ablations import without
from tercet.reports.player.page import Choice, LocalizedText, Play, StageView, packed
from tercet.reports.trace.view import STATE_CHANGE, StepView, view_of
from tercet.sim.model.transcript import BadCommand, InteractionEnv, Transcript
from tercet.sim.model.transcript.messages import TRANSCRIPT_WORLD

from .lesson import BadLesson, Lesson, Stage, in_language

__all__ = ["LessonRun", "Span", "play_lesson", "play_view"]


class Span(msgspec.Struct, frozen=True):
    """The records ``[first, end)`` of one stage. The ranges in ``quiet`` are not shown step by step."""

    first: int
    end: int
    quiet: tuple[tuple[int, int], ...]


class LessonRun(msgspec.Struct, frozen=True):
    """The result of running a lesson."""

    lesson: Lesson
    trace: Trace
    spans: tuple[Span, ...]  # one per stage


def play_lesson(lesson: Lesson) -> LessonRun:
    """Run all stages and check their expectations.

    Raises:
        BadLesson: A command failed, an expectation does not hold, or the run violates a safety property
            and no ``expect`` says so.
    """
    transcript = Transcript(InteractionEnv(watch=True), without)
    spans = []
    unexpected: dict[str, int] = {}  # the stage of each violation that no expectation has named yet
    for number, stage in enumerate(lesson.stages, 1):
        try:
            spans.append(_play(transcript, stage))
        except BadCommand as problem:
            raise BadLesson(f"stage {number}: {problem}") from None
        for line in _failed_expectations(transcript, stage):
            raise BadLesson(f"stage {number}: {line}")
        for record in transcript.env.records[spans[-1].first :]:
            if isinstance(record, Note) and record.kind == "broken":
                unexpected[record.text] = number
        if any(line.startswith("broken:") for line in _commands(stage.expect)):
            unexpected.pop(transcript.env.violation, None)
    for violation, number in unexpected.items():
        raise BadLesson(
            f"stage {number}: {violation}. If the lesson intends this, add `expect: 'broken: ...'`"
        )
    env = transcript.env
    numbers = sorted({record.node for record in env.records} - {0})
    members = tuple((node, env.name(node)) for node in numbers)
    header = Header(program="tercet lesson", world=TRANSCRIPT_WORLD, members=members, comment=lesson.name)
    return LessonRun(lesson, Trace(header, tuple(env.records), False), tuple(spans))


def _play(transcript: Transcript, stage: Stage) -> Span:
    records = transcript.env.records
    first, quiet = len(records), []
    parts = (stage.do,) if isinstance(stage.do, str) else stage.do
    for command in _commands("\n".join(parts)):
        before = len(records)
        transcript.run([command])
        if stage.quiet or command.startswith(("quietly ", "cluster ")):
            quiet.append((before, len(records)))
    return Span(first, len(records), tuple(quiet))


def _commands(text: str) -> Iterator[str]:
    for line in text.splitlines():
        command = line.partition(" #")[0].strip()
        if command and not command.startswith("#"):
            yield command


def _failed_expectations(transcript: Transcript, stage: Stage) -> Iterator[str]:
    """Yield a message for each expectation of the stage that does not hold."""
    now = {line.partition(":")[0]: line for line in transcript.run(["state"]).splitlines()}
    for line in _commands(stage.expect):
        member, _, words = line.partition(":")
        found = now.get(member.strip().removeprefix("n"), "no such member")
        if member == "broken":
            found = transcript.env.violation or "nothing"
        missing = [word for word in words.split() if word not in found.split()]
        if missing:
            yield f"expected {line!r}, got {found!r}"


def play_view(lesson_run: LessonRun) -> Play:
    """Convert a lesson run to the player's input."""
    lesson, view = lesson_run.lesson, view_of(lesson_run.trace, title=in_language(lesson_run.lesson.title))
    pairs = zip(lesson.stages, lesson_run.spans, strict=True)
    stages = [_stage(stage, span, view.steps) for stage, span in pairs]
    return Play(
        name=lesson.name, title=lesson.title, about=lesson.about, source=lesson.source, view=view,
        trace=packed(lesson_run.trace), stages=tuple(stages), exercises=lesson.exercises, notes=lesson.notes,
    )  # fmt: skip


def _stage(stage: Stage, span: Span, steps: tuple[StepView, ...]) -> StageView:
    stops = [step for step in range(span.first, span.end) if _is_stop(steps, step, span)]
    last, picture = span.end - 1, -1
    if not stops or any(first <= last < end for first, end in span.quiet):
        stops.append(picture := last)  # show the resulting state, which is unchanged without commands
    return StageView(
        chapter=stage.chapter, caption=stage.caption, question=stage.question, choices=_choices(stage),
        explanation=stage.explanation, difference=stage.difference, first=span.first, stops=tuple(stops),
        picture=picture,
    )  # fmt: skip


def _is_stop(steps: tuple[StepView, ...], at: int, span: Span) -> bool:
    """Return whether the player stops at a step. Of consecutive message losses, only the last is a stop."""
    if any(first <= at < end for first, end in span.quiet) or steps[at].weight < STATE_CHANGE:
        return False
    return not (steps[at].kind == "lost" and at + 1 < span.end and steps[at + 1].kind == "lost")


def _choices(stage: Stage) -> tuple[Choice, ...]:
    """Return the choices in a deterministic order that does not reveal the correct one."""
    if not stage.question:
        return ()
    choices = [Choice(stage.correct, True), *(Choice(text, False) for text in stage.incorrect)]
    return tuple(sorted(choices, key=lambda choice: blake2b(_key(choice.text)).digest()))


def _key(text: LocalizedText) -> bytes:
    return in_language(text).encode()
