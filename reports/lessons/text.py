"""Render a lesson as plain text for a terminal, a screen reader or paper."""

from __future__ import annotations

from collections.abc import Iterator

from tercet.reports.i18n import render_phrase
from tercet.reports.player.page import LocalizedText, Play, SceneView

from .lesson import in_language

__all__ = ["paragraphs"]

_LETTERS = "abcdefgh"


def paragraphs(play: Play, language: str) -> Iterator[tuple[str, str]]:
    """Yield the paragraphs of a lesson as (prefix, text). The prefix is "" or a list or heading marker.

    A question is followed by its choices, the steps of the scene, and the correct answer. ("", "") is a blank
    line.
    """

    def localize(text: LocalizedText) -> str:
        return " ".join(in_language(text, language).split())

    yield from (("# ", localize(play.title)), ("", ""), ("", localize(play.about)))
    for scene in play.scenes:
        if scene.chapter:
            yield from (("", ""), ("## ", localize(scene.chapter)))
        answers = [
            (f"    {letter}) ", answer) for letter, answer in zip(_LETTERS, scene.answers, strict=False)
        ]
        if scene.ask:
            yield from (("", ""), ("? ", localize(scene.ask)))
            yield from ((prefix, localize(answer.text)) for prefix, answer in answers)
        step_lines = [("    - ", text) for text in _steps(play, scene, language)]
        if step_lines:
            yield from (("", ""), *step_lines)
        yield "", ""
        for prefix, answer in answers:
            if answer.right:
                yield prefix.lstrip(), f"{localize(answer.text)}: {localize(scene.because)}"
        if scene.say:
            yield "", localize(scene.say)
    if play.exercises:
        yield from (("", ""), ("## ", render_phrase("Try it yourself", language)), ("", ""))
        yield from (("    - ", localize(exercise)) for exercise in play.exercises)


def _steps(play: Play, scene: SceneView, language: str) -> Iterator[str]:
    """Yield one sentence for each step of the scene at which the player stops."""
    for stop in scene.stops:
        if stop != scene.picture:
            step = play.view.steps[stop]
            text = "; ".join(render_phrase(phrase, language) for phrase in (step.title, *step.details))
            name = play.view.nodes[step.node][0] if step.node >= 0 else ""
            yield text if text.startswith(name) else f"{name}: {text}"
