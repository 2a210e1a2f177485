"""What a failure means, in words for somebody who has never heard of the check that found it."""

from __future__ import annotations

from functools import cache
from importlib import resources

from ..workloads.features.registry import FEATURES

__all__ = ["meaning_of"]


def meaning_of(verdict: str, checker: str, reason: str) -> tuple[str, str]:
    """A headline, and what had been promised."""
    if verdict == "valid":
        return "Nothing went wrong", "Every answer, every watch and every member was as promised."
    if verdict == "unknown":
        return "Nobody can tell whether this run was right", "The check stopped at its limits."
    usual = "features" if checker in FEATURES else "linearizable"
    headline, promise, *others = _meanings().get(checker) or _meanings()[usual]
    words = next((line for line in others if line.partition(":")[0].lower() in reason), "")
    return headline, f"{promise} {words}".strip()


@cache
def _meanings() -> dict[str, list[str]]:
    import yaml

    text = (resources.files(__package__) / "explanations.yaml").read_text(encoding="utf-8")
    found: dict[str, list[str]] = yaml.safe_load(text)
    return found
