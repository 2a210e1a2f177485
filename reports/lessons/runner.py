"""Run a lesson on the production Raft core, recording a trace and the steps that each stage shows."""

from __future__ import annotations

from hashlib import blake2b

import msgspec

from tercet.core.trace import Header, Note, Trace
from tercet.reports.ablations import without
from tercet.reports.player.page import NO_PICTURE, Choice, Play, StageView, packed
from tercet.reports.trace.view import STATE_CHANGE, StepView, view_of
from tercet.sim.model.transcript import BadCommand, InteractionEnv, Transcript
from tercet.sim.model.transcript.messages import TRANSCRIPT_WORLD

from .checks import check_expectation, explain_rejection, run_with_effect
from .lesson import Lesson, Line, Stage, in_language
from .yaml_nodes import BadLesson


class Span(msgspec.Struct, frozen=True):
    """The records ``[first, end)`` of one stage. The ranges in ``quiet`` are not shown step by step."""

    first: int
    end: int
    quiet: tuple[tuple[int, int], ...]

    def is_quiet(self, position: int) -> bool:
        """Return whether the record at this position is in one of the ``quiet`` ranges."""
        return any(first <= position < end for first, end in self.quiet)


class LessonRun(msgspec.Struct, frozen=True):
    """The result of running a lesson."""

    lesson: Lesson
    trace: Trace
    spans: tuple[Span, ...]  # one per stage


def play_lesson(lesson: Lesson) -> LessonRun:
    """Run all stages and check their expectations.

    Raises:
        BadLesson: A command fails or has no effect, an expectation does not hold, or the run violates a
            safety property and no ``expect`` names it. The error gives the file, the line and the remedy.
    """
    runner = _Runner(lesson.file)
    spans = [runner.play(stage, number) for number, stage in enumerate(lesson.stages, 1)]
    # This is checked only now, because the expectation that names a violation may be in a later stage.
    if runner.unexpected_violations:
        raise next(iter(runner.unexpected_violations.values()))
    env = runner.transcript.env
    # A record with the node 0 concerns no member.
    node_ids = sorted({record.node for record in env.records} - {0})
    members = tuple((node, env.name(node)) for node in node_ids)
    header = Header(program="tercet lesson", world=TRANSCRIPT_WORLD, members=members, comment=lesson.name)
    return LessonRun(lesson, Trace(header, tuple(env.records), truncated=False), tuple(spans))


class _Runner:
    """Runs the stages of one lesson, in order.

    Attributes:
        unexpected_violations: The error for each violation that no expectation has named yet.
    """

    def __init__(self, file: str) -> None:
        self.transcript = Transcript(InteractionEnv(watch=True), without)
        self.unexpected_violations: dict[str, BadLesson] = {}
        self._file = file
        self._stage_number = 0

    def play(self, stage: Stage, number: int) -> Span:
        """Run the commands of a stage, and check its expectations."""
        self._stage_number = number
        records = self.transcript.env.records
        first = len(records)
        quiet = []
        rejected: dict[str, Line] = {}  # by rule, the first request that the rule has rejected
        for command in stage.do:
            first_of_command = len(records)
            rejecting_rule = self._run_command(command)
            if rejecting_rule:
                rejected.setdefault(rejecting_rule, command)
            if stage.quiet or command.text.startswith(("quietly ", "cluster ")):
                quiet.append((first_of_command, len(records)))
        self._check_expectations(stage.expect, rejected, first)
        return Span(first, len(records), tuple(quiet))

    def _run_command(self, command: Line) -> str:
        """Run a command, and record each violation that it causes as unexpected.

        Returns:
            The name of the rule if a member has rejected the command's request, and otherwise "".
        """
        records = self.transcript.env.records
        first_new = len(records)
        try:
            rule = run_with_effect(self.transcript, command.text)
        except BadCommand as problem:
            raise self._error(command, str(problem)) from None
        for record in records[first_new:]:
            if isinstance(record, Note) and record.kind == "broken":
                name = record.text.partition(":")[0]
                message = f"{record.text}. If the lesson intends this, add `expect: 'broken: {name}:'`"
                self.unexpected_violations[record.text] = self._error(command, message)
        return rule

    def _check_expectations(
        self, expectations: tuple[Line, ...], rejected: dict[str, Line], first_record: int
    ) -> None:
        """Raise ``BadLesson`` for an unexpected rejection, or for an expectation that does not hold.

        Args:
            rejected: By rule, the stage's first request that the rule has rejected.
        """
        # A rejected request comes first, because it is the likely cause of a failed expectation.
        expected_words = {word for expectation in expectations for word in expectation.text.split()}
        for rule, command in rejected.items():
            if rule not in expected_words:
                raise self._error(command, explain_rejection(command.text, rule))
        for expectation in expectations:
            try:
                check_expectation(self.transcript, expectation.text, first_record)
            except BadCommand as problem:
                raise self._error(expectation, str(problem)) from None
            # The lesson intends this violation, so it is no error.
            if expectation.text.startswith("broken:"):
                self.unexpected_violations.pop(self.transcript.env.violation, None)

    def _error(self, line: Line, problem: str) -> BadLesson:
        # Stages can share lines through a YAML anchor, so the line alone does not identify the stage.
        return BadLesson(f"stage {self._stage_number}: {problem}", line.number, self._file)


