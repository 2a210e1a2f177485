"""Run tercetctl in v2 API mode against real etcd and compare its output with the etcdctl recordings."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.golden.replay import RECORDINGS_34, differences, link_with_etcd_name, replay

GROUPS = ("c2_cluster", "c2_down", "m2_auth", "m2_keys", "m2_watch", "m2_help")

pytestmark = [pytest.mark.needs("etcd"), pytest.mark.costly]


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Record every group with tercetctl."""
    directory = tmp_path_factory.mktemp("tercetctl2")
    etcdctl = link_with_etcd_name(directory, "etcdctl")
    replay(directory, GROUPS, "--etcd", "etcd", "--etcdctl", etcdctl, "--fork")
    return directory


@pytest.mark.parametrize("group", GROUPS)
def test_tercetctl_v2_output_matches_etcdctl(recorded: Path, group: str) -> None:
    assert differences(recorded, group, RECORDINGS_34) == {}
