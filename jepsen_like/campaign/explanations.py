"""Explain a failure to a reader who does not know the checker that found it."""

from __future__ import annotations

from functools import cache
from importlib import resources

from ..workloads.registry import features_of

__all__ = ["explain_verdict"]


def explain_verdict(verdict: str, checker: str, reason: str) -> tuple[str, str]:
    """Return a headline and a description of the guarantee that was checked."""
    if verdict == "valid":
        return "No anomalies found", "All responses, watches and members passed every check."
    if verdict == "unknown":
        return "Inconclusive result", "The checker reached its limits."
    fallback = "features" if features_of([checker]) else "linearizable"
    key = next((start for start in _explanations() if " " in start and reason.startswith(start)), checker)
    headline, guarantee, *others = _explanations().get(key) or _explanations()[fallback]
    definition = next((line for line in others if line.partition(":")[0].lower() in reason), "")
    return headline, f"{guarantee} {definition}".strip()


@cache
def _explanations() -> dict[str, list[str]]:
    import yaml

    text = (resources.files(__package__) / "explanations.yaml").read_text(encoding="utf-8")
    found: dict[str, list[str]] = yaml.safe_load(text)
    return found
