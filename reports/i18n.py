"""Sentences that can be said in several languages.

A ``Phrase`` is a string, or a tuple of an English template and what stands in its places:
``("follows {0}", "n2")``. Arguments may be phrases themselves. English needs no catalogue;
``phrases.zh.yaml`` maps the templates to Chinese ones. A string without a translation is said as it is, so
names and data need no care.
"""

from __future__ import annotations

import re
from functools import cache
from importlib import resources
from typing import Final, TypeAlias

__all__ = ["LANGUAGES", "Phrase", "catalogue", "listed", "numbered", "say"]

Phrase: TypeAlias = "str | tuple[Phrase | int, ...]"

LANGUAGES: Final = ("en", "zh")


@cache
def catalogue(language: str) -> dict[str, str]:
    """English template -> template in ``language``; empty for English.

    Raises:
        ValueError: there is no such language.
    """
    if language not in LANGUAGES:
        raise ValueError(f"there is no language {language!r}; there are {', '.join(LANGUAGES)}")
    if language == "en":
        return {}
    import yaml

    text = (resources.files(__package__) / f"phrases.{language}.yaml").read_text("utf-8")
    found: dict[str, str] = yaml.safe_load(text)
    return found


def say(phrase: Phrase | int, language: str = "en") -> str:
    """A phrase in words. The player's script does the same (``say`` in ``player/words.js``)."""
    known = catalogue(language)
    if not isinstance(phrase, tuple):
        return known.get(str(phrase), str(phrase))
    template, *values = phrase
    said = [say(value, language) for value in values]
    return re.sub(r"\{(\d+)\}", lambda place: said[int(place[1])], known.get(str(template), str(template)))


def listed(phrases: list[Phrase]) -> Phrase:
    """Several with commas between them."""
    if len(phrases) == 1:
        return phrases[0]
    return (", ".join(f"{{{place}}}" for place in range(len(phrases))), *phrases)


def numbered(text: str) -> Phrase:
    """A sentence that somebody else wrote, with its numbers in places of their own.

    ``"candidate 3 in term 2"`` becomes ``("candidate {0} in term {1}", "3", "2")``.
    """
    numbers = re.findall(r"\d+", text)
    if not numbers:
        return text
    places = iter(range(len(numbers)))
    return (re.sub(r"\d+", lambda _: f"{{{next(places)}}}", text), *numbers)
