"""Regenerate the tables of faults and workloads in faults.md, and those of the course's rules."""

from __future__ import annotations

import re

import click

from tercet.jepsen_like.workloads.registry import WORKLOADS
from tercet.reports.i18n import render_phrase
from tercet.reports.lessons.rule_plays import harm_summary, source_text
from tercet.reports.lessons.rules import Rule, catalog
from tercet.sim.faults.catalog import KINDS, Environment, Kind, Trait, needs_of

from tests.support.docs.sentences import one_sentence_per_line
from tests.support.paths import DOCS

PAGE = DOCS / "faults.md"
RULE_PAGES = {"en": DOCS / "course/rules.md", "zh": DOCS / "zh/course/rules.md"}
_RULE_COLUMNS = {
    "en": "| Switch | Rule | Source | Without it | Harm | Run |",
    "zh": "| 开关 | 规则 | 出处 | 缺少它时 | 危害 | 运行 |",
}


def _describe(environment: Environment | None) -> str:
    if environment is None:
        return "its name"
    return ", ".join(str(part.name).lower() for part in environment)


def _fault_row(name: str, kind: Kind) -> list[str]:
    low, high = kind.amounts
    amount = {"": "", "k": f"k = {low}..{high}"}.get(kind.unit, f"{low}..{high} {kind.unit}")
    note = " (destructive)" if Trait.DESTRUCTIVE in kind.traits else ""
    return [
        f"`{name}`{note}",
        kind.family,
        kind.targets,
        amount,
        _describe(needs_of(kind)),
        kind.effect.replace("``", "`"),
    ]


def _workload_rows(*, features: bool) -> list[list[str]]:
    return [[f"`{name}`", one.summary] for name, one in WORKLOADS.items() if one.is_feature == features]


def updated(text: str) -> str:
    """Return the page with each table between ``<!-- generated: NAME -->`` and ``<!-- end -->`` rebuilt."""
    faults = [_fault_row(name, kind) for name, kind in KINDS.items()]
    tables = {
        "faults": [["Kind", "Family", "Targets", "Amount", "Needs", "Effect"], *faults],
        "workloads": [["Workload", "Operations"], *_workload_rows(features=False)],
        "features": [["Feature", "Checks"], *_workload_rows(features=True)],
    }

    def table(found: re.Match[str]) -> str:
        header, *rows = (f"| {' | '.join(row)} |" for row in tables[found[2]])
        return "\n".join([found[1], "", header, "|---" * len(tables[found[2]][0]) + "|", *rows, "", found[3]])

    return re.sub(r"(<!-- generated: (\w+) -->).*?(<!-- end -->)", table, text, flags=re.DOTALL)


def _rule_row(rule: Rule, language: str) -> str:
    cells = [
        render_phrase(rule.name, language),
        rule.rule[language],
        source_text(rule.source)[language],
        rule.without[language],
        harm_summary(rule)[language],
        f"`tercet lesson play {rule.play_name()}`",
    ]
    return f"| {' | '.join(cells)} |"


def updated_rules(text: str, language: str) -> str:
    """Return a page of ``RULE_PAGES`` with everything after ``<!-- generated -->`` rebuilt."""
    introduction, marker, _ = text.partition("<!-- generated -->\n")
    lines = []
    for group in catalog().groups:
        lines += ["", f"## {group.title[language]}", "", _RULE_COLUMNS[language], "|---" * 6 + "|"]
        lines += [_rule_row(rule, language) for rule in group.rules]
    lines += ["", f"## {render_phrase('Rules that only save work, or need no switch', language)}", ""]
    for remark in catalog().without_switch:
        lines.append(f"- {remark.text[language]} ({source_text(remark.source)[language]})")
    page = introduction + marker + "\n".join(lines) + "\n"
    return one_sentence_per_line(page) if language == "en" else page


@click.command()
def main() -> None:
    """Rewrite the tables of faults, workloads and rules."""
    for page_language, rule_page in RULE_PAGES.items():
        rule_page.write_text(updated_rules(rule_page.read_text("utf-8"), page_language), encoding="utf-8")
    PAGE.write_text(updated(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
