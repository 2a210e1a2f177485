"""The benchmark of calls runs every load on every system, and compares with the best peer."""

from __future__ import annotations

import os

import pytest

from tests.support.paths import DOCS
from tests.tools.bench.calls.command import HEADER, PACKAGES, PEERS, SETUPS, measure, table_rows
from tests.tools.bench.calls.loads import LOADS


@pytest.mark.nightly
@pytest.mark.needs("nats-server", PACKAGES)
def test_every_system_runs_its_loads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(PACKAGES), prepend=os.pathsep)
    figures = measure([*SETUPS, *PEERS], rounds=1, scale=0.1)
    missing = {(name, load) for name, own in figures.items() for load in LOADS if load not in own}
    assert missing == {("Connected, blocking", "many"), ("Connected, blocking", "cancel")}


def test_ratio_is_that_of_the_best_peer_for_each_load() -> None:
    figures = {
        "Embedded, Trio": {"one": 200.0, "stream": 4.0},
        "NATS": dict.fromkeys(LOADS, 300.0),
        "grpcio": {**dict.fromkeys(LOADS, 1000.0), "stream": 10.0},
    }
    own, nats, _ = table_rows(figures)
    assert own == "| Embedded, Trio | 200 (1.50) |  | 4.0 (2.50) |  |  |"
    assert nats == "| NATS | 300 | 300 | 300 | 300 | 300 |"


def test_setup_with_a_secret_is_compared_with_peers_that_use_tls() -> None:
    figures = {
        "Connected, asyncio, secret": {"one": 200.0},
        "NATS": dict.fromkeys(LOADS, 100.0),
        "NATS, TLS": dict.fromkeys(LOADS, 300.0),
    }
    own, *_ = table_rows(figures)
    assert "| 200 (1.50) |" in own


def test_documented_table_has_the_columns_and_systems_of_the_tool() -> None:
    _, _, rest = (DOCS / "performance.md").read_text(encoding="utf-8").partition(f"{HEADER}\n")
    documented = [row.split("|")[1].strip() for row in rest.partition("\n\n")[0].splitlines()]
    assert documented == [*SETUPS, *PEERS]
