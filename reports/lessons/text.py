"""Render a lesson as plain text for a terminal, a screen reader or paper."""

from __future__ import annotations

from collections.abc import Iterator

from tercet.reports.i18n import say
from tercet.reports.player.page import Play, SceneView, Words

from .lesson import in_language

__all__ = ["paragraphs"]

_LETTERS = "abcdefgh"


def paragraphs(play: Play, language: str) -> Iterator[tuple[str, str]]:
    """Yield the paragraphs of a lesson as (prefix, text). The prefix is "" or a list or heading marker.

    A question is followed by its choices, the steps of the scene, and the correct answer. ("", "") is a blank
    line.
    """

    def spoken(words: Words) -> str:
        return " ".join(in_language(words, language).split())

    yield from (("# ", spoken(play.title)), ("", ""), ("", spoken(play.about)))
    for scene in play.scenes:
        if scene.chapter:
            yield from (("", ""), ("## ", spoken(scene.chapter)))
        answers = [
            (f"    {letter}) ", answer) for letter, answer in zip(_LETTERS, scene.answers, strict=False)
        ]
        if scene.ask:
            yield from (("", ""), ("? ", spoken(scene.ask)))
            yield from ((mark, spoken(answer.text)) for mark, answer in answers)
        happened = [("    - ", words) for words in _steps(play, scene, language)]
        if happened:
            yield from (("", ""), *happened)
        yield "", ""
        for mark, answer in answers:
            if answer.right:
                yield mark.lstrip(), f"{spoken(answer.text)}: {spoken(scene.because)}"
        if scene.say:
            yield "", spoken(scene.say)
    if play.exercises:
        yield from (("", ""), ("## ", say("Try it yourself", language)), ("", ""))
        yield from (("    - ", spoken(exercise)) for exercise in play.exercises)


def _steps(play: Play, scene: SceneView, language: str) -> Iterator[str]:
    """Yield one sentence for each step of the scene at which the player stops."""
    for stop in scene.stops:
        if stop != scene.picture:
            step = play.view.steps[stop]
            words = "; ".join(say(phrase, language) for phrase in (step.title, *step.details))
            name = play.view.nodes[step.node][0] if step.node >= 0 else ""
            yield words if words.startswith(name) else f"{name}: {words}"
