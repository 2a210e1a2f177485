"""Run tercetctl against real etcd and compare its output with the etcdctl recordings."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import pytest

from .replay import RECORDINGS, differences, read, replay

#: `m3_help` covers every help text.
GROUPS = (
    "m3_watch", "c3_watch", "m3_misc", "c3_misc", "m3_auth", "c3_lock", "c3_mirror", "c3_lease", "m3_tls",
    "m3_mutual", "m3_variables", "m3_cluster", "c3_kv", "c3_compact", "m3_help", "m3_txn", "m3_kv",
    "m3_lease", "m3_quota", "m3_spelling",
)  # fmt: skip
#: etcd lists the keys of a lease in Go map order, which changes on every call.
UNORDERED = "c3_lease/timetolive-keys"

pytestmark = pytest.mark.needs("etcd")


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Record every group with tercetctl."""
    directory = tmp_path_factory.mktemp("tercetctl")
    replay(directory, GROUPS, "--etcdctl", f"{shlex.quote(sys.executable)} -m tercet.net.cli.ctl")
    return directory


@pytest.mark.parametrize("group", GROUPS)
def test_tercetctl_output_matches_etcdctl(recorded: Path, group: str) -> None:
    differing = differences(recorded, group)
    differing.pop(UNORDERED, None)
    assert differing == {}


def test_tercetctl_lists_every_key_of_a_lease(recorded: Path) -> None:
    ours, theirs = read(recorded / "c3_lease")[UNORDERED], read(RECORDINGS)[UNORDERED]
    assert sorted(ours["stdout"]) == sorted(theirs["stdout"])
