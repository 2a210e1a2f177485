"""Run a lesson on the production Raft core, recording a trace and the steps that each scene shows."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b

import msgspec

from tercet.core.trace import Header, Trace
from tercet.reports.ablations import without
from tercet.reports.player.page import LocalizedText, Play, QuizAnswer, SceneView, packed
from tercet.reports.trace.view import STATE_CHANGE, StepView, view_of
from tercet.sim.model.transcript import BadCommand, InteractionEnv, Transcript
from tercet.sim.model.transcript.fork import TRANSCRIPT_WORLD

from .lesson import BadLesson, Lesson, Scene, in_language

__all__ = ["LessonRun", "Span", "play_lesson", "play_view"]


class Span(msgspec.Struct, frozen=True):
    """The records ``[first, end)`` of one scene. The ranges in ``quiet`` are not shown step by step."""

    first: int
    end: int
    quiet: tuple[tuple[int, int], ...]


class LessonRun(msgspec.Struct, frozen=True):
    """The result of running a lesson."""

    lesson: Lesson
    trace: Trace
    spans: tuple[Span, ...]  # one per scene


def play_lesson(lesson: Lesson) -> LessonRun:
    """Run all scenes and check their expectations.

    Raises:
        BadLesson: A command failed or an expectation does not hold.
    """
    transcript = Transcript(InteractionEnv(watch=True), without)
    spans = []
    for number, scene in enumerate(lesson.scenes, 1):
        try:
            spans.append(_play(transcript, scene))
        except BadCommand as problem:
            raise BadLesson(f"scene {number}: {problem}") from None
        for line in _failed_expectations(transcript, scene):
            raise BadLesson(f"scene {number}: {line}")
    env = transcript.env
    numbers = sorted({record.node for record in env.records} - {0})
    members = tuple((node, env.name(node)) for node in numbers)
    header = Header(program="tercet lesson", world=TRANSCRIPT_WORLD, members=members, comment=lesson.name)
    return LessonRun(lesson, Trace(header, tuple(env.records), False), tuple(spans))


def _play(transcript: Transcript, iteration: Scene) -> Span:
    records = transcript.env.records
    first, quiet = len(records), []
    parts = (iteration.do,) if isinstance(iteration.do, str) else iteration.do
    for command in _commands("\n".join(parts)):
        before = len(records)
        transcript.run([command])
        if iteration.quiet or command.startswith(("quietly ", "cluster ")):
            quiet.append((before, len(records)))
    return Span(first, len(records), tuple(quiet))


def _commands(text: str) -> Iterator[str]:
    for line in text.splitlines():
        command = line.partition(" #")[0].strip()
        if command and not command.startswith("#"):
            yield command


def _failed_expectations(transcript: Transcript, scene: Scene) -> Iterator[str]:
    """Yield a message for each expectation of the scene that does not hold."""
    now = {line.partition(":")[0]: line for line in transcript.run(["state"]).splitlines()}
    for line in _commands(scene.expect):
        member, _, words = line.partition(":")
        found = now.get(member.strip().removeprefix("n"), "no such member")
        if member == "broken":
            found = transcript.env.broken or "nothing"
        missing = [word for word in words.split() if word not in found.split()]
        if missing:
            yield f"expected {line!r}, got {found!r}"


def play_view(lesson_run: LessonRun) -> Play:
    """Convert a lesson run to the player's input."""
    lesson, view = lesson_run.lesson, view_of(lesson_run.trace, title=in_language(lesson_run.lesson.title))
    pairs = zip(lesson.scenes, lesson_run.spans, strict=True)
    scenes = [_scene(scene, span, view.steps) for scene, span in pairs]
    return Play(
        name=lesson.name, title=lesson.title, about=lesson.about, source=lesson.source, view=view,
        trace=packed(lesson_run.trace), scenes=tuple(scenes), exercises=lesson.exercises, notes=lesson.notes,
    )  # fmt: skip


def _scene(scene: Scene, span: Span, steps: tuple[StepView, ...]) -> SceneView:
    stops = [step for step in range(span.first, span.end) if _is_stop(steps, step, span)]
    last, picture = span.end - 1, -1
    if not stops or any(first <= last < end for first, end in span.quiet):
        stops.append(picture := last)  # show the resulting state, which is unchanged without commands
    return SceneView(
        chapter=scene.chapter, say=scene.say, ask=scene.ask, answers=_answers(scene), because=scene.because,
        first=span.first, stops=tuple(stops), picture=picture,
    )  # fmt: skip


def _is_stop(steps: tuple[StepView, ...], at: int, span: Span) -> bool:
    """Return whether the player stops at a step. Of consecutive message losses, only the last is a stop."""
    if any(first <= at < end for first, end in span.quiet) or steps[at].weight < STATE_CHANGE:
        return False
    return not (steps[at].kind == "lost" and at + 1 < span.end and steps[at + 1].kind == "lost")


def _answers(scene: Scene) -> tuple[QuizAnswer, ...]:
    """Return the answers in a deterministic order that does not reveal the correct one."""
    if not scene.ask:
        return ()
    answers = [QuizAnswer(scene.right, True), *(QuizAnswer(text, False) for text in scene.wrong)]
    return tuple(sorted(answers, key=lambda answer: blake2b(_key(answer.text)).digest()))


def _key(text: LocalizedText) -> bytes:
    return in_language(text).encode()
