"""Run tercetctl and tercetutl against etcd 3.7 and compare their output with that of its own tools."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.golden.replay import differences, link_with_etcd_name, replay
from tests.support.plugins.tiers import nightly_except

#: `m3_help` covers every help text.
GROUPS = (
    "m3_watch", "c3_watch", "m3_misc", "c3_misc", "m3_auth", "c3_lock", "c3_mirror", "c3_lease", "m3_tls",
    "m3_mutual", "m3_variables", "m3_cluster", "c3_kv", "c3_compact", "m3_help", "m3_txn", "m3_kv",
    "m3_lease", "m3_quota", "m3_spelling", "c3_snapshot", "c3_downgrade",
)  # fmt: skip

#: tercetctl is frozen, so CI compares only keys and snapshots.
GROUPS_IN_CI = {"m3_kv", "c3_snapshot"}

pytestmark = pytest.mark.needs("etcd37")


@pytest.fixture(scope="module")
def recorded(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Record the groups of the selected tests with tercetctl."""
    selected = [item for item in request.session.items if item.path == request.path]
    groups = [item.callspec.params["group"] for item in selected]
    directory = tmp_path_factory.mktemp("tercetctl")
    etcdctl = link_with_etcd_name(directory, "etcdctl")
    etcdutl = link_with_etcd_name(directory, "etcdutl")
    replay(directory, groups, "--etcdctl", etcdctl, "--etcdutl", etcdutl, "--fork")
    return directory


@pytest.mark.parametrize("group", nightly_except(GROUPS, GROUPS_IN_CI))
def test_tercetctl_output_matches_etcdctl(recorded: Path, group: str) -> None:
    different = differences(recorded, group)
    if group == "c3_misc":  # etcdctl waits forever for a member that is down, but every wait of a backup ends
        _, outcome = different.pop("c3_misc/refused-snapshot")
        assert (outcome["exit"], outcome["stderr"]) == (5, "Error: context deadline exceeded\n")
    if group == "c3_lock":  # the key of a lock has the holder's process as its value
        expected, got = different.pop("c3_lock/lock-contended-waiter-keys-gone")
        assert got | {"stdout": re.sub(',"value":"[^"]+"', "", got["stdout"])} == expected
    if group == "m3_misc":  # etcdctl rejects a trailing comma
        _, outcome = different.pop("m3_misc/member-add-empty-part")
        assert outcome["exit"] == 0, outcome
    if group == "m3_auth":  # etcdctl sets empty passwords, and keeps only the first word of a passphrase
        for case in ("add-empty-password", "add-piped-empty", "add-piped-spaces", "passwd-empty"):
            _, outcome = different.pop(f"m3_auth/user-{case}")
            assert outcome["exit"] == 128
            assert outcome["stderr"].startswith("Error: the password ")
        expected, got = different.pop("m3_auth/user-add-no-password-colon")
        assert got | {"stderr": ""} == expected
        assert got["stderr"].startswith("Warning: with --no-password")
        for case in ("user-list-after", "root-user-list"):
            expected, got = different.pop(f"m3_auth/{case}")
            assert got == expected | {"stdout": re.sub("nopw\n|piped[24]\n", "", expected["stdout"])}
    # After Go's message about a PEM file, tercetctl names the file.
    for name, (expected, got) in different.copy().items():
        if expected == got | {"stderr": re.sub(r"(tls: .*?) \(.*\)", r"\1", got.get("stderr", ""))}:
            del different[name]
    # etcd answers the gateway requests. Whether Go puts a space between JSON fields depends on the build.
    for name, (expected, got) in different.copy().items():
        if "body" in got and expected == got | {"body": got["body"].replace(', "', ',"')}:
            del different[name]
    assert different == {}
