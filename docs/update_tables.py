"""Regenerate the tables of faults and workloads in faults.md from their records in the code."""

from __future__ import annotations

import re
from pathlib import Path

from tercet.jepsen_like.workloads.registry import WORKLOADS
from tercet.sim.faults.catalog import KINDS, Environment, Kind, Trait, needs_of, parse_kinds

PAGE = Path(__file__).with_name("faults.md")


def _describe(environment: Environment | None) -> str:
    if environment is None:
        return "its name"
    return ", ".join(str(part.name).lower() for part in environment)


def _environment_rows() -> list[list[str]]:
    test = Environment.SIMULATOR | Environment.PROGRAMS
    runs = {
        "A simulated campaign": Environment.CAMPAIGN,
        "A campaign on real processes": Environment.REAL_CAMPAIGN,
        "`tercet.simulate` with members": test | Environment.MEMBERS,
        "`tercet.simulate` without members": test,
        "`tercet.strategies`, `ClusterMachine`": Environment.SIMULATOR | Environment.MEMBERS,
    }
    return [[run, _describe(has), str(len(parse_kinds("all", has)))] for run, has in runs.items()]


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
        "all": [["Run", "Has", "Kinds in `all`"], *_environment_rows()],
        "workloads": [["Workload", "Operations"], *_workload_rows(features=False)],
        "features": [["Feature", "Checks"], *_workload_rows(features=True)],
    }

    def table(found: re.Match[str]) -> str:
        header, *rows = (f"| {' | '.join(row)} |" for row in tables[found[2]])
        return "\n".join([found[1], "", header, "|---" * len(tables[found[2]][0]) + "|", *rows, "", found[3]])

    return re.sub(r"(<!-- generated: (\w+) -->).*?(<!-- end -->)", table, text, flags=re.DOTALL)


if __name__ == "__main__":
    PAGE.write_text(updated(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
