"""Explain a failure to a reader who does not know the checker that found it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from importlib import resources
from typing import Any

from tercet.sim.violation import Violation

from ..workloads.registry import WORKLOADS, features_of

__all__ = ["explain_verdict"]

_HYPOTHETICAL = (
    "This did not happen in the run. A checker took a member's real state, and continued it with invented "
    "messages, a read or a power cut."
)


def explain_verdict(verdict: str, violations: Sequence[Violation]) -> tuple[str, str]:
    """Return a headline that names the property of the first violation, and a description of it."""
    if verdict == "valid":
        return "No anomalies found", "All responses, watches and members passed every check."
    if verdict == "unknown" or not violations:
        return "Inconclusive result", "A checker reached its limits, or had nothing to check."
    headline, guarantee = _explain(*violations[0].cause())
    if violations[0].is_hypothetical:
        return f"Hypothetical: {headline}", f"{_HYPOTHETICAL} {guarantee}"
    return headline, guarantee


def _explain(checker: str, name: str) -> tuple[str, str]:
    checkers, own = _explanations()["checkers"], _explanations()["properties"].get(name, "")
    if isinstance(own, list):
        return own[0], own[1]
    if features_of([checker]):
        workload = WORKLOADS[checker]
        name = name or workload.checks
        return f"{name[0].upper()}{name[1:]} violated", own or workload.explanation or workload.summary
    headline, guarantee = checkers.get(checker, checkers["etcd"])
    if name not in ("", "linearizability"):
        headline = f"{headline}: {name}"
    return headline, f"{guarantee} {own}".strip()


@cache
def _explanations() -> dict[str, Any]:
    import yaml

    text = (resources.files(__package__) / "explanations.yaml").read_text(encoding="utf-8")
    found: dict[str, Any] = yaml.safe_load(text)
    return found
