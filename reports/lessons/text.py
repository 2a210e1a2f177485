"""Render a lesson as plain text for a terminal, a screen reader or paper."""

from __future__ import annotations

from collections.abc import Iterator

from tercet.reports.i18n import render_phrase
from tercet.reports.player.page import LocalizedText, Play, StageView
from tercet.reports.trace.text import step_phrases
from tercet.reports.trace.view import StepView

from .lesson import in_language

_LETTERS = "abcdefgh"
_BLANK = ("", "")


def paragraphs(play: Play, language: str) -> Iterator[tuple[str, str]]:
    """Yield the paragraphs of a lesson as (prefix, text). The prefix is "" or a list or heading marker.

    A question is followed by its choices, the steps of the stage, and the correct choice. ("", "") is a blank
    line.
    """
    yield "# ", _single_line(play.title, language)
    yield _BLANK
    yield "", _single_line(play.about, language)
    for stage in play.stages:
        yield from _stage_paragraphs(play, stage, language)
    if play.exercises:
        yield _BLANK
        yield "## ", render_phrase("Try it yourself", language)
        yield _BLANK
        for exercise in play.exercises:
            yield "    - ", _single_line(exercise, language)


def _stage_paragraphs(play: Play, stage: StageView, language: str) -> Iterator[tuple[str, str]]:
    """Yield a stage's heading, question, steps, correct choice, caption and differences from the paper."""
    if stage.chapter:
        yield _BLANK
        yield "## ", _single_line(stage.chapter, language)
    choices = list(zip(_LETTERS, stage.choices, strict=False))
    if stage.question:
        yield _BLANK
        yield "? ", _single_line(stage.question, language)
        for letter, choice in choices:
            yield f"    {letter}) ", _single_line(choice.text, language)
    steps = list(_steps(play, stage, language))
    if steps:
        yield _BLANK
    for step in steps:
        yield "    - ", step
    yield _BLANK
    for letter, choice in choices:
        if choice.correct:
            explanation = _single_line(stage.explanation, language)
            yield f"{letter}) ", f"{_single_line(choice.text, language)}: {explanation}"
    if stage.caption:
        yield "", _single_line(stage.caption, language)
    differences = (
        [_single_line(stage.difference, language)] if stage.difference else _differences(play, stage)
    )
    for difference in differences:
        yield "! ", render_phrase(("{0}: {1}", "Differs from the paper", difference), language)


def _single_line(text: LocalizedText, language: str) -> str:
    return " ".join(in_language(text, language).split())


def _described_steps(play: Play, stage: StageView) -> list[StepView]:
    if "steps" in stage.hidden:
        return []
    return [play.view.steps[stop] for stop in stage.stops if stop != stage.picture]


def _differences(play: Play, stage: StageView) -> list[str]:
    """Return the distinct differences from the paper in the steps that the stage shows."""
    shown = _described_steps(play, stage)
    return list(dict.fromkeys(sentence for step in shown for sentence in step.differences))


def _steps(play: Play, stage: StageView, language: str) -> Iterator[str]:
    """Yield one sentence for each step of the stage at which the player stops."""
    for step in _described_steps(play, stage):
        text = "; ".join(render_phrase(phrase, language) for phrase in step_phrases(step))
        name = play.view.name_at(step)
        yield text if text.startswith(name) else f"{name}: {text}"
