"""tercetctl with API 2 in the place of etcdctl, against a real etcd: the recordings, word for word."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import pytest

from .playing import compared, play

GROUPS = ("c2_cluster", "c2_down", "m2_auth", "m2_keys", "m2_watch", "m2_help")

pytestmark = pytest.mark.needs("etcd")


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Every group recorded with tercetctl."""
    folder = tmp_path_factory.mktemp("tercetctl2")
    play(folder, GROUPS, "--etcdctl", f"{shlex.quote(sys.executable)} -m tercet.net.cli.ctl")
    return folder


@pytest.mark.parametrize("group", GROUPS)
def test_tercetctl_says_what_etcdctl_says(recorded: Path, group: str) -> None:
    assert compared(recorded, group) == {}
