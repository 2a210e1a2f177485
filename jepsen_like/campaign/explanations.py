"""Explain a failure to a reader who does not know the checker that found it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from importlib import resources
from typing import Any

from tercet.sim.common.violation import Violation

from ..workloads.registry import WORKLOADS, features_of

_HYPOTHETICAL = (
    "This did not happen in the run. A checker took a member's real state, and continued it with invented "
    "messages, a read or a power cut."
)


def explain_verdict(verdict: str, violations: Sequence[Violation]) -> tuple[str, str]:
    """Return a headline that names the property of the first violation, and a description of it."""
    if verdict == "valid":
        return "No anomalies found", "All responses, watches and members passed every check."
    if verdict == "unknown" or not violations:
        return (
            "Inconclusive result",
            "A checker reached its limits or had nothing to check, or the workload failed.",
        )
    headline, guarantee = _explain(*violations[0].cause())
    if violations[0].is_hypothetical:
        return f"Hypothetical: {headline}", f"{_HYPOTHETICAL} {guarantee}"
    return headline, guarantee


def _explain(checker: str, property_name: str) -> tuple[str, str]:
    """Return the headline for a violation, and the guarantee that it has broken."""
    # A property has either one sentence, or a headline and a guarantee that replace those of its checker.
    property_text = _explanations()["properties"].get(property_name, "")
    if isinstance(property_text, list):
        headline, guarantee = property_text
        return headline, guarantee
    if features_of([checker]):  # the checker is a feature workload
        workload = WORKLOADS[checker]
        subject = property_name or workload.checks
        headline = f"{subject[0].upper()}{subject[1:]} violated"
        return headline, property_text or workload.explanation or workload.summary
    checkers = _explanations()["checkers"]
    headline, guarantee = checkers.get(checker, checkers["etcd"])
    if property_name not in ("", "linearizability"):
        headline = f"{headline}: {property_name}"
    return headline, f"{guarantee} {property_text}".strip()


@cache
def _explanations() -> dict[str, Any]:
    import yaml

    text = (resources.files(__package__) / "explanations.yaml").read_text(encoding="utf-8")
    explanations: dict[str, Any] = yaml.safe_load(text)
    return explanations
