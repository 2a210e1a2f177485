"""Every flag, RPC and client method is exercised by the default campaign, or has a reason why it is not."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from tercet.jepsen_like.campaign.plan import run_plan
from tercet.net.client.rpc.client import ClientStatistics

from tests.support.plans import seeded_plan
from tests.tools.inventory import EXERCISED_FILE, inventory, recording

EXERCISED = set(json.loads(EXERCISED_FILE.read_text())["exercised"])
REASONS: dict[str, str] = yaml.safe_load(Path(__file__).with_name("not_exercised.yaml").read_text())
EXCUSED = [item for items in REASONS.values() for item in items.split()]


def test_everything_is_exercised_or_has_a_reason() -> None:
    missing = sorted(inventory() - EXERCISED - set(EXCUSED))
    assert not missing, (
        "exercise these and run `python -m tests.tools generate inventory`, "
        "or give a reason in not_exercised.yaml"
    )


def test_every_kind_of_batch_and_a_hedge_are_checked_for_linearizability() -> None:
    """Users' calls take these paths by default, so no reason excuses them."""
    assert set(ClientStatistics._fields) <= EXERCISED


def test_nothing_that_is_exercised_has_a_reason() -> None:
    assert not sorted(EXERCISED.intersection(EXCUSED)), "remove these from not_exercised.yaml"


def test_files_list_only_what_exists_and_only_once() -> None:
    assert not sorted({*EXERCISED, *EXCUSED} - inventory())
    assert len(set(EXCUSED)) == len(EXCUSED)


@pytest.mark.costly
def test_recording_has_what_a_run_does_and_nothing_else() -> None:
    plan = seeded_plan(
        seed=1, pause_ms=2000, seconds=0.5, clients=1, workloads=("register",), schedule=(), runbook="replace"
    )
    with recording() as exercised:
        assert run_plan(plan)[0].verdict == "valid"
    assert {"--auto-promote", "/etcdserverpb.Cluster/MemberAdd", "Client.remove_member"} <= exercised
    assert exercised.isdisjoint({"--force-new-cluster", "/etcdserverpb.Auth/UserAdd", "Client.lock"})
