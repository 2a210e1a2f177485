"""Collect the player's phrases, and find those without a Chinese translation."""

from __future__ import annotations

from collections.abc import Iterator

from tercet.reports.i18n import Phrase, catalog
from tercet.reports.trace.view import View


def templates(phrase: Phrase | int, *, outer: bool = True) -> Iterator[str]:
    """Yield the templates in a phrase. A plain string counts only at the top level."""
    if isinstance(phrase, tuple):
        yield str(phrase[0])
        for part in phrase[1:]:
            yield from templates(part, outer=False)
    elif outer:
        yield str(phrase)


def view_templates(view: View) -> Iterator[str]:
    for step in view.steps:
        for phrase in (step.title, *step.details, *step.differences):
            yield from templates(phrase)
        for why, _ in step.rejections:  # the details come from the core and are not translated
            yield str(why[1] if isinstance(why, tuple) else why)
    for flight in view.flights:
        yield from templates(flight.text)


def untranslated(found: set[str]) -> set[str]:
    return found - catalog("zh").keys()
