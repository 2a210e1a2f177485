"""The comparison with PostgreSQL runs every load on both databases, and prints the documented table."""

from __future__ import annotations

import os

import click
import pytest

from tests.support.paths import DOCS
from tests.tools.bench.service.command import (
    HEADER,
    PACKAGES,
    Deployment,
    Sample,
    open_postgresql,
    open_tercet,
    table_row,
)
from tests.tools.bench.service.loads import LOADS


def check_loads(deployment: Deployment) -> None:
    samples = [deployment.sample(title, seconds=0) for title in LOADS]
    assert sum(sample.cpu_microseconds for sample in samples) > 0


@pytest.mark.costly
def test_tercet_runs_every_load() -> None:
    with open_tercet("trio") as deployment:
        check_loads(deployment)


@pytest.mark.nightly
@pytest.mark.needs("psql", PACKAGES)
def test_postgresql_runs_every_load_and_a_wrong_result_fails(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(PACKAGES), prepend=os.pathsep)
    with open_postgresql() as deployment:
        check_loads(deployment)
        deployment._caller.call("add", 0)  # as if an increment had been applied twice
        with pytest.raises(click.ClickException, match="exited during sample"):
            deployment.sample("Increment a counter", seconds=0)
    assert "returned 4 instead of 3" in capfd.readouterr().err


def test_row_has_medians_and_ratios() -> None:
    reference = [Sample(400, 9), Sample(500, 1), Sample(9000, 2)]
    assert table_row("Read", [reference, [Sample(1250, 3)]]) == "| Read | 500 | 1,250 (2.50) | 2.00 | 3.00 |"


def test_documented_table_has_the_columns_and_loads_of_the_tool() -> None:
    _, _, rest = (DOCS / "performance.md").read_text(encoding="utf-8").partition(f"{HEADER}\n")
    rows, _, _ = rest.partition("\n\n")
    assert [row.split("|")[1].strip() for row in rows.splitlines()] == list(LOADS)
