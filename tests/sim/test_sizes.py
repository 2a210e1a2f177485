"""Sizes that a run makes small: they exist, they are back afterwards, and no member minds them."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

import pytest

import tercet
from tercet.core.mvcc import incremental, pagination
from tercet.core.raft.state import Config
from tercet.core.wire.http2.limits import Http2Limits
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.net.config import MemberConfig
from tercet.net.node.core_loop import Limits
from tercet.net.server.limits import ServerLimits
from tercet.sim.faults.knobs import KNOBS, LIMIT, draw_knobs, holders, in_force, member_options

CONSTANTS = [name for name in KNOBS if "." in name and not name.startswith(LIMIT)]


@cache
def importers() -> dict[str, set[str]]:
    """Constant by its dotted name -> the modules that import it by name."""
    root = Path(tercet.__file__).parent
    found: dict[str, set[str]] = {}
    for path in [*(root / "core").rglob("*.py"), *(root / "net").rglob("*.py")]:
        parts = path.relative_to(root).with_suffix("").parts
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and node.module:
                base = ".".join(parts[: -node.level]) + "." if node.level else ""
                home = (base + node.module).removeprefix("tercet.")
                for alias in node.names:
                    found.setdefault(f"{home}.{alias.name}", set()).add("tercet." + ".".join(parts))
    return found


@pytest.mark.parametrize("name", CONSTANTS)
def test_a_constant_is_changed_wherever_it_is_read(name: str) -> None:
    modules = holders(name)
    assert {module.__name__ for module in modules[1:]} == importers().get(name, set())
    usual = getattr(modules[0], name.rpartition(".")[2])
    assert max(KNOBS[name]) < usual


def test_limits_and_options_are_fields_and_smaller_than_usual() -> None:
    for name in set(KNOBS) - set(CONSTANTS):
        if name.startswith(LIMIT):
            owners = (Config, Limits, ServerLimits, Http2Limits)
            assert sum(name.removeprefix(LIMIT) in owner.__annotations__ for owner in owners) == 1, name
        else:
            assert max(KNOBS[name]) <= getattr(MemberConfig(), name)


def test_sizes_are_in_force_for_the_body_only_and_unknown_ones_are_refused() -> None:
    with in_force({"core.mvcc.incremental.PAGE_KEYS": 3, "snapshot_count": 20}):
        assert incremental.PAGE_KEYS == pagination.PAGE_KEYS == 3
    assert incremental.PAGE_KEYS == pagination.PAGE_KEYS == 1000
    with pytest.raises(ValueError, match="no size is called 'PAGES'"), in_force({"PAGES": 3}):
        pass
    assert member_options({"snapshot_count": 20})["wal_segment_bytes"] == MemberConfig().wal_segment_bytes


@pytest.mark.parametrize("end", [0, -1])
def test_a_cluster_in_which_everything_is_small_serves_as_any_other(end: int) -> None:
    sizes = {name: small[end] for name, small in KNOBS.items()}
    outcome, _ = run_plan(Plan(seed=2, seconds=4.0, profile="mix", pause_ms=60, sizes=sizes, faults="crash"))
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.operations > 50


def test_seeds_differ_in_how_much_they_make_small() -> None:
    drawn = [draw_knobs(seed) for seed in range(200)]
    assert drawn[7] == draw_knobs(7)
    assert set().union(*drawn) == set(KNOBS)
    assert min(map(len, drawn)) < 10 < 25 < max(map(len, drawn))
