"""The rules that a student can disable, and for each a recorded run that shows what breaks without it.

``rules.yaml`` has the texts and the scope of each search. ``rule_runs.yaml`` has the runs that the searches
have found; ``python -m tests.tools generate rule-runs`` writes it.
"""

from __future__ import annotations

from functools import cache
from importlib import resources
from typing import Final

import msgspec
import yaml

from tercet.sim.model.harm import Scope

RUNS_FILE: Final = "rule_runs.yaml"


class Rule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A rule that has a switch. Texts map each language to a string."""

    name: str  # a key of ``ablations.WITHOUT``
    source: str  # the section of the paper, or of the thesis
    rule: dict[str, str]
    action: dict[str, str]  # what a member does with the rule in the marked step, without the subject
    without: dict[str, str]  # what the switch changes, and why that is harmful
    scope: Scope
    is_outage: bool = False  # the cluster stops only for an election at a time, and then recovers

    def play_name(self, *, is_enabled: bool = False) -> str:
        """Return the name of the rule's run in URLs and commands, such as ``without-no-op-entry``."""
        words = ["with" if is_enabled else "without", *self.name.lower().split()]
        return "-".join(words)


class Group(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The rules of one part of figure 2."""

    title: dict[str, str]
    rules: tuple[Rule, ...]


class Remark(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Why a rule of figure 2 has no switch."""

    source: str
    text: dict[str, str]


class Catalog(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of ``rules.yaml``."""

    groups: tuple[Group, ...]
    without_switch: tuple[Remark, ...]

    @property
    def rules(self) -> list[Rule]:
        """The rules of all groups."""
        return [rule for group in self.groups for rule in group.rules]


class RecordedRun(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of ``sim.model.harm.run.replay``."""

    seed: int
    events: list[str]


@cache
def catalog() -> Catalog:
    """Return the rules of the course."""
    return msgspec.convert(_load("rules.yaml"), Catalog)


@cache
def recorded_runs() -> dict[str, RecordedRun]:
    """Return the run of each rule, by the rule's name."""
    return msgspec.convert(_load(RUNS_FILE), dict[str, RecordedRun])


def _load(name: str) -> object:
    return yaml.safe_load((resources.files(__package__) / name).read_text("utf-8"))
