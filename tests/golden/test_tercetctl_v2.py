"""Run tercetctl in v2 API mode against real etcd and compare its output with the etcdctl recordings."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.golden.replay import RECORDINGS_34, differences, link_with_etcd_name, replay
from tests.support.plugins.tiers import nightly_except

GROUPS = ("c2_cluster", "c2_down", "m2_auth", "m2_keys", "m2_watch", "m2_help")

pytestmark = [pytest.mark.needs("etcd"), pytest.mark.costly]


@pytest.fixture(scope="module")
def recorded(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Record the groups of the selected tests with tercetctl."""
    selected = [item for item in request.session.items if item.path == request.path]
    groups = [item.callspec.params["group"] for item in selected]
    directory = tmp_path_factory.mktemp("tercetctl2")
    etcdctl = link_with_etcd_name(directory, "etcdctl")
    replay(directory, groups, "--etcd", "etcd", "--etcdctl", etcdctl, "--fork")
    return directory


@pytest.mark.parametrize("group", nightly_except(GROUPS, {"m2_keys"}))
def test_tercetctl_v2_output_matches_etcdctl(recorded: Path, group: str) -> None:
    assert differences(recorded, group, RECORDINGS_34) == {}
