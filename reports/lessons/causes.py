"""Check the causes that a lesson states: a stage must end differently without each rule in ``because``."""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

from tercet.reports.ablations import without
from tercet.sim.model.transcript import BadCommand, InteractionEnv, Transcript

from .checks import check_expectation
from .lesson import Lesson, Line, Stage
from .yaml_nodes import BadLesson

#: The settings of ``cluster`` that ``because`` can name instead of a rule.
_SETTINGS: Final = ("check_quorum", "read_only_lease")


class _Outcome(NamedTuple):
    failed_expectations: list[Line]
    is_safe: bool


def check_causes(lesson: Lesson) -> None:
    """Repeat each stage without each of its causes. ``play_lesson`` must have accepted the lesson.

    Raises:
        BadLesson: A cause is unknown, or affects neither the stage's expectations nor the safety of the run.
    """
    commands: list[str] = []  # from the last `cluster` to the end of the stage
    for number, stage in enumerate(lesson.stages, 1):
        stage_start = len(commands)
        for line in stage.do:
            command = line.text.removeprefix("quietly ")
            if command.startswith("cluster "):
                commands = []
                stage_start = 1  # after this command, which enables all rules
            commands.append(command)
        for cause in stage.because:
            try:
                _check_cause(cause.text, stage, commands[:stage_start], commands[stage_start:])
            except BadCommand as problem:
                raise BadLesson(f"stage {number}: {problem}", cause.number, lesson.file) from None


def _check_cause(cause: str, stage: Stage, earlier: list[str], own: list[str]) -> None:
    """Raise ``BadCommand`` unless ``cause`` matters to a stage whose ``own`` commands follow ``earlier``."""
    actual = _outcome(stage, earlier, own)
    switch = f"without {cause}"
    if cause in _SETTINGS:
        earlier = [f"{text} {cause}=no" if text.startswith("cluster ") else text for text in earlier]
    elif switch in earlier + own:  # the caption states what happens because the rule is missing
        earlier = [text for text in earlier if text != switch]
        own = [text for text in own if text != switch]
    else:
        without(cause)  # raises if the rule is unknown
        own = [switch, *own]
    if _outcome(stage, earlier, own) == actual:
        raise BadCommand(
            f"the stage ends as expected both with and without {cause!r}; "
            "change the commands so that the rule decides, or add its effect to `expect`"
        )


def _outcome(stage: Stage, earlier: list[str], own: list[str]) -> _Outcome:
    transcript = Transcript(InteractionEnv(watch=True), without)
    _run_possible(transcript, earlier)
    first_record = len(transcript.env.records)
    _run_possible(transcript, own)
    failed = []
    for expectation in stage.expect:
        try:
            check_expectation(transcript, expectation.text, first_record)
        except BadCommand:
            failed.append(expectation)
    return _Outcome(failed, is_safe=not transcript.env.violation)


def _run_possible(transcript: Transcript, commands: list[str]) -> None:
    for command in commands:
        with suppress(BadCommand):  # such as the delivery of a message that only the other run sends
            transcript.run([command])
