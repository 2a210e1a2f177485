"""The benchmark of features runs every load, and reports medians of ratios."""

from __future__ import annotations

import os

import pytest

from tests.support.paths import DOCS
from tests.tools.bench.features.catalog import FEATURES
from tests.tools.bench.features.command import HEADER, PACKAGES, PEERS, Round, measure, table_row
from tests.tools.bench.features.stopwatch import Sample

COMPARED = ("List 1,000 keys", "Get 100 bytes", "Put 2 keys in a `txn`", "Hold 2 locks in turn")


@pytest.mark.nightly
@pytest.mark.needs("etcd37", PACKAGES)
def test_every_feature_has_a_row_and_each_interface_has_a_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(PACKAGES), prepend=os.pathsep)
    lines = measure(list(FEATURES), list(PEERS), "small", members=1, rounds=1)
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines]
    assert {row[0] for row in rows} == {each.title.format(f"{each.small:,}") for each in FEATURES.values()}
    compared = {(row[0], row[1]) for row in rows if row[5]}
    assert {(title, interface) for title in COMPARED for interface in PEERS} <= compared


def test_row_has_the_medians_of_times_and_of_ratios() -> None:
    rounds = [
        Round(Sample(0.002, 0.002), Sample(0.003, 0.003), Sample(0.001, 0.003)),
        Round(Sample(0.004, 0.004), Sample(0.005, 0.005), Sample(0.001, 0.001)),
        Round(Sample(0.900, 0.100), Sample(0.500, 0.500), Sample(0.300, 0.200)),
    ]
    assert table_row("Get", "Trio", rounds) == "| Get | Trio | 4.0 | 4.0 | 3.00 | 2.00 | 1.25 |"


def test_row_without_a_peer_has_no_ratio_to_it() -> None:
    rounds = [Round(Sample(0.001, 0.001), Sample(0.002, 0.001), None)]
    assert table_row("Query", "CLI", rounds) == "| Query | CLI | 1.0 | 1.0 |  |  | 1.50 |"


def test_documented_table_has_the_columns_and_loads_of_the_tool() -> None:
    _, _, rest = (DOCS / "performance.md").read_text(encoding="utf-8").partition(f"{HEADER}\n")
    documented = {row.split("|")[1].strip() for row in rest.partition("\n\n")[0].splitlines()}
    titles = {
        each.title.format(f"{size:,}") for each in FEATURES.values() for size in (each.small, each.large)
    }
    assert documented
    assert documented <= titles