def play_view(lesson_run: LessonRun) -> Play:
    """Convert a lesson run to the player's input."""
    lesson = lesson_run.lesson
    view = view_of(lesson_run.trace, title=in_language(lesson_run.lesson.title))
    stages = []
    hidden = lesson.hides
    for stage, span in zip(lesson.stages, lesson_run.spans, strict=True):
        hidden = tuple(part for part in hidden if part not in stage.introduces)
        stages.append(_stage_view(stage, span, view.steps, hidden))
    return Play(
        name=lesson.name,
        title=lesson.title,
        about=lesson.about,
        source=lesson.source,
        view=view,
        trace=packed(lesson_run.trace),
        stages=tuple(stages),
        exercises=lesson.exercises,
        notes=lesson.notes,
    )


def _stage_view(stage: Stage, span: Span, steps: tuple[StepView, ...], hidden: tuple[str, ...]) -> StageView:
    """Return a stage's texts and the steps at which the player stops. There is at least one stop."""
    stops = [step for step in range(span.first, span.end) if _is_stop(steps, step, span)]
    last = span.end - 1
    picture = NO_PICTURE
    if not stops or span.is_quiet(last):
        picture = last  # show the resulting state, which is unchanged without commands
        stops.append(last)
    return StageView(
        chapter=stage.chapter,
        caption=stage.caption,
        question=stage.question,
        choices=_choices(stage),
        explanation=stage.explanation,
        difference=stage.difference,
        first=span.first,
        stops=tuple(stops),
        picture=picture,
        hidden=hidden,
    )


def _is_stop(steps: tuple[StepView, ...], at: int, span: Span) -> bool:
    """Return whether the player stops at a step. Of consecutive message losses, only the last is a stop."""
    if span.is_quiet(at) or steps[at].weight < STATE_CHANGE:
        return False
    is_followed_by_loss = at + 1 < span.end and steps[at + 1].kind == "lost"
    return not (steps[at].kind == "lost" and is_followed_by_loss)


def _choices(stage: Stage) -> tuple[Choice, ...]:
    """Return the choices in a deterministic order that does not reveal the correct one."""
    if not stage.question:
        return ()
    choices = [
        Choice(stage.correct, correct=True),
        *(Choice(text, correct=False) for text in stage.incorrect),
    ]
    return tuple(sorted(choices, key=_hash_of))


def _hash_of(choice: Choice) -> bytes:
    return blake2b(in_language(choice.text).encode()).digest()
