"""Knobs: each one exists, is restored after a run, and does not affect correctness."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

import pytest

import tercet
from tercet.core.mvcc import incremental, pagination
from tercet.core.raft.state import Config
from tercet.core.wire.http2.limits import Http2Limits
from tercet.jepsen_like.campaign.plan import run_plan
from tercet.net.config.member_config import MemberConfig, SharedLimits
from tercet.net.replica.limits import Limits
from tercet.net.server.limits import ServerLimits
from tercet.sim.faults.knobs import (
    ALL_KNOBS,
    KNOBS,
    LIMIT,
    VISIBLE_KNOBS,
    binding_modules,
    generate_knobs,
    member_options,
    override_knobs,
)

from tests.support.plans import seeded_plan
from tests.support.plugins.tiers import nightly

CONSTANTS = [name for name in KNOBS if "." in name and not name.startswith(LIMIT)]


@cache
def importers() -> dict[str, set[str]]:
    """Return, for each dotted name, the modules that import it by name."""
    root = Path(tercet.__file__).parent
    found: dict[str, set[str]] = {}
    for path in [*(root / "core").rglob("*.py"), *(root / "net").rglob("*.py")]:
        parts = path.relative_to(root).with_suffix("").parts
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom):
                package = parts[: -node.level] if node.level else ()
                home = ".".join(filter(None, (*package, node.module))).removeprefix("tercet.")
                for alias in node.names:
                    found.setdefault(f"{home}.{alias.name}", set()).add("tercet." + ".".join(parts))
    return found


@pytest.mark.costly
@pytest.mark.parametrize("name", [*CONSTANTS, *VISIBLE_KNOBS])
def test_constant_is_patched_in_every_importing_module(name: str) -> None:
    values, path, _ = ALL_KNOBS[name]
    modules = binding_modules(path)
    differing = {module.__name__ for module in modules[1:]} ^ importers().get(path, set())
    assert all(one.startswith("tercet.net.cli.") for one in differing), "only commands may not be loaded"
    default = getattr(modules[0], path.rpartition(".")[2])
    assert max(values) < default or default == 0  # a smaller limit, or a delay that is off by default


def test_config_knobs_are_fields_and_do_not_exceed_defaults() -> None:
    for name in set(KNOBS) - set(CONSTANTS):
        if name.startswith(LIMIT):
            owners = (Config, Limits, ServerLimits, Http2Limits, SharedLimits)
            assert sum(name.removeprefix(LIMIT) in owner.__annotations__ for owner in owners) == 1, name
        else:
            assert max(KNOBS[name].values) <= (getattr(MemberConfig(), name) or 1)  # 0 turns a feature off


def test_knobs_are_restored_and_unknown_knobs_rejected() -> None:
    with override_knobs({"range.page_keys": 3, "snapshot_count": 20}):
        assert incremental.PAGE_KEYS == pagination.PAGE_KEYS == 3
    assert incremental.PAGE_KEYS == pagination.PAGE_KEYS == 1000
    with pytest.raises(ValueError, match="unknown knob 'PAGES'"), override_knobs({"PAGES": 3}):
        pass
    assert member_options({"snapshot_count": 20})["wal_segment_bytes"] == MemberConfig().wal_segment_bytes


@pytest.mark.costly
@pytest.mark.parametrize("end", [nightly(0), -1])
def test_cluster_is_valid_with_all_knobs_set(end: int) -> None:
    knobs = {name: knob.values[end] for name, knob in KNOBS.items()}
    outcome, _ = run_plan(
        seeded_plan(
            seed=2, clients=6, seconds=2.0, workloads=("mix",), pause_ms=100, knobs=knobs, faults="crash"
        )
    )
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.operations > 50


@pytest.mark.costly
def test_seeds_vary_in_number_of_knobs() -> None:
    drawn = [generate_knobs(seed) for seed in range(200)]
    assert drawn[7] == generate_knobs(7)
    assert set().union(*drawn) == set(KNOBS)
    assert min(map(len, drawn)) < 15 < 25 < max(map(len, drawn))


def test_retiring_a_knob_changes_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    before = [generate_knobs(seed) for seed in range(20)]
    remaining = {name: knob for name, knob in KNOBS.items() if name != "range.page_keys"}
    monkeypatch.setattr("tercet.sim.faults.knobs.KNOBS", remaining)
    for seed, knobs in enumerate(before):
        knobs.pop("range.page_keys", None)
        assert generate_knobs(seed) == knobs


def test_stored_knob_gets_the_type_of_its_field() -> None:
    """A trace cannot be decoded if the Raft configuration has 0 in place of False."""
    assert member_options({"pre_vote": 0})["pre_vote"] is False
    types = {type(value) for knob in KNOBS.values() for value in knob.values}
    assert types == {int}, "workers decode integers"
